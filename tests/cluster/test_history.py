"""`foodctl history` names the reason for which real Pacemaker has moved the primary."""

import pytest
from cluster.operations import CLONE, RESOURCE
from support.marks import only_long

from food.conditions.timeline import ATTRIBUTE, parse_attribute

pytestmark = [pytest.mark.cluster, only_long]


def expect_move(cluster, former, cause, detail=""):
    """Wait until another node is primary, and both the history and its node attribute have this cause."""
    primary = cluster.wait_primary_not(former)
    expected = (primary, cause, detail)

    def is_recorded():
        rows = cluster.foodctl("--output", "json", "history", "--all", node=primary, code=0).json()
        last = [row for row in rows if row["kind"] == "promotion"][-1]
        query = ["attrd_updater", "--query", "--name", ATTRIBUTE.format(resource=RESOURCE), "--node", primary]
        value = cluster.lab.run(primary, query, check=False).stdout.partition('value="')[2].rstrip('"\n')
        published = [(event.node, event.cause, event.detail) for event in parse_attribute(value)]
        return (last["node"], last["cause"], last["detail"]) == expected and expected in published

    try:
        cluster.wait(is_recorded, f"the cause {cause}")
    finally:
        print(cluster.foodctl("history", node=primary).out)


def test_a_switchover_a_standby_and_a_crash_are_told_apart(settled_pair):
    pair = settled_pair
    first, (second,) = pair.primary(), pair.backups()
    pair.foodctl("switchover", code=0)
    expect_move(pair, first, "requested", "switchover")
    assert "timeline" not in pair.sh(second, "crm_mon -A1")
    pair.settle()
    pair.standby(second)
    expect_move(pair, second, "standby")
    pair.standby(second, on=False)
    pair.settle()
    pair.wait_failover_ready()
    pair.kill(first)
    expect_move(pair, first, "crashed", "killed by signal 9 (SIGKILL)")


def test_a_move_that_a_failed_application_forces_names_that(settled_pair):
    pair = settled_pair
    first = pair.primary()
    pair.operator("pcs", "resource", "create", "web", "ocf:pacemaker:Dummy", "meta", "migration-threshold=1")
    try:
        pair.operator("pcs", "constraint", "colocation", "add", "web", "with", "Promoted", CLONE, "score=INFINITY")
        pair.operator("crm_resource", "--wait")
        pair.operator("crm_resource", "--fail", "--resource", "web", "--node", first)
        expect_move(pair, first, "resource_failed", "web")
    finally:
        pair.operator("pcs", "resource", "delete", "web")
