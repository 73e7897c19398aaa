"""`foodctl switchover` on real Pacemaker."""

import json

import pytest
from cluster.operations import CLONE, assert_clean
from support.marks import only_long

pytestmark = pytest.mark.cluster


def constraints(cluster):
    return cluster.operator("cibadmin", "--query", "--scope", "constraints")


def refusal(cluster, *words):
    done = cluster.lab.run("n1", ["foodctl", "switchover", *words], check=False)
    assert done.returncode == 6, done
    return done.stderr


def follow_advice(cluster, cause):
    """Assert that a switchover is refused for this cause, and run the command that follows it."""
    said = refusal(cluster)
    assert cause in said
    cluster.operator("sh", "-ec", said.partition(cause)[2])


def locate(cluster, node, score):
    xml = f'<rsc_location id="own" rsc="{CLONE}" role="Promoted" node="{node}" score="{score}"/>'
    cluster.operator("cibadmin", "--modify", "--allow-create", "--scope", "constraints", "--xml-text", xml)


def test_the_role_moves_where_it_may_and_the_constraints_stay_as_they_were(settled):
    first, (banned, other) = settled.primary(), settled.backups()
    pids = [*map(settled.daemon, settled.lab.nodes)]
    locate(settled, banned, "-INFINITY")
    try:
        before = constraints(settled)
        assert f"Pacemaker would not promote {banned}" in refusal(settled, banned)
        assert f"n9 is not a member: {first} is primary, and can hand over to n" in refusal(settled, "n9")
        with settled.load() as load:
            said = settled.operator("foodctl", "-w", "json", "switchover")
            assert (json.loads(said), constraints(settled)) == ({"primary": other, "former": first}, before)
            settled.settle()
        assert_clean(load)
        assert settled.primary() == other and pids == [*map(settled.daemon, settled.lab.nodes)]
        assert settled.operator("foodctl", "switchover", other.upper()) == f"{other} is the primary already\n"
        locate(settled, other, "5")  # a preferred primary, as in the handbook
        settled.operator("foodctl", "switchover", first)
        epoch = settled.epoch(first)
        settled.settle()
        assert (settled.primary(), settled.epoch(first)) == (first, epoch)
        locate(settled, first, "5000")
        assert f"would take the role from {other} again" in refusal(settled, other)
    finally:
        settled.operator("cibadmin", "--delete", "--xml-text", '<rsc_location id="own"/>')


@only_long
def test_killed_switchover_leaves_no_constraint(settled):
    before, target = constraints(settled), settled.backups()[0]
    exists = "cibadmin --query --scope constraints | grep -q switchover"
    script = f"setsid foodctl switchover {target} >/dev/null & until {exists}; do kill -0 $!; done; kill -KILL -$!"
    settled.operator("sh", "-ec", script)
    settled.wait(lambda: constraints(settled) == before, "the end of the constraint")


@only_long
def test_of_two_nodes_only_one_that_is_in_sync_gets_the_role(two_nodes):
    two_nodes.settle()
    first, [other] = two_nodes.primary(), two_nodes.backups()
    two_nodes.operator("crm_standby", "--node", other, "--update", "on")
    two_nodes.wait_alone(first)
    follow_advice(two_nodes, f"{other} is in standby: ")
    two_nodes.settle()
    for command, cause in (
        ("pcs property set maintenance-mode=true", "the cluster is in maintenance mode: "),
        (f"pcs node maintenance {first}", f"{first} is in maintenance mode: "),
        (f"pcs node maintenance {other}", f"{other} is in maintenance mode: "),
        (f"pcs resource unmanage {CLONE}", "(is-managed=false): "),
        (f"pcs resource ban {CLONE} {other} --promoted", "unless you need it, "),
    ):
        two_nodes.operator("sh", "-ec", command)
        follow_advice(two_nodes, cause)
    two_nodes.settle()
    assert two_nodes.operator("foodctl", "switchover", other) == f"{other} is the primary, in place of {first}\n"
    two_nodes.settle()
    assert two_nodes.primary() == other
