"""The recommended setup, built with the commands of setup.md from a Pacemaker pair and a third host.

The lab's client host is the third host, and the application's. All tests share that one cluster, and the last one
gives it a quorum device.
"""

import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from cluster import doctor, drills, production, takeovers, witness_host
from cluster.mailbox import Mailbox
from cluster.operations import DATA, WAIT_S, Cluster, assert_clean
from cluster.page_reader import PROMPT, Reader, assert_shown, code_blocks
from cluster.pairs import times_logged, wait_served, wrap_fence_agent
from cluster.upgrading import speed_up_apt
from lab import Lab, layout, witness
from lab.initial_files import DEFAULT_TOKEN_MS
from support import handbook
from support.marks import only_long
from support.paths import ROOT
from support.wheel import copy_source

from food.conditions.catalog import Code
from food.foodctl.interface import SETUP_S

pytestmark = [pytest.mark.cluster, only_long]

SETUP = "deploy/handbook/guides/setup.md"
CLUSTER_SOFTWARE = re.compile(r"pacemaker|corosync|^pcs$")
HOSTS = {"w": layout.CLIENT, "app": production.APPLICATION, "n1": "n1", "n2": "n2"}  # by their prompts
COMMANDS_MAX = 10
SLOW_DEVICE_S = 5  # longer than `foodctl setup` assumes


class Followed(NamedTuple):
    cluster: Cluster
    mailbox: Mailbox
    pulled_in: dict[str, set[str]]  # by package: what apt would install with it on an empty host
    witness_files: list[str]
    typed: list[tuple[handbook.Step, str]]  # each command after the packages, with its output


def blocks(page, heading):
    return code_blocks((ROOT / page).read_text(), heading)


def type_in(cluster, node, command, answer="y\n"):
    """Run a command on a terminal, and answer its question with yes. Return its exit code and its output."""
    argv = ["script", "--quiet", "--return", "--command", command, "/dev/null"]
    done = cluster.lab.run(node, argv, input=answer, check=False, timeout_s=SETUP_S + WAIT_S)
    print(f"{node}# {command}\n{done.stdout}")
    return done.returncode, done.stdout.replace("[y/N] ", "[y/N] y\n")  # the terminal has echoed it too early


def paste_into(cluster, node, command, line):
    """Run a command on a terminal, and paste a line once it has prompted for that. Return its exit code and output."""
    argv = ["script", "--quiet", "--return", "--command", command, "/dev/null"]
    with cluster.lab.popen(node, argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        shown = ""
        while not shown.endswith("shown): ") and (character := process.stdout.read(1)):
            shown += character
        process.stdin.write(f"{line}\n")
        process.stdin.flush()
        shown += process.stdout.read()
    print(f"{node}# {command}\n{shown}")
    return process.returncode, shown


def take_step(cluster, step, line):
    """Type a command of the page in its host's home directory, and return its output. `line` is the witness's."""
    host, at_home = HOSTS[step.host], f"cd {production.HOME}; {step.command}"
    match step.command.split():
        case ["foodctl", "witness"]:
            code, output = paste_into(cluster, host, at_home, line)
        case ["scp", "-rp", directory, target]:  # the lab has no sshd
            packed = cluster.sh(host, f"tar -C {production.HOME} -c {directory} | base64")
            return cluster.sh(HOSTS[target.rstrip(":")], f"base64 -d | tar -C {production.HOME} -x", input=packed)
        case words:
            code, output = type_in(cluster, host, at_home, "y\n" if words[1] == "setup" else "")
    assert code == 0
    return output


def packages_for_empty_host(package: Path):
    """Ask this machine's apt, because `speed_up_apt` hides the archive's packages from the hosts."""
    argv = ["apt-get", "--simulate", "-o", "Dir::State::status=/dev/null", "install", package]
    plan = subprocess.check_output(argv, text=True)
    return set(re.findall(r"^Inst (\S+)", plan, re.M))


def hide_cluster_software(cluster):
    """Delete Pacemaker's and Corosync's programs from the third host's own view of the machine's /usr."""
    files = "dpkg --listfiles pacemaker pacemaker-cli-utils corosync pcs | grep -E '^/usr/(s?bin|lib/pacemaker)/'"
    cluster.sh(layout.CLIENT, f"{files} | xargs rm -f; ln -sf /bin/true /usr/bin/mandb")


@pytest.fixture(scope="module")
def followed(tmp_path_factory):
    directory = tmp_path_factory.mktemp("setup-guide")
    checkout = copy_source(directory / "food")
    with Lab(f"setup-guide-{os.getpid()}", 2, token_ms=DEFAULT_TOKEN_MS) as lab:
        speed_up_apt(lab)
        cluster = Cluster(lab)
        cluster.directory, reader = directory, Reader(cluster, checkout)
        cluster.set_property("load-threshold", "10000%")  # on a busy machine, Pacemaker would run one action at a time
        hide_cluster_software(cluster)
        reader.follow(SETUP, "Install the Debian package")
        pulled_in = {
            name: packages_for_empty_host(*checkout.glob(f"{name}_*.deb")) for name in ("food", "food-witness")
        }
        mailbox = Mailbox(cluster)
        for host in {*HOSTS.values()}:
            cluster.sh(host, f"mkdir {production.HOME}")

        with witness_host.with_systemd(cluster):
            witness_host.let_packages_start_units(cluster)
            print(reader.run(layout.CLIENT, blocks(SETUP, "Start the witness")[0][2]))
            files = cluster.sh(layout.CLIENT, "dpkg --listfiles food-witness").splitlines()
            typed = []
            for step in handbook.steps((ROOT / SETUP).read_text()):
                line = typed[0][1].splitlines()[0] if typed else ""
                typed.append((step, take_step(cluster, step, line)))
            yield Followed(cluster, mailbox, pulled_in, files, typed)


@pytest.fixture
def cluster(followed):
    takeovers.boot_all(followed.cluster)
    takeovers.wait_takeover_ready(followed.cluster)
    followed.cluster.foodctl("user", "grant-role", "shared", "root", code=0)  # the load has the shared key
    return followed.cluster


def test_at_most_ten_commands_print_what_the_page_shows(followed):
    assert len(followed.typed) <= COMMANDS_MAX
    outputs = {step.command: output for step, output in followed.typed}
    key = followed.cluster.sh("n1", f"cat {witness.FILE}").split()[-1]
    assert [command.split()[2] for command, output in outputs.items() if key in output] == ["add"]
    for step, output in followed.typed:
        output = re.sub(r"(?m)^(food-witness/.*/)\w+$", r"\g<1>5c1e…", output)
        assert_shown(step.printed, output.replace("n1 is", "n2 is"))
    (setup,) = (step for step, _ in followed.typed if step.command.startswith("foodctl setup"))
    assert re.search(r"can take \d+ s", "".join(setup.printed))[0] in outputs[setup.command]
    assert "foodctl user add NAME" in outputs[setup.command] and "foodctl auth enable" in outputs[setup.command]


def test_one_setup_leaves_nothing_to_change_or_to_suggest(followed):
    cluster = followed.cluster
    report = cluster.foodctl("--output=json", "doctor", node="n2", code=0).json()
    assert (report["findings"], report["suggestions"]) == ([], [])
    print(cluster.foodctl("doctor", "--pause", code=0).out)
    again = cluster.foodctl("--output=json", "setup", "--yes", code=0).json()
    assert not again["changes"] and "authentication" not in [step["name"] for step in again["steps"]]


def test_the_pair_is_ready_for_production(followed):
    production.assert_promises_hold(followed.cluster, followed.mailbox)


def test_the_third_host_has_no_pacemaker(followed):
    assert {"pacemaker", "corosync"} <= followed.pulled_in["food"], "this question to apt shows nothing"
    assert {"food-witness", "python3-zmq"} <= followed.pulled_in["food-witness"]
    assert not [name for name in followed.pulled_in["food-witness"] if CLUSTER_SOFTWARE.search(name)]
    # food's Python modules have Pacemaker in their names, but they are not its programs, units or agents.
    others = [path for path in followed.witness_files if not re.search("/dist-packages/|/share/doc/", path)]
    assert not [path for path in others if CLUSTER_SOFTWARE.search(path) or "/ocf" in path]
    for program in ("pacemakerd", "corosync", "crm_mon", "cibadmin", "corosync-cmapctl"):
        assert not followed.cluster.sh(layout.CLIENT, f"command -v {program} || true")


def test_a_power_loss_causes_a_takeover(cluster, figures):
    old, (new,) = cluster.primary(), cluster.backups()
    wrap_fence_agent(cluster, new)
    cluster.sh(new, "touch /run/fence-hold")  # so only a takeover can resume the writes
    with cluster.load(writers=2, readers=1) as load:
        began = time.monotonic()
        cluster.lab.kill(old)
        assert takeovers.wait_interim(cluster, new)
        wait_served(cluster, load)
        figures("the write gap of the recommended pair", load.gap_ms(began))
        cluster.sh(new, "rm /run/fence-hold")
        cluster.boot(old)
    assert_clean(load)
    cluster.sh(new, "umount --lazy /usr/sbin/fence_lab")


def test_a_drill_prints_what_its_page_shows_and_offers_the_plan(cluster):
    page = handbook.section("guides/monitoring.md", "Test and measure the fencing")
    command, *printed = re.search(rf"(?s){PROMPT}(.*?)\n *```", page)[1].replace("\n   ", "\n").splitlines()
    wrap_fence_agent(cluster, "n2", takes_s=SLOW_DEVICE_S)
    with drills.start(cluster, "n1") as drill:
        drills.finish(drill)
    cluster.boot("n1")
    drills.wait_stored(cluster, "n1")
    takeovers.wait_takeover_ready(cluster)
    shown = cluster.foodctl(*shlex.split(command)[1:], node="n1", code=1).out
    print(shown)
    assert_shown(printed, re.sub(r"\d{4}-\d\d-\d\d", "YYYY-MM-DD", shown))
    assert type_in(cluster, "n1", command)[0] == 1
    assert drills.result(cluster, "n1")[1]["covered"]
    drills.forget(cluster, "n1")


def test_setup_says_that_it_has_applied_a_change_although_the_witness_is_down(cluster):
    witness_host.run(cluster, layout.CLIENT, "systemctl stop food-witness")
    try:
        cluster.wait_state(cluster.primary(), Code.WITNESS_UNREACHABLE)
        code, output = type_in(cluster, "n1", "foodctl setup log_level=debug")
        assert code == 1 and re.match(r"The plan is applied\..* 1 .*no-failover", output.splitlines()[-1])
        assert all(times_logged(cluster, node, "log_level=debug") for node in cluster.hosts)
        assert {one["seconds"] for one in doctor.report(cluster).pause["estimates"]} == {None}
    finally:
        witness_host.run(cluster, layout.CLIENT, "systemctl start food-witness")
        cluster.operator("crm_resource", "--resource=food", "--delete-parameter=log_level")


def test_the_witness_recovers_once_its_secret_belongs_to_its_user_again(cluster):
    secret = "/var/lib/food-witness/secret"
    witness_host.run(cluster, layout.CLIENT, f"chown root {secret}; ! systemctl restart food-witness")
    cluster.wait_state(cluster.primary(), Code.WITNESS_UNREACHABLE)
    cluster.sh(layout.CLIENT, f"chown food {secret}")
    takeovers.wait_takeover_ready(cluster)
    cluster.wait(lambda: cluster.foodctl("check").code == 0, "a healthy pair")


def test_a_node_is_replaced_as_members_md_describes(cluster):
    lab, lost, (survivor,) = cluster.lab, cluster.primary(), cluster.backups()
    with cluster.load(writers=2, readers=1) as load:
        lab.kill(lost)
        cluster.wait_primary_not(lost)
        for directory in (DATA, "/etc/food"):
            shutil.rmtree(lab.path(lost, directory))
        cluster.boot(lost)
        cluster.wait_status(lost)
        add = handbook.steps(handbook.section("guides/setup.md", "Start the witness"))[0].command
        line = type_in(cluster, layout.CLIENT, add, "")[1].splitlines()[0]
        assert paste_into(cluster, lost, "foodctl witness", line)[0] == 0
        assert type_in(cluster, lost, f"foodctl member add {lost}")[0] == 0
        takeovers.wait_takeover_ready(cluster)
        lab.kill(survivor)
        assert cluster.wait_primary_not(survivor) == lost
        wait_served(cluster, load)
    assert_clean(load)


def test_deleting_the_resource_as_install_md_describes_leaves_no_gate_and_keeps_the_keys(cluster):
    cluster.foodctl("put", "kept", "value", code=0)
    ((_, _, delete),) = blocks("deploy/handbook/guides/install.md", "Uninstall food")
    assert type_in(cluster, "n1", "foodctl setup takeover_ms=")[0] == 0
    cluster.sh("n1", delete)
    assert "food-gate" not in cluster.sh("n1", "cibadmin --query --scope configuration")
    cluster.sh("n1", "pcs stonith fence n2")
    assert cluster.on() == ["n1"]
    cluster.wait_no_fencing()
    cluster.boot("n2")
    assert type_in(cluster, "n1", "foodctl setup")[0] == 0  # no running cluster writes the witness's record
    takeovers.wait_takeover_ready(cluster)
    assert cluster.foodctl("get", "kept", code=0).out.strip() == "value"


def test_with_the_guides_quorum_device_a_node_that_starts_alone_serves(cluster):
    """The packages are installed already, and the test starts their programs as their units would."""
    lab, page = cluster.lab, "deploy/handbook/guides/layouts.md"
    server, on_nodes, setup = (code for _, _, code in blocks(page, "Add a quorum device"))
    _, _, section = blocks(page, "Set up the watchdogs")[2]
    install, reload, start = on_nodes.splitlines()
    assert start.endswith(install.split()[-1])
    cluster.sh(layout.CLIENT, f"mkdir -p /run/corosync-qnetd; {server.split()[-1]}")
    for node in cluster.hosts:
        text = re.sub(r"(?ms)^quorum \{.*?^\}", section, cluster.sh(node, f"cat {layout.COROSYNC_CONF}"))
        lab.run(node, ["tee", layout.COROSYNC_CONF], input=text)
    with cluster.load(writers=2, readers=1) as load:
        for node in cluster.hosts:
            cluster.sh(node, reload)
            witness.start_quorum_device(lab, node)
        cluster.wait(lambda: "quorum-device-silent" not in drills.findings(cluster, "n1")[1], "the device's vote")
        assert type_in(cluster, "n1", setup)[0] == 0
        assert drills.findings(cluster, "n2") == (0, {})
        assert "food-gate" not in cluster.sh("n1", "cibadmin --query --scope configuration")
        lab.kill(*cluster.hosts)
        lab.start("n2")
        witness.start_quorum_device(lab, "n2")
        wait_served(cluster, load)
    assert_clean(load)
