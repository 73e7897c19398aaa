"""What the daemon answers to the fence gate."""

import pytest
from simulator.fence_race import FenceRace
from simulator.scripted import bootstrapped, paired
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.daemon.control.fence_gate import deserves_vote, may_fence

pytestmark = pytest.mark.quick


def enable(sim, *names):
    for name in names:
        sim.node(name).change_environment(takeover_ms=1_000)
    sim.run(1_000)
    return sim


def passes(sim, name, target):
    return may_fence(sim.replica(name), target, 5_000, sim.now)


def test_while_both_members_are_needed_the_gate_holds_each_but_not_against_itself():
    sim = enable(witnessed_pair(), "n1", "n2")
    assert [passes(sim, "n1", "n2"), passes(sim, "n2", "n1"), passes(sim, "n1", "n1")] == [False, False, True]


@plain_cases(1)
@pytest.mark.parametrize("cut_ms", [300, 700, 1_200, 5_500])
@pytest.mark.parametrize("healed_ms", [300, 700, 2_000])
def test_while_the_link_flaps_only_the_node_that_will_continue_deserves_the_vote(cut_ms, healed_ms):
    race, deserving = FenceRace(), set()
    race.run(2_000)
    for is_cut, duration_ms in ((True, cut_ms), (False, healed_ms), (True, 3_000)):
        race.is_cut = is_cut
        for _ in range(duration_ms // 100):
            race.run(100)
            now = {name for name in race.sim.names if deserves_vote(race.sim.replica(name), race.sim.now)}
            deserving |= now
        assert now or is_cut
    assert deserving == now == {name for name in race.sim.names if race.serves_alone(name)} != set()


def test_an_empty_store_is_held():
    sim = enable(witnessed_pair(), "n1", "n2")
    sim.node("n2").crash()
    sim.node("n2").wipe()
    sim.start("n2")
    sim.node("n2").change_environment(takeover_ms=1_000)
    assert sim.replica("n2").local.committed_members is None and not passes(sim, "n2", "n1")


@plain_cases(1)
@pytest.mark.parametrize(
    "make, enabled",
    [(witnessed_pair, ""), (witnessed_pair, "n1"), (paired, "n1 n2"), (lambda: bootstrapped(3), "n1 n2 n3")],
    ids=["no takeover", "takeover on one node", "no witness", "three members"],
)
def test_a_leftover_gate_holds_up_neither_a_fencing_nor_a_rejoin(make, enabled):
    sim = enable(make(), *enabled.split())
    assert passes(sim, "n1", "n2") and passes(sim, "n2", "n1")
    assert not any(sim.replica(name).gate.is_fencing_peer(sim.now) for name in sim.names)
