"""Tests for peer polls, and for detecting a store that was copied or rolled back."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.scripted import ScriptedSimulation
from support.blank import blank, blank_state
from unit.core.clusters import bootstrapped
from unit.core.messages import poll_reply

from food.conditions.catalog import Code
from food.core.environment import Environment
from food.core.raft.messages import Member, Poll, PollReply
from food.core.raft.peers import POLL_INTERVAL_MS, STARTUP_POLL_INTERVAL_MS, STARTUP_ROUNDS, Peers
from food.core.raft.replica_state import ReplicaState

ME, OTHER = Member("n1", "a"), Member("n2", "b")


# --- Another cluster's store ---


def test_the_smaller_group_belongs_to_another_cluster() -> None:
    peers = Peers(blank_state(ME, 4))
    peers.poll(1_000)
    assert peers.foreign_store_condition(1_000, 1_500) is None
    peers.on_foreign_message("n9", "other", 1_000)
    assert peers.foreign_store_condition(1_000, 1_500) is None, "a node that nobody listed"
    peers.on_foreign_message("n3", "other", 1_000)
    assert peers.foreign_store_condition(1_000, 1_500) == Code.FOREIGN_STORE(nodes="n3")
    peers.on_poll_reply(OTHER, answer(peers))
    assert peers.foreign_store_condition(1_000, 1_500) is None, "two of ours beside one of theirs"
    peers.on_foreign_message("n4", "other", 1_000)
    assert peers.foreign_store_condition(2_500, 1_500) == Code.FOREIGN_STORE(nodes="n3, n4")
    assert peers.foreign_store_condition(2_501, 1_500) is None, "they have gone"


# --- Polls and replies ---


def answer(peers: Peers, **more: Any) -> PollReply:
    return poll_reply(**{"incarnation": peers._local.incarnation, "round": peers.round, "nodes": ("n1", "n2")} | more)


@pytest.fixture
def peers() -> Peers:
    recovered = blank(ME)._replace(starts=4, metadata_rows={"a 3": (3, "before")})
    found = Peers(ReplicaState(recovered, "incarnation", Environment(("n1", "n2"), 1_000)))
    found.poll(1_000)
    return found


def test_polls_are_frequent_until_a_majority_has_answered(peers: Peers) -> None:
    peers._local.take_ready(0)
    peers.tick(1_000 + STARTUP_POLL_INTERVAL_MS - 1)
    assert not peers._local.take_ready(0).send
    peers.tick(1_000 + STARTUP_POLL_INTERVAL_MS)
    assert peers._local.take_ready(0).send == [("n2", Poll(peers._local.incarnation, 2))]


def test_the_first_polls_also_wait_for_the_last_voter() -> None:
    sim = bootstrapped(3)
    sim.node("n2").crash()
    sim.node("n3").crash()
    sim.node("n3").start()
    peers = sim.replica("n3").peers
    sim.run(STARTUP_ROUNDS * STARTUP_POLL_INTERVAL_MS + POLL_INTERVAL_MS // 2)
    assert len(peers.known) == 1 and peers.round == STARTUP_ROUNDS


def test_polls_never_stop(peers: Peers) -> None:
    peers.on_poll_reply(OTHER, answer(peers))
    peers._local.take_ready(0)
    peers.tick(1_000 + POLL_INTERVAL_MS - 1)
    assert not peers._local.take_ready(0).send
    peers.tick(1_000 + POLL_INTERVAL_MS)
    assert peers._local.take_ready(0).send == [("n2", Poll(peers._local.incarnation, 2))]


def test_reply_is_only_as_recent_as_its_poll(peers: Peers) -> None:
    peers.on_poll_reply(OTHER, answer(peers))
    assert set(peers.recent(1_500, 500)) == {"b"}
    assert not peers.recent(1_501, 500)


def test_replies_to_another_incarnation_or_an_unknown_round_are_ignored(peers: Peers) -> None:
    peers.on_poll_reply(OTHER, answer(peers, incarnation="former"))
    peers.on_poll_reply(OTHER, answer(peers, round=99))
    assert not peers.known


def test_a_node_has_one_store_at_a_time(peers: Peers) -> None:
    peers.on_poll_reply(OTHER, answer(peers))
    peers.on_poll_reply(Member("n2", "new disk"), answer(peers))
    assert set(peers.known) == {"new disk"}


@pytest.mark.parametrize(
    ("remembers", "usable"),
    [
        (None, True),
        ((4, "4-incarnation"), True),
        ((3, "before"), True),
        ((3, "another"), False),
        ((4, "a copy"), False),
        ((5, "later"), False),
        ((2, "never noted"), False),
    ],
)
def test_a_store_that_was_rolled_back_or_copied_is_recognised(
    peers: Peers, remembers: tuple[int, str] | None, usable: bool
) -> None:
    found = peers.on_poll_reply(OTHER, answer(peers, known_start=remembers))
    assert (found is None) == usable
    assert usable or "n2 remembers" in str(found)


def test_starts_are_remembered_durably(peers: Peers) -> None:
    peers.on_poll_reply(OTHER, answer(peers, starts=7, own_incarnation="x"))
    save = peers._local.take_ready(0).save
    assert save
    assert save.metadata_rows == {"a node": (4, "n1"), "a 4": (4, "4-incarnation"), "b": (7, "x")}


def test_an_incarnation_is_saved_before_any_peer_hears_of_it() -> None:
    sim = bootstrapped(3)
    sim.restart("n2")
    disk = sim.node("n2").disk
    assert disk.starts == 2
    assert set(disk.metadata_rows) >= {"n2.1 1", "n2.1 2"}


@pytest.fixture
def older() -> ScriptedSimulation:
    """Return a cluster of three in which n2 is down, with its store rolled back to before its last start."""
    sim = bootstrapped(3)
    sim.node("n2").image = sim.node("n2").disk.copy()
    sim.restart("n2")
    sim.run(500)
    sim.node("n2").roll_back()
    return sim


def test_an_older_copy_cannot_catch_up_by_restarting(older: ScriptedSimulation) -> None:
    sim = older
    for _ in range(5):
        sim.node("n2").start()
        sim.tick("n2")
        sim.drop()
        sim.node("n2").crash()
    sim.start("n2")
    sim.tick("n2")
    assert sim.node("n2").disk.member.store == "n2.2"


def test_an_older_copy_cannot_catch_up_by_answering_before_it_asks(older: ScriptedSimulation) -> None:
    """The copy has restarted often enough, and is polled before it has received any reply."""
    sim = older
    for _ in range(5):
        sim.node("n2").start()
        sim.node("n2").crash()
    sim.node("n2").start()
    sim.drop()
    sim.tick("n1", "n3", ms=300)
    for asker in ("n1", "n3"):
        sim.deliver_next(asker, "n2", Poll)
        assert sim.deliver_next("n2", asker, PollReply).starts == 0
    sim.run(1_000)
    assert sim.node("n2").disk.member.store == "n2.2"


def test_a_rolled_back_store_must_not_vote() -> None:
    sim = bootstrapped(3)
    sim.node("n3").image = sim.node("n3").disk.copy()
    sim.restart("n3")
    sim.run(1_000)
    sim.node("n3").roll_back()
    sim.node("n3").start()
    store = sim.node("n3").disk.member.store
    sim.tick("n3")
    sim.flow_only_polls()
    assert sim.node("n3").disk.member.store != store  # it was quarantined and replaced by an empty one


def test_a_peer_that_does_not_vote_counts_as_absent(peers: Peers) -> None:
    peers.on_votes("b", False)
    assert not peers.not_voting, "it has never answered"
    peers.on_poll_reply(OTHER, answer(peers))
    peers.on_votes("b", False)
    assert not peers.recent(1_000, 500)
    peers.on_votes("b", True)
    assert set(peers.recent(1_000, 500)) == {"b"}
    peers.on_votes("b", False)
    peers.on_poll_reply(Member("n2", "new disk"), answer(peers))
    assert not peers.not_voting, "another store is another vote"
