"""Tests that only a learner's copy of the survivor's own log neither refuses nor cancels `foodctl member survive`."""

import pytest
from unit.core.clusters import paired

from food.conditions.catalog import Code
from food.core.raft.messages import Epoch, Member, Position

pytestmark = pytest.mark.quick

LEARNER, MEMBER = Member("n2", "n2.2"), Member("n2", "n2.1")


def beside_a_learner():
    """Return a pair whose primary n1 cannot continue alone, and has been copied by n2's new store."""
    sim = paired()
    sim.node("n2").wipe()
    sim.drop()
    sim.replica("n1").pair.on_pause(5.0)
    sim.start("n2")
    sim.run(2_000)
    assert sim.replica("n2").local.log.last == sim.replica("n1").local.log.last
    return sim


def compacted(local):
    local.log.compact(local.commit)
    return {"last": local.log.base._replace(index=1)}


# By case: the sender of a poll reply, how that differs from the learner's, and whether it blocks the command.
REPLIES = {
    "the whole log": (LEARNER, lambda local: {}, False),
    "a part of the log": (LEARNER, lambda local: {"last": local.log.position(1)}, False),
    "a compacted part": (LEARNER, compacted, False),
    "a member": (MEMBER, lambda local: {}, True),
    "one more entry": (LEARNER, lambda local: {"last": local.log.last._replace(index=local.log.last.index + 1)}, True),
    "another epoch's entry": (LEARNER, lambda local: {"last": Position(Epoch(1, "n0"), 1)}, True),
    "the same, compacted": (LEARNER, lambda local: compacted(local) | {"last": Position(Epoch(1, "n0"), 1)}, True),
    "a later election": (LEARNER, lambda local: {"promise": Epoch(99, MEMBER.store)}, True),
}


@pytest.mark.parametrize("moment", ["before the command", "before the promotion"])
@pytest.mark.parametrize("case", REPLIES)
def test_only_a_learners_copy_is_ignored(case, moment):
    sim = beside_a_learner()
    n1, (sender, changes, blocks) = sim.replica("n1"), REPLIES[case]
    reply = n1.peers.known[LEARNER.store].reply._replace(**changes(n1.local))
    sim.demote("n1")
    if moment == "before the promotion":
        n1.survive("command", sim.now)
        assert n1.survivor.forced_membership
    n1.step(sender, reply, sim.now)
    if moment == "before the command":
        n1.survive("command", sim.now)
    assert (n1.survivor.forced_membership is None) == blocks


def test_a_member_whose_removal_waits_is_no_learner():
    sim = paired()
    sim.command("n1", "remove", "n2.1")
    sim.replica("n1").survive("command", sim.now)
    sim.run_iteration("n1")
    assert sim.replica("n1").local.voters == ("n1.1",) and sim.status("command") == "refused"


def test_a_learner_cannot_survive_beside_the_member_that_it_has_copied():
    sim = beside_a_learner()
    sim.replica("n2").survive("command", sim.now)
    sim.run_iteration("n2")
    assert sim.status("command") == "refused"


def test_the_learner_says_afterward_that_it_belongs_to_another_cluster():
    sim = beside_a_learner()
    sim.replica("n1").survive("command", sim.now)
    sim.run(200, "n1")
    sim.replica("n2").peers.on_foreign_message("n1", sim.replica("n1").local.log.members.cluster, sim.now)
    sim.tick("n2")
    assert sim.score_code("n2") is Code.FOREIGN_STORE
