"""Runs the doctor's commands on a running cluster, with pcs and without it, and checks what else they change.

Invariant: a command ends its finding, fences no node, and leaves a serving primary and the operator's settings alone.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import NamedTuple

import pytest
from cluster import doctor, recipes
from cluster.operations import CLONE, RESOURCE, Cluster
from lab import Lab
from support.marks import only_long
from support.misconfigurations import CASES, filled_in

from food.foodctl.doctor.finding import Finding

pytestmark = [pytest.mark.cluster, pytest.mark.doctor, only_long]

PATIENT_S = 180.0
ROUNDS_MAX = 3
PCS, AGENT = "/usr/sbin/pcs", "/usr/lib/ocf/resource.d/food/food"


class Mistake(NamedTuple):
    typed: str  # BACKUP stands for the node that is not the primary
    finding: str
    disturbs: bool = False  # the mistake itself stops or moves food, so the remedy must start or move it
    keeps: str = ""  # a text in the configuration that the remedy must not remove
    by_pcs: bool = True  # False if pcs cannot do it, so that there is only one form to run


def like(case: str, **fields) -> Mistake:
    return Mistake(CASES[case].typed, CASES[case].found.split()[-1], **fields)


WEAK = "pcs stonith create weak fence_lab pcmk_host_list=n1 pcmk_reboot_action=status"
MISTAKES = {
    "fencing off": like("fencing off"),
    "no device": like("a node without a device"),
    "a disabled device": like("a disabled device"),
    "a device disabled by default": Mistake(
        "pcs resource meta food-clone target-role=Started; pcs resource defaults update target-role=Stopped",
        "no-fence-device",
        by_pcs=False,
    ),
    "a banned device": like("a device that only its target may use"),
    "an opt-in cluster": Mistake(
        "pcs constraint location food-clone prefers n1=0 n2=0; pcs property set symmetric-cluster=false",
        "no-fence-device",
    ),
    "a weak device": like("an action that turns nothing off"),
    "a weak level": Mistake(
        f"{WEAK}; pcs stonith level add 1 n1 fencing; pcs stonith level add 2 n1 weak",
        "node-left-running",
        keeps='devices="weak,fencing"',
        by_pcs=False,
    ),
    "method=cycle": like("method=cycle at the lab's device"),
    "missing_as_off": Mistake("pcs stonith update fencing missing_as_off=false --force", "missing-as-off"),
    "quorum ignored": like("quorum is ignored"),
    "a ban by crmsh, with a lifetime": Mistake(
        "crm resource ban food-clone BACKUP PT1H", "left-by-move", disturbs=True
    ),
    "a ban of the primitive": Mistake("crm_resource --ban --promoted --resource food --node BACKUP", "left-by-move"),
    "a preference": Mistake("pcs constraint location food-clone prefers BACKUP=5", "preference"),
    "a ban": Mistake("pcs constraint location food-clone avoids BACKUP", "ban", disturbs=True),
    "a remote node": Mistake(
        "pcs property set startup-fencing=false; "  # r1 does not exist, and cannot be fenced
        "pcs resource create r1 ocf:pacemaker:remote server=127.0.0.1 --disabled --force",
        "remote-nodes",
        by_pcs=False,
    ),
    "maintenance mode by crmsh": Mistake("crm maintenance on", "maintenance"),
    "a node in maintenance by crmsh": Mistake("crm --force node maintenance BACKUP", "maintenance"),
    "unmanaged by crmsh": Mistake("crm resource unmanage food-clone", "maintenance"),
    "maintenance by default": like("maintenance by default"),
    "standby by crmsh": Mistake("crm node standby BACKUP", "standby", disturbs=True),
    "standby until the reboot": Mistake("crm node standby BACKUP reboot", "standby", disturbs=True, by_pcs=False),
    "stopped by crmsh": Mistake("crm resource stop food-clone", "disabled", disturbs=True),
    "crmsh's migration-threshold": Mistake(
        "crm configure rsc_defaults migration-threshold=3",
        "migration-threshold",
        keeps='name="migration-threshold" value="3"',
    ),
    "a disabled monitor": Mistake(
        "pcs resource update food op monitor role=Promoted interval=7s timeout=77s enabled=false",
        "no-monitor",
        keeps='timeout="77s"',
        by_pcs=False,
    ),
    "no monitor": Mistake("pcs resource op delete food-monitor-interval-10s", "no-monitor"),
    "on-fail": Mistake(
        "pcs resource update food op monitor role=Promoted interval=10s timeout=77s on-fail=block",
        "no-failover",
        keeps='timeout="77s"',
        by_pcs=False,
    ),
    "a red node": Mistake(CASES["a red node"].typed.replace("n2", "BACKUP"), "no-failover", disturbs=True),
    "promoted-max": like("nobody may be promoted", disturbs=True),
    "stop-all-resources": like("all resources are stopped", disturbs=True),
    "a plain clone": Mistake(
        "pcs resource disable food-clone; crm_resource --wait; pcs resource meta food-clone promotable= target-role=",
        "not-promotable",
        disturbs=True,
    ),
    "no resource": Mistake("pcs resource delete food", "no-resource", disturbs=True),
}


@pytest.fixture(scope="module")
def by_recipes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Lab("remedies-tests", 2, token_ms=3000, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("remedies")
        for line in recipes.shell("food.pcs.sh") + recipes.shell("two-nodes.pcs.sh"):
            cluster.operator("sh", "-ec", line)
        cluster.settle()
        yield cluster


@pytest.fixture
def pair(by_recipes: Cluster) -> Iterator[Cluster]:
    """Provide the two nodes, and restore their configuration afterwards."""
    query = ("cibadmin", "--query", "--scope", "configuration")
    saved = by_recipes.operator(*query)
    yield by_recipes
    if by_recipes.operator(*query) != saved:
        by_recipes.lab.run("n1", ["cibadmin", "--replace", "--scope", "configuration", "--xml-pipe"], input=saved)
    by_recipes.repair()


@contextlib.contextmanager
def hidden(cluster: Cluster, path: str, node: str = "n1") -> Iterator[None]:
    cluster.lab.run(node, ["mv", path, f"{path}.hidden"])
    try:
        yield
    finally:
        cluster.lab.run(node, ["mv", f"{path}.hidden", path])


def tools(cluster: Cluster, form: str) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if form == "pcs" else hidden(cluster, PCS)


def named(cluster: Cluster, name: str) -> list[Finding]:
    return [one for one in doctor.findings(cluster, "--timeout=3") if one.name == name]


def follow(cluster: Cluster, name: str) -> None:
    """Wait for a finding, and run its command, until the doctor has no finding of that name."""
    found: list[Finding] = []
    cluster.wait(lambda: found.extend(named(cluster, name)) or found, name)
    for _ in range(ROUNDS_MAX):
        assert found[0].command, found[0].line()
        cluster.operator("sh", "-ec", filled_in(found[0].command))
        cluster.wait(cluster.idle, "Pacemaker to act")
        if not (found := named(cluster, name)):
            return
    pytest.fail(f"the command does not end the finding: {found[0].line()}")


def fencing_history(cluster: Cluster) -> list[str]:
    return re.findall("<fence_event .*", cluster.operator("stonith_admin", "--history=*", "-V", "--output-as=xml"))


@pytest.mark.parametrize(
    ("name", "form"), [(name, form) for name, one in MISTAKES.items() for form in ["pcs"] * one.by_pcs + ["plain"]]
)
def test_command_ends_its_finding_and_disturbs_nothing(pair: Cluster, name: str, form: str) -> None:
    mistake, before, fenced = MISTAKES[name], recipes.undisturbed(pair), fencing_history(pair)
    pair.operator("sh", "-ec", mistake.typed.replace("BACKUP", pair.backups()[0]))
    pair.wait(pair.idle, "Pacemaker to act")
    with tools(pair, form):
        follow(pair, mistake.finding)
    pair.settle()
    if "startup-fencing" not in mistake.typed:  # crm_verify warns about that option
        recipes.assert_sane(pair)
    assert [one for one in doctor.findings(pair) if one.name != "trouble"] == []
    assert mistake.disturbs or recipes.undisturbed(pair) == before
    assert mistake.keeps in pair.operator("cibadmin", "--query", "--scope", "configuration")
    assert fencing_history(pair) == fenced


def test_a_resource_outside_a_clone_is_wrapped_in_one(pair: Cluster) -> None:
    pair.operator("pcs", "resource", "delete", RESOURCE)
    pair.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food")
    pair.wait(pair.idle, "Pacemaker to act")
    follow(pair, "not-promotable")
    pair.settle()


@pytest.mark.parametrize("form", ["pcs", "plain"])
def test_cleanup_starts_food_once_it_is_installed(pair: Cluster, form: str) -> None:
    primary, (backup,) = pair.primary(), pair.backups()
    daemon = pair.daemon(primary)
    pair.operator("pcs", "node", "standby", backup)
    pair.wait_alone(primary)
    pair.wait(pair.idle, "the stop")
    with hidden(pair, AGENT, backup):
        pair.operator("crm_resource", "--refresh", "--resource", RESOURCE, "--node", backup, node=primary)
        pair.wait(lambda: named(pair, "failed"), "the failed probe")
    pair.operator("pcs", "node", "unstandby", backup)
    with tools(pair, form):
        follow(pair, "failed")
    pair.settle()
    assert (pair.primary(), pair.daemon(primary)) == (primary, daemon)


def test_restart_and_new_secret_without_pcs(pair: Cluster) -> None:
    """test_doctor.py runs the forms for pcs."""
    primary, (backup,) = pair.primary(), pair.backups()
    daemon, secret = pair.daemon(primary), "/etc/corosync/authkey"
    pair.operator("cp", "-p", secret, "/etc/saved-key", node=backup)
    pair.operator("dd", "if=/dev/urandom", f"of={secret}", "bs=256", "count=1", node=backup)
    pair.operator("pcs", "resource", "restart", CLONE, backup)
    pair.wait(lambda: named(pair, "keys-differ"), "different keys")
    with hidden(pair, PCS):
        (restart,) = named(pair, "keys-differ")
        pair.operator("cp", "-p", "/etc/saved-key", secret, node=backup)
        pair.operator("sh", "-ec", restart.command)
        pair.settle()
        for node in pair.hosts:
            pair.operator("sh", "-c", f"echo >>{secret}", node=node)
        pair.wait_state(primary, "has changed")
        pair.operator("sh", "-ec", named(pair, "trouble")[0].command)
        pair.settle()
        doctor.assert_silent(pair)
    assert (pair.primary(), pair.daemon(primary)) == (primary, daemon)


def test_the_daemons_command_lifts_a_ban_of_the_primitive(pair: Cluster) -> None:
    def printed() -> list[str]:
        said = pair.lab.run("n1", ["foodctl", "check"], check=False).stdout
        return re.findall(r"pcs constraint delete [\w-]+", said)

    pair.operator("crm_resource", "--ban", "--promoted", "--node", pair.backups()[0], "--resource", RESOURCE)
    pair.wait(printed, "the warning")
    pair.operator("sh", "-ec", printed()[0])
    assert "cli-ban" not in pair.operator("cibadmin", "--query", "--scope", "constraints")


def test_commands_that_only_show_something_change_nothing(pair: Cluster) -> None:
    before = pair.operator("cibadmin", "--query", "--scope", "configuration"), recipes.undisturbed(pair)
    for command in (
        "crm_mon -A1f",
        "corosync-quorumtool -s",
        "stonith_admin --list-installed",
        f"crm_resource --resource {CLONE} --constraints",
        f"attrd_updater --query --all --name {RESOURCE}-state",
        "crm_simulate --live-check --run --show-scores --node-fail n2",
        f"crm_simulate --live-check --run --show-scores --op-inject {RESOURCE}_monitor_10000@{pair.primary()}=7",
    ):
        pair.operator(*command.split())
    pair.settle()
    assert (pair.operator("cibadmin", "--query", "--scope", "configuration"), recipes.undisturbed(pair)) == before


def test_a_change_of_an_unfencing_device_restarts_food_and_is_not_printed(pair: Cluster) -> None:
    pair.operator("crm_resource", "--resource=fencing", "--meta", "--set-parameter=provides", "-v", "unfencing")
    pair.wait(pair.idle, "the unfencing")
    pair.settle()
    daemon = pair.daemon("n1")
    pair.operator("pcs", "stonith", "update", "fencing", "pcmk_delay_max=15")
    pair.wait_restarted("n1", daemon)
    pair.settle()
    assert [one.command for one in named(pair, "competing-delays")] == [""]


def force_quorum_without_pcs(cluster: Cluster) -> None:
    """Run the last resort that the finding `no-quorum` names, and wait for the quorum."""
    with hidden(cluster, PCS):
        cluster.wait(lambda: named(cluster, "no-quorum"), "the missing quorum", PATIENT_S)
        cluster.operator("sh", "-ec", named(cluster, "no-quorum")[0].text.rpartition(", then ")[2])
    cluster.wait(lambda: cluster.runs("n1"), "Pacemaker to start food", PATIENT_S)


def test_one_of_two_nodes_gets_quorum_without_pcs(pair: Cluster) -> None:
    pair.lab.kill(*pair.hosts)
    pair.lab.start("n1")
    pair.wait(pair.idle, "n1 to become the DC", PATIENT_S)
    force_quorum_without_pcs(pair)


def test_one_of_three_nodes_gets_quorum_without_pcs() -> None:
    with Lab("remedies-three", 3, token_ms=3000, install=True) as lab:
        cluster = Cluster(lab)
        cluster.create()
        lab.shut_down("n2", "n3", timeout_s=PATIENT_S)
        cluster.wait(lambda: not cluster.runs("n1"), "Pacemaker to stop food", PATIENT_S)
        force_quorum_without_pcs(cluster)
