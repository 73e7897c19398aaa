"""`foodctl switchover` on real Pacemaker."""

import re

import pytest
from cluster.operations import CLONE, assert_clean, pattern_of
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED

pytestmark = pytest.mark.cluster


def constraints(cluster):
    return cluster.operator("cibadmin", "--query", "--scope", "constraints")


def refusal(cluster, *words):
    return cluster.foodctl("switchover", *words, code=REFUSED).err


def switch(cluster, *words):
    return cluster.foodctl("--output=json", "switchover", *words, code=0).json()


def follow_advice(cluster, cause):
    """Assert that a switchover is refused for the cause that this pattern matches, and run the command behind it."""
    _, command = re.split(cause, refusal(cluster), maxsplit=1)
    cluster.sh("n1", command.removeprefix(": "))


def locate(cluster, node, score):
    xml = f'<rsc_location id="own" rsc="{CLONE}" role="Promoted" node="{node}" score="{score}"/>'
    cluster.operator("cibadmin", "--modify", "--allow-create", "--scope", "constraints", "--xml-text", xml)


@pytest.fixture
def located(settled):
    """Provide the cluster, and delete the constraint of `locate` after the test."""
    yield settled
    settled.operator("cibadmin", "--delete", "--xml-text", '<rsc_location id="own"/>')


def test_the_role_moves_where_it_may_and_the_constraints_stay_as_they_were(located):
    first, (banned, other) = located.primary(), located.backups()
    pids = [*map(located.daemon, located.hosts)]
    locate(located, banned, "-INFINITY")
    before = constraints(located)
    with located.load() as load:
        assert (switch(located), constraints(located)) == ({"primary": other, "former": first}, before)
        located.settle()
    assert_clean(load)
    assert located.primary() == other and pids == [*map(located.daemon, located.hosts)]


@only_long
def test_the_role_moves_only_to_a_node_where_it_would_stay(located):
    first, (banned, other) = located.primary(), located.backups()
    locate(located, banned, "-INFINITY")
    assert f"would not promote {banned}" in refusal(located, banned)
    assert "n9 is not a member" in refusal(located, "n9")
    assert "already" in located.foodctl("switchover", first.upper(), code=0).out
    locate(located, first, "5")  # a preferred primary, as in the handbook
    switch(located, other)
    epoch = located.epoch(other)
    located.settle()
    assert (located.primary(), located.epoch(other)) == (other, epoch)
    locate(located, other, "5000")
    assert f"from {first} again" in refusal(located, first)


@only_long
def test_killed_switchover_leaves_no_constraint(settled):
    before, target = constraints(settled), settled.backups()[0]
    exists = "cibadmin --query --scope constraints | grep -q switchover"
    script = f"setsid foodctl switchover {target} >/dev/null & until {exists}; do kill -0 $!; done; kill -KILL -$!"
    settled.operator("sh", "-ec", script)
    settled.wait(lambda: constraints(settled) == before, "the end of the constraint")


@only_long
def test_of_two_nodes_only_one_that_is_in_sync_gets_the_role(settled_pair):
    first, [other] = settled_pair.primary(), settled_pair.backups()
    settled_pair.standby(other)
    settled_pair.wait_alone(first)
    follow_advice(settled_pair, pattern_of(Code.NODE_STANDBY, node=other))
    settled_pair.settle()
    for command, cause in (
        ("pcs property set maintenance-mode=true", pattern_of(Code.CLUSTER_MAINTENANCE)),
        (f"pcs node maintenance {first}", pattern_of(Code.NODE_MAINTENANCE, node=first)),
        (f"pcs node maintenance {other}", pattern_of(Code.NODE_MAINTENANCE, node=other)),
        (f"pcs resource unmanage {CLONE}", pattern_of(Code.CLONE_UNMANAGED, clone=CLONE, setting="is-managed=false")),
        (f"pcs resource ban {CLONE} {other} --promoted", "unless you need it, "),
    ):
        settled_pair.operator("sh", "-ec", command)
        follow_advice(settled_pair, cause)
    settled_pair.settle()
    assert re.findall(r"\bn\d", settled_pair.foodctl("switchover", other, code=0).out) == [other, first]
    settled_pair.settle()
    assert settled_pair.primary() == other
