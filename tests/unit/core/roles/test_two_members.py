"""Tests of each condition under which the primary of a pair changes the membership by itself."""

from types import SimpleNamespace

import pytest
from unit.core.member import N1, N2, N3, PLAIN, PLAIN_ALONE, RUNNING, WITNESSED, LocalMember

from food.core.raft.messages import Ack, Epoch, Member
from food.core.roles.ack_gap import OWN_SYNCS_ALLOWED
from food.core.roles.primary import Primary
from food.core.roles.two_members import REJOIN_WAIT_MS, RENEWAL_SILENCE_MS_MAX, MembershipUpdater
from food.core.state.commands import WITNESS_VERSION
from food.shared.wire.witness import NO_WITNESS, Record

EPOCH = Epoch(2, N1.store)


class Leader(LocalMember):
    """A primary whose fence gate and probation object to nothing, unless a test says so."""

    def __init__(self, members, is_serving=True):
        super().__init__(members, nodes=3)
        self.local.promise_epoch(EPOCH)
        self.primary = Primary(self.local, EPOCH, self.now)
        self.local.state.log_version = WITNESS_VERSION
        self.primary.begin(None)
        if is_serving:
            self.local.advance(self.local.log.last.index)
        self.may_renew = True
        self.stuck_ms = 0
        gate = SimpleNamespace(
            is_fencing_peer=lambda _: False, request_rejoin=lambda _: True, request_renewal=lambda _: self.may_renew
        )
        probation = SimpleNamespace(node=lambda _: "", gap=SimpleNamespace(stuck_ms=lambda _: self.stuck_ms))
        self.updater = MembershipUpdater(
            self.local, self.peers, self.pair, self.witness, self.survivor, gate, probation
        )

    def hear_with_ack(self, sender=N2):
        self.hear(sender, membership_number=self.members.number)
        self.primary.on_ack(sender, Ack(EPOCH, self.local.commit, 0), self.now)
        self.updater.on_digest_compared(sender, self.local.commit)

    def update(self, after_ms=0):
        """Return the membership that the primary appends after this time, or None."""
        former = self.local.log.members
        self.now += after_ms
        self.updater.tick(self.primary, self.now)
        return None if self.local.log.members is former else self.local.log.members


def waiting_to_rejoin(members=PLAIN_ALONE, sender=N2, is_serving=True):
    """Return a primary to which `sender` has replied for as long as any rejoin can wait, less 1 ms."""
    leader = Leader(members, is_serving)
    leader.hear_with_ack(sender)
    assert leader.update() is None
    leader.now += REJOIN_WAIT_MS - 1
    leader.hear_with_ack(sender)
    assert leader.update() is None
    return leader


@pytest.mark.parametrize(
    ("members", "sender", "is_serving", "rejoins"),
    [
        (PLAIN_ALONE, N2, True, True),
        (PLAIN_ALONE, N2, False, False),
        (PLAIN_ALONE, N3, True, False),
        (PLAIN._replace(away=("n3",)), Member("n3", N2.store), True, False),
    ],
    ids=["away", "before the barrier", "a learner", "a member under the name of a node that is away"],
)
def test_only_a_node_that_is_away_rejoins_by_itself(members, sender, is_serving, rejoins):
    assert bool(waiting_to_rejoin(members, sender, is_serving).update(1)) == rejoins


@pytest.mark.parametrize(("offset", "rejoins"), [(-1, False), (0, True)])
def test_the_states_must_have_agreed_at_or_after_the_entry_that_dropped_the_peer(offset, rejoins):
    leader = waiting_to_rejoin()
    leader.updater.on_digest_compared(N2, leader.local.log.members_index + offset)
    assert bool(leader.update(1)) == rejoins


def test_a_digest_without_a_poll_reply_belongs_to_no_process():
    leader = Leader(PLAIN_ALONE)
    leader.check(RUNNING)
    leader.updater.on_digest_compared(N2, leader.local.commit)
    leader.hear()
    leader.primary.on_ack(N2, Ack(EPOCH, leader.local.commit, 0), leader.now)
    assert leader.update() is None
    leader.hear_with_ack()
    assert leader.update()


def test_nodes_rejoin_one_at_a_time():
    leader = Leader(PLAIN_ALONE._replace(away=("n2", "n3")))
    leader.check(RUNNING, RUNNING._replace(node="n3", process=RUNNING.process._replace(store=N3.store)))
    for sender in (N2, N3):
        leader.hear_with_ack(sender)
    assert leader.update().away == ("n3",)
    leader.primary.on_ack(N3, Ack(EPOCH, leader.local.log.last.index, 0), leader.now)
    assert leader.update() is None


def test_a_rejoin_is_undone_after_a_time_that_a_slow_disk_extends_up_to_a_limit():
    leader = waiting_to_rejoin()
    leader.local.replace_environment(leader.local.environment._replace(isolation_ms=900, sync_ms=10_000))
    assert leader.update(1).members == (N1, N2)
    assert leader.update(900 + OWN_SYNCS_ALLOWED * 300 - 1) is None
    assert leader.update(1).members == (N1,)


def decided_pair(is_serving=True):
    """Return a paired primary whose peer has renounced, so that the membership needs a new number."""
    leader = Leader(WITNESSED, is_serving)
    leader.hear_with_ack()
    leader.witness.on_renunciation(N2, WITNESSED.number)
    return leader


def test_a_decided_membership_is_renewed_once():
    leader = decided_pair()
    leader.take_log()
    assert leader.update() == WITNESSED._replace(number=WITNESSED.number + 1)
    assert leader.take_log() == ["member list version 5: the pair uses the witness w"]
    leader.witness.on_renunciation(N2, WITNESSED.number + 1)
    assert leader.update() is None


def test_a_membership_names_a_witness_only_from_its_log_version_on():
    leader = decided_pair()
    leader.local.state.log_version = WITNESS_VERSION - 1
    assert leader.update() is None
    leader.local.state.log_version = WITNESS_VERSION
    assert leader.update().witness == WITNESSED.witness


def test_a_renewal_waits_for_the_barrier_and_the_fence_gate():
    assert decided_pair(is_serving=False).update() is None
    leader = decided_pair()
    leader.may_renew = False
    assert leader.update() is None


@pytest.mark.parametrize(("ms", "is_renewed"), [(RENEWAL_SILENCE_MS_MAX, True), (RENEWAL_SILENCE_MS_MAX + 1, False)])
def test_a_renewal_needs_a_peer_that_has_just_acknowledged_entries(ms, is_renewed):
    assert bool(decided_pair().update(ms)) == is_renewed
    leader = decided_pair()
    leader.stuck_ms = ms
    assert bool(leader.update()) == is_renewed


@pytest.mark.parametrize(
    ("changes", "is_removed"),
    [({}, False), ({"members": (N1,), "away": ("n2",)}, False), ({"members": (N1,)}, True)],
    ids=["a pair", "the peer is away", "the peer was removed"],
)
def test_only_a_member_without_any_peer_changes_the_witness_by_itself(changes, is_removed):
    leader = Leader(WITNESSED._replace(**changes))
    leader.read(Record())
    leader.set_parameter(NO_WITNESS)
    leader.local.state.log_version = 1  # a removal needs no newer one
    assert bool(leader.update()) == is_removed


def test_no_node_rejoins_beside_an_uncommitted_membership(monkeypatch):
    leader = waiting_to_rejoin()
    leader.now += 1
    assert leader.updater._rejoining_member(leader.primary, leader.now) == N2
    monkeypatch.setattr(type(leader.local), "members_pending", True)
    assert leader.updater._rejoining_member(leader.primary, leader.now) is None
