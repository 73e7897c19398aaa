"""The clusters that the machines form. Each is set up inside them, with pcs and the handbook's recipes."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from cluster import recipes
from cluster.page_reader import code_blocks
from lab import layout
from machines.scenarios import Machines
from machines.third_host import QNETD, WITNESS, ThirdHost
from machines.vm_lab import VmLab
from support import handbook
from support.paths import ROOT

SHARED_DISK = "/dev/vdc"
# Corosync's default is 3 s and sbd's 5 s. An emulator that shares its processor can stall for that long.
TOKEN_MS, WATCHDOG_S = 5_000, 15
# Three emulators share two processors, so a daemon may wait for the CPU longer than the default of 1.5 s.
# While two of them boot, a start can exceed its default of 60 s, and Pacemaker does not retry a failed start.
RELAXED_TIMEOUTS = "isolation_ms=10000 watchdog_ms=30000 op start timeout=180s"
# For a cluster of two that any failed action can reset, because its sbd has no disk.
SLOW_OPERATIONS = (
    "op stop timeout=180s op promote timeout=180s op demote timeout=180s"
    " op monitor interval=10s role=Promoted timeout=120s op monitor interval=11s role=Unpromoted timeout=120s"
)
RELAX_TIMEOUTS = f"pcs resource update food watchdog_ms=30000 op start timeout=180s {SLOW_OPERATIONS}"


def start_cluster(lab: VmLab, *services: str) -> None:
    """Set up and start the cluster. Copy the files directly, because pcsd takes minutes to start here."""
    conf, nodes = "/etc/corosync/corosync.conf", [f"{node} addr={lab.address(node)}" for node in lab.nodes]
    setup = f"pcs cluster setup machines {' '.join(nodes)} totem token={TOKEN_MS} --corosync_conf {conf} --overwrite"
    text, key = lab.sh("n1", f"{setup} >&2; cat {conf}"), os.urandom(128).hex()
    for node in lab.nodes:
        script = f"cat >{conf}; umask 077; printf {key} >/etc/corosync/authkey"
        lab.sh(node, f"{script}; systemctl enable corosync pacemaker {' '.join(services)}; sync", input=text)
    for node in lab.nodes:
        lab.sh(node, "systemctl start --no-block pacemaker")
    lab.wait_online()


def configure_sbd(lab: VmLab, **settings: object) -> None:
    lines = "".join(f"SBD_{name}={value}\n" for name, value in {"WATCHDOG_TIMEOUT": WATCHDOG_S, **settings}.items())
    for node in lab.nodes:
        lab.sh(node, "cat >>/etc/default/sbd", input=lines)


def with_food(lab: VmLab, *commands: str) -> Machines:
    cluster = Machines(lab)
    for command in commands:
        cluster.operator("sh", "-ec", command)
    cluster.settle()
    for node in lab.nodes:
        lab.sh(node, "sync")
    return cluster


def clone_with(options: str) -> list[str]:
    return [line.replace(" promotable", f" {options} promotable") for line in recipes.shell("food.pcs.sh")]


def recipe_for_two() -> list[str]:
    return [*recipes.shell("food.pcs.sh"), *recipes.shell("two-nodes.pcs.sh")]


@contextlib.contextmanager
def two_with_power_fencing(directory: Path, commit: str = "") -> Iterator[Machines]:
    with VmLab(directory, 2, commit) as lab:
        start_cluster(lab)
        yield with_food(lab, "pcs stonith create power fence_hypervisor pcmk_host_list='n1 n2'", *recipe_for_two())


@contextlib.contextmanager
def two_with_a_shared_disk(directory: Path) -> Iterator[Machines]:
    with VmLab(directory, 2) as lab:
        lab.sh("n1", f"sbd -d {SHARED_DISK} -1 {WATCHDOG_S} -4 {2 * WATCHDOG_S} create")
        configure_sbd(lab, DEVICE=SHARED_DISK, DELAY_START="yes")
        start_cluster(lab, "sbd")
        recipes.change_consensus(lab.sh, lab.nodes)
        device = f"pcs stonith create disk fence_sbd devices={SHARED_DISK}"
        yield with_food(lab, device, *recipe_for_two(), *recipes.shell("transition-delay.sh"))


@contextlib.contextmanager
def two_with_only_watchdogs(directory: Path) -> Iterator[Machines]:
    """Yield a cluster that the handbook advises against. A quorum server runs on the client host, but is not used."""
    with VmLab(directory, 2) as lab, ThirdHost(lab) as third:
        third.start(QNETD)
        configure_sbd(lab)
        start_cluster(lab, "sbd")
        timeout = f"crm_attribute --name stonith-watchdog-timeout --update {2 * WATCHDOG_S}s"
        yield with_food(lab, timeout, *clone_with(f"{RELAXED_TIMEOUTS} {SLOW_OPERATIONS}"))


def commands_of(page: str, heading: str) -> list[str]:
    text = (ROOT / "deploy/handbook/guides" / page).read_text().replace("witness.example", layout.CLIENT_ADDRESS)
    return [code for _, _, code in code_blocks(text, heading)]


def follow_watchdog_guide(lab: VmLab, third: ThirdHost) -> None:
    """Type the guide's commands on a running pair without fencing. The packages are installed already."""
    on_third, stop, section, start, enable = commands_of("layouts.md", "Set up the watchdogs")
    third.start(on_third.removeprefix("apt install "))
    for node in lab.nodes:
        lab.sh(node, stop)
    for node in lab.nodes:
        text = re.sub(r"(?ms)^quorum \{.*?^\}", section, lab.sh(node, f"cat {layout.COROSYNC_CONF}"))
        lab.sh(node, f"cat >{layout.COROSYNC_CONF}", input=text)
    for node in lab.nodes:
        lab.sh(node, start)
    lab.wait_online()
    lab.sh("n1", enable)


def follow_setup_guide(lab: VmLab, third: ThirdHost) -> None:
    """Add the witness, and run `foodctl setup` as setup.md does."""
    third.start(WITNESS)
    key = third.add_cluster("shop1")
    for node, command, _ in handbook.steps(handbook.section("guides/setup.md", "Start the witness"))[1:]:
        lab.sh(node, command, input=key)
    print(lab.sh("n1", "foodctl setup --yes"))  # the page's arguments are optional


@contextlib.contextmanager
def two_with_watchdogs_and_a_third_host(directory: Path) -> Iterator[Machines]:
    with VmLab(directory, 2, processors=2) as lab, ThirdHost(lab) as third:
        start_cluster(lab)
        follow_watchdog_guide(lab, third)
        follow_setup_guide(lab, third)
        cluster = with_food(lab, RELAX_TIMEOUTS)
        cluster.third = third
        yield cluster


@contextlib.contextmanager
def two_and_a_small_third(directory: Path) -> Iterator[Machines]:
    with VmLab(directory, 3) as lab:
        configure_sbd(lab)
        start_cluster(lab, "sbd")
        third = (line.replace("=10s", f"={2 * WATCHDOG_S}s") for line in recipes.shell("third-machine.pcs.sh"))
        yield with_food(lab, *clone_with(RELAXED_TIMEOUTS), *third)
