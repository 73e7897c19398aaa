"""Tests for the candidate's steps: poll, seal, adopt the best log, and recount.

The first tests use simulated clusters; the rest drive a single candidate.
"""

from __future__ import annotations

import pytest
from simulator.limits import limited
from simulator.scripted import InFlight, ScriptedSimulation
from support.blank import blank_state
from support.marks import plain_cases
from unit.core.clusters import bootstrapped, paired
from unit.core.messages import poll_reply

from food.conditions import advice
from food.conditions.catalog import Code
from food.core.catch_up.fetcher import FETCH_RETRY_MS
from food.core.raft.log import pack_members
from food.core.raft.messages import (
    Chunk,
    Entry,
    Epoch,
    Fetch,
    FetchChunk,
    FetchReply,
    Kind,
    Member,
    MemberList,
    Message,
    Poll,
    PollReply,
    Position,
    Refused,
    Seal,
    Sealed,
)
from food.core.replica import Replica
from food.core.roles.candidate import DONOR_TIMEOUT_MS, RESEND_MS, Candidate

# A candidate's failures have no codes, so one phrase of each message tells them apart.
TIMED_OUT, ISOLATED = "timed out", "isolated"
NOT_LISTED = "not in member list version 2"


def no_poll_reply(nodes: str) -> str:
    return f"from {nodes} (pre-vote)"


def no_seal(nodes: str) -> str:
    return f"from {nodes} (vote)"


def no_log(node: str) -> str:
    return f"log of {node}"


def says(text: str | None, *phrases: str) -> bool:
    return all(phrase in (text or "") for phrase in phrases)


def failure(sim: ScriptedSimulation, name: str) -> str:
    return sim.replica(name).leadership.failure or ""


def promise(sim: ScriptedSimulation, name: str) -> int:
    return sim.replica(name).local.promise.number


def leaderless(size: int = 3) -> ScriptedSimulation:
    """Return a cluster whose primary n1 was demoted, with no message in flight."""
    sim = bootstrapped(size)
    sim.demote("n1")
    sim.drop()
    return sim


# --- Bootstrap ---


def founding(size: int) -> tuple[ScriptedSimulation, InFlight]:
    """Start a bootstrap on n1, which needs every node. Return the simulation and n2's undelivered Sealed message."""
    sim = ScriptedSimulation(size)
    sim.run(1_000)
    sim.begin_promotion("n1", 1_000)
    sim.flow_until("n1", "n2", Seal)
    sim.deliver_next("n1", "n2", Seal)
    return sim, sim.intercept("n2", "n1", Sealed)


def test_bootstrap_needs_every_node_once() -> None:
    sim = ScriptedSimulation(3)
    sim.run(1_000, "n1", "n2")
    assert sim.score_reason("n1") == Code.BOOTSTRAP_NEEDS_ALL(missing="n3")
    sim.begin_promotion("n1", 1_000)
    sim.run(1_500, "n1", "n2")
    assert sim.role("n1") == "backup"
    assert no_poll_reply("n3") in failure(sim, "n1")
    assert promise(sim, "n1") == promise(sim, "n2") == 0


def test_bootstrap_creates_membership_1_from_the_nodes_that_replied() -> None:
    sim = bootstrapped(3)
    members = sim.replica("n3").local.log.members
    assert members
    assert members.number == 1
    assert members.stores == ("n1.1", "n2.1", "n3.1")
    assert all(node.running.local.log.members == members for node in sim.nodes)


def test_store_with_only_a_promise_can_still_bootstrap() -> None:
    sim = ScriptedSimulation(2)
    sim.run(1_000)
    sim.begin_promotion("n1", 300)
    sim.flow_until("n1", "n2", Seal)
    sim.deliver_next("n1", "n2", Seal)
    sim.drop()
    sim.tick("n1", ms=400)
    assert promise(sim, "n2") == 1
    sim.promote("n2")
    sim.run(200)
    assert sim.role("n2") == "primary"


def test_nodes_with_different_lists_do_not_bootstrap() -> None:
    sim = ScriptedSimulation(2)
    sim.node("n2").change_environment(nodes=("n1", "n2", "n3"))
    sim.begin_promotion("n1")
    sim.run(300)
    assert "n2 has another node list" in failure(sim, "n1")


def test_two_disks_of_one_node_do_not_bootstrap() -> None:
    sim, sealed = founding(3)
    sim.node("n1").take((sealed.sender._replace(store="n2.2"), sealed.message))
    sim.deliver_late(sealed)
    sim.run(1_500, "n1", "n3")
    assert sim.replica("n1").local.log.members is None
    assert says(failure(sim, "n1"), TIMED_OUT, "majority (vote)")


def test_a_store_that_has_a_log_by_now_does_not_bootstrap() -> None:
    sim, sealed = founding(2)
    assert isinstance(sealed.message, Sealed)
    sealed.message = sealed.message._replace(last=Position(Epoch(1, "n2.1"), 3))
    sim.deliver_late(sealed)
    assert sim.replica("n1").local.log.members is None
    assert sim.deliver_next("n1", "n2", Fetch) == Fetch(Epoch(1, "n1.1"), 0)
    sim.run(1_500, "n1")
    assert says(failure(sim, "n1"), TIMED_OUT, no_log("n2"))


def test_restarted_sole_member_waits_for_a_slow_peer_check() -> None:
    sim = paired()
    sim.power_off("n2", "n1")
    sim.restart("n1")
    sim.promote("n1", "n1", ms=DEADLINE_MS)
    sim.run(3 * ISOLATION_MS, "n1")
    assert (sim.role("n1"), failure(sim, "n1")) == ("candidate", "")
    sim.show_terminated("n1", "n2")
    sim.run(1_000, "n1")
    assert sim.role("n1") == "primary"


def test_a_cluster_of_one() -> None:
    sim = bootstrapped(1)
    sim.propose("n1", b"a")
    assert sim.write_status(b"a") == 0
    number = sim.read_key("n1")
    answer = sim.read_result(number)
    assert answer
    assert answer.value == [b"a", 2]


# --- Polling ---


def test_polling_promises_nothing() -> None:
    sim = bootstrapped(3)
    sim.begin_promotion("n3")
    asked = [in_flight for in_flight in sim.wire if isinstance(in_flight.message, Poll)]
    assert asked
    sim.flow_only_polls()
    assert promise(sim, "n2") == 1


def test_an_isolated_candidate_does_not_outbid_a_healthy_primary() -> None:
    sim = bootstrapped(3)
    sim.begin_promotion("n3", 1_000)
    sim.run(1_500, "n3")
    assert sim.role("n3") == "backup"
    assert says(failure(sim, "n3"), TIMED_OUT, no_poll_reply("n1, n2"))
    assert promise(sim, "n3") == 1
    sim.run(500)
    assert sim.role("n1") == "primary"


def test_answers_to_a_former_incarnation_do_not_count() -> None:
    sim = leaderless()
    sim.begin_promotion("n3")
    sim.deliver_next("n3", "n1", Poll)
    late = sim.intercept("n1", "n3", PollReply)
    sim.restart("n3")
    sim.drop()
    sim.begin_promotion("n3")
    sim.drop()
    sim.deliver_late(late)
    assert promise(sim, "n3") == 1


def test_answers_of_an_earlier_round_do_not_count() -> None:
    sim = bootstrapped(3)
    sim.tick("n3", ms=300)
    sim.deliver_next("n3", "n2", Poll)
    late = sim.intercept("n2", "n3", PollReply)
    sim.begin_promotion("n3")
    sim.drop()
    sim.deliver_late(late)
    assert promise(sim, "n3") == 1


def test_polls_are_repeated() -> None:
    sim = bootstrapped(3)
    sim.begin_promotion("n3")
    sim.drop()
    sim.tick("n3", ms=RESEND_MS)
    assert [w.target for w in sim.wire if isinstance(w.message, Poll)][:2] == ["n1", "n2"]


# --- Sealing ---


def sealed_by_n1(size: int = 3, ms: int = 5_000) -> ScriptedSimulation:
    """Return a cluster in which n3 is a candidate and has n1's seal."""
    sim = leaderless(size)
    sim.begin_promotion("n3", ms)
    sim.flow_until("n3", "n1", Seal)
    sim.deliver_next("n3", "n1", Seal)
    sim.deliver_next("n1", "n3", Sealed)
    return sim


def test_the_own_promise_is_durable_before_a_seal_leaves() -> None:
    sim = bootstrapped(3)
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n1", Seal)
    assert sim.node("n3").disk.promise == Epoch(2, "n3.1")


def test_new_epoch_exceeds_every_reported_promise() -> None:
    sim = bootstrapped(3)
    sim.promote("n2", "n1", "n2")
    sim.run(300, "n1", "n2")
    assert promise(sim, "n3") == 1
    sim.promote("n3")
    assert promise(sim, "n3") == 3
    assert sim.role("n3") == "primary"


def test_seals_are_repeated_to_the_silent_only() -> None:
    sim = sealed_by_n1(5)
    sim.drop()
    sim.tick("n3", ms=RESEND_MS)
    assert {w.target for w in sim.wire if isinstance(w.message, Seal)} == {"n2", "n4", "n5"}


def test_a_candidate_that_is_outbid_retries_higher() -> None:
    sim = bootstrapped(3)
    sim.node("n1").crash()
    sim.drop()
    sim.begin_promotion("n2")
    sim.begin_promotion("n3")
    sim.flow()
    sim.run(500)
    roles = sorted(sim.role(name) for name in ("n2", "n3"))
    assert roles == ["backup", "primary"]
    assert promise(sim, "n2") == promise(sim, "n3") == 3


def test_a_seal_of_an_older_epoch_does_not_count() -> None:
    sim = leaderless()
    sim.begin_promotion("n3", 200)
    sim.flow_until("n3", "n1", Seal)
    sim.deliver_next("n3", "n1", Seal)
    late = sim.intercept("n1", "n3", Sealed)
    sim.drop()
    sim.run(300, "n3")
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n1", Seal)
    sim.drop()
    sim.deliver_late(late)
    assert sim.role("n3") == "candidate"
    assert sim.replica("n3").primary is None


def test_a_failed_promotion_names_the_members_that_did_not_seal() -> None:
    sim = leaderless()
    sim.begin_promotion("n3", 500)
    sim.flow_until("n3", "n1", Seal)
    sim.run(600, "n3")
    assert says(failure(sim, "n3"), TIMED_OUT, no_seal("n1, n2"))
    assert sim.replica("n3").desired_score.score is None


# --- Adopting ---


def lagging_n3() -> ScriptedSimulation:
    """Return a cluster in which n1 has crashed, and n3 lacks entries that n1 and n2 committed."""
    sim = bootstrapped(3)
    for value in (b"a", b"b", b"c"):
        sim.propose("n1", value)
        sim.flow("n1", "n2")
    sim.node("n1").crash()
    sim.drop()
    return sim


def test_the_best_log_is_adopted_and_all_of_it() -> None:
    sim = lagging_n3()
    sim.promote("n3", "n2", "n3")
    assert sim.role("n3") == "primary"
    assert sim.values("n3") == ["list", "version", b"a", b"b", b"c", "barrier"]


def test_a_half_filled_log_is_saved_and_valid() -> None:
    sim = lagging_n3()
    with limited(small=True):
        sim.begin_promotion("n3")
        sim.flow_until("n3", "n2", Fetch, "n2", "n3")
        sim.deliver_next("n3", "n2", Fetch)
        sim.flow_until("n3", "n2", Fetch, "n2", "n3")
    assert sim.role("n3") == "candidate"
    assert sim.node("n3").disk.last.index == 3
    sim.restart("n3")
    sim.start("n1")
    sim.promote("n3")
    assert sim.values("n3") == ["list", "version", b"a", b"b", b"c", "barrier"]


def test_the_greatest_epoch_beats_the_longest_log() -> None:
    sim = bootstrapped(3)
    for value in (b"old", b"older", b"oldest"):
        sim.propose("n1", value)
    sim.node("n1").crash()
    sim.drop()
    sim.promote("n2", "n2", "n3")
    assert sim.role("n2") == "primary"
    sim.node("n3").crash()
    sim.start("n1")
    sim.demote("n2")
    sim.drop()
    sim.promote("n1", "n1", "n2")
    assert sim.values("n1") == ["list", "version", "barrier", "barrier"]
    assert sim.epochs("n1") == [1, 1, 2, 3]


def test_another_donor_is_asked_when_one_falls_silent() -> None:
    sim = bootstrapped(5)
    for value in (b"a", b"b"):
        sim.propose("n1", value)
        sim.flow("n1", "n2", "n4")
    sim.node("n1").crash()
    sim.drop()
    sim.begin_promotion("n3", 10_000)
    while not (asked := [in_flight for in_flight in sim.wire if isinstance(in_flight.message, Fetch)]):
        sim.deliver(sim.wire[0])
    sim.node(asked[0].target).crash()
    sim.drop(target=asked[0].target)
    sim.run(DONOR_TIMEOUT_MS + 500)
    assert sim.role("n3") == "primary"
    assert sim.values("n3")[:4] == ["list", "version", b"a", b"b"]


def fetching_n3() -> tuple[ScriptedSimulation, InFlight]:
    """Let n3 fetch n2's log. Return the simulation and the undelivered reply."""
    sim = lagging_n3()
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n2", Fetch, "n2", "n3")
    sim.deliver_next("n3", "n2", Fetch)
    return sim, sim.intercept("n2", "n3", FetchReply)


def test_a_donor_that_is_only_slow_gets_more_time() -> None:
    with limited(small=True):
        sim, piece = fetching_n3()
        for _ in range(8):
            sim.drop()
            sim.run(DONOR_TIMEOUT_MS + 100, "n3")
            sim.deliver_late(piece)
            sim.tick("n3", ms=300)
            if sim.role("n3") != "candidate" or not sim.is_in_flight("n3", "n2", Fetch):
                break
            sim.deliver_next("n3", "n2", Fetch)
            piece = sim.intercept("n2", "n3", FetchReply)
    assert sim.values("n3")[:5] == ["list", "version", b"a", b"b", b"c"]


def test_chunk_that_conflicts_with_matched_entries_is_not_adopted() -> None:
    with limited(small=True):  # so that each chunk has one entry
        sim, first = fetching_n3()
        sim.deliver_late(first)
        sim.deliver_next("n3", "n2", Fetch)
        piece = sim.intercept("n2", "n3", FetchReply)
        assert isinstance(piece.message, FetchReply)
        sim.node("n3").take((piece.sender, piece.message._replace(prev=Position(Epoch(1, "n2.1"), 3))))
        sim.run_iteration("n3")
        assert sim.values("n3") == ["list", "version", b"a"]
        assert sim.role("n3") == "candidate"
        sim.run(DONOR_TIMEOUT_MS, "n2", "n3")
    assert sim.values("n3") == ["list", "version", b"a", b"b", b"c", "barrier"]


def test_chunks_count_from_the_donor_that_was_asked_only() -> None:
    sim, piece = fetching_n3()
    other = sim.node("n1").disk.member
    assert isinstance(piece.message, FetchReply)
    epoch, at = piece.message.epoch, Position(Epoch(1, "n1.1"), 9)
    for forged in (piece.message, Chunk(epoch, at, 0, True, b"")):
        sim.node("n3").take((other, forged))
    sim.run_iteration("n3")
    assert sim.values("n3") == ["list", "version"]
    assert not [line for line in sim.log if "snapshot" in line]
    sim.deliver_late(piece)
    assert sim.values("n3") == ["list", "version", b"a", b"b", b"c", "barrier"]


def test_a_donor_that_compacted_gives_a_snapshot() -> None:
    with limited(small=True):
        sim = bootstrapped(3)
        for number in range(30):
            sim.propose("n1", b"%d" % number)
            sim.run(50, "n1", "n2")
        sim.node("n1").crash()
        sim.drop()
        assert sim.replica("n2").local.log.base.index > 1
        sim.begin_promotion("n3")
        sim.flow_until("n3", "n2", FetchChunk, "n2", "n3")
        sim.flow("n2", "n3")
        assert sim.role("n3") == "primary"
        assert sim.replica("n3").local.state.rows[b"k"].value == b"29"


def test_promoted_learner_fails_without_disturbing_the_primary() -> None:
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.run(500)
    sim.begin_promotion("n3")
    sim.run(200)
    assert NOT_LISTED in failure(sim, "n3")
    assert sim.role("n1") == "primary"
    assert promise(sim, "n1") == 1


def test_a_candidate_that_finds_itself_removed_fails() -> None:
    sim = bootstrapped(4)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1") is None
    sim.flow("n1", "n2", "n3")
    sim.demote("n1")
    sim.drop()
    sim.promote("n4")
    sim.run(500)
    assert NOT_LISTED in failure(sim, "n4")


def test_an_empty_store_beside_a_bootstrapped_cluster_does_not_disturb() -> None:
    sim = bootstrapped(3)
    sim.node("n3").wipe()
    sim.start("n3")
    sim.drop()
    sim.begin_promotion("n3")
    sim.flow_only_polls()
    assert "must catch up" in failure(sim, "n3")
    assert promise(sim, "n1") == 1


def test_the_barrier_is_the_first_entry_and_nothing_is_served_before_it_commits() -> None:
    sim = sealed_by_n1()
    assert sim.values("n3")[-1] == "barrier"
    assert sim.role("n3") == "candidate"
    sim.propose("n3", b"too early")
    assert sim.write_status(b"too early") == "not_primary"
    read = sim.read_result(sim.read_key("n3"))
    assert read
    assert read.status == "not_primary"
    sim.flow()
    assert sim.role("n3") == "primary"


def test_a_barrier_that_nobody_confirms_in_time_fails_the_promote() -> None:
    sim = sealed_by_n1(ms=1_000)
    sim.run(1_500, "n3")
    assert says(failure(sim, "n3"), TIMED_OUT, "first entry")
    assert sim.replica("n3").desired_score.score is None


@plain_cases(3)
@pytest.mark.parametrize("size", range(1, 8))
def test_every_size_elects_and_writes_and_elects_again(size: int) -> None:
    sim = bootstrapped(size)
    sim.propose("n1", b"a")
    sim.run(300)
    assert sim.write_status(b"a") == 0
    sim.demote("n1")
    sim.run(300)
    last = sim.names[-1]
    sim.promote(last)
    sim.propose(last, b"b")
    sim.run(300)
    assert sim.write_status(b"b") == 0
    assert len({node.running.local.state.hash for node in sim.nodes}) == 1


def test_membership_in_a_partly_adopted_log_decides_nothing() -> None:
    """The rest of the log may undo that membership change."""
    with limited(small=True):  # so that each chunk has one entry
        sim = bootstrapped(4)
        sim.node("n4").crash()
        for stores in (("n1.1", "n2.1", "n3.1"), ("n1.1", "n2.1", "n3.1", "n4.1")):
            assert sim.change("n1", *stores) is None
            sim.run(200, "n1", "n2", "n3")
        sim.node("n1").crash()
        sim.drop()
        sim.start("n4")
        sim.promote("n4", "n2", "n3", "n4")
        assert sim.role("n4") == "primary"
        assert sim.values("n4") == ["list", "version", "list", "list", "barrier"]


# --- One candidate, driven by hand ---

FIVE = [Member(f"n{number}", store) for number, store in enumerate("abcde", 1)]
A, B, C, D, E = FIVE
E1, E2, E3, E4 = (Epoch(number, "e") for number in (1, 2, 3, 4))
OWN = Epoch(5, "a")
DEADLINE_MS = 10_000
ISOLATION_MS = 1_500
START_MS = 1_000


def barrier(index: int, epoch: Epoch) -> Entry:
    return Entry(index, epoch, Kind.BARRIER, b"")


class Driven:
    """A candidate on store a of five that has just polled its peers.

    Only entry 1 is committed, and epoch 4 is promised to e.
    """

    def __init__(self, *entries: Entry) -> None:
        self.local = blank_state(A, len(FIVE), isolation_ms=ISOLATION_MS)
        founding = Entry(1, E1, Kind.MEMBERS, pack_members(MemberList(1, "c", tuple(FIVE))))
        self.local.append([founding, *entries])
        self.local.advance(1)
        self.local.promise_epoch(E4)
        replica = Replica(self.local, START_MS)
        self.candidate = Candidate(
            self.local, replica.peers, replica.survivor, replica.peer_checks, 1, START_MS, DEADLINE_MS
        )
        self.candidate.begin(START_MS)
        self.sent()

    def answer(self, *members: Member, now_ms: int = START_MS) -> None:
        for member in members:
            said = poll_reply(
                incarnation="1-incarnation", promise=E4, last=Position(E1, 1), commit=1, membership_number=1
            )
            self.candidate.on_poll_reply(member, said, now_ms)

    def sealing(self) -> Driven:
        """Advance to the sealing step: two peers have replied, and the candidate's own promise is durable."""
        self.answer(B, C)
        assert self.candidate.epoch == OWN
        self.candidate.on_saved(START_MS)
        self.sent()
        return self

    def sealed(self, member: Member, last: Position, now_ms: int = START_MS) -> None:
        self.candidate.on_sealed(member, Sealed(OWN, last, 1, ()), now_ms)

    def logged(self, phrase: str) -> int:
        """Return how many log lines since the last call have this phrase."""
        return sum(phrase in text for _, text in self.local.take_ready(START_MS).log_lines)

    def piece(self, donor: Member, prev: Position, *entries: Entry, now_ms: int = START_MS) -> None:
        self.candidate.on_fetch_reply(donor, FetchReply(OWN, prev, entries, 1), now_ms)

    def sent(self) -> list[tuple[str, Message]]:
        return self.local.take_ready(0).send

    def fetched(self) -> list[tuple[str, int]]:
        """Return (node, index) for each Fetch sent since the outbox was last drained."""
        return [(node, message.after) for node, message in self.sent() if isinstance(message, Fetch)]


def test_nothing_counts_towards_a_promise_that_is_not_durable_here() -> None:
    """Even if all peers have sealed, this candidate would not know of the epoch after a crash."""
    own = Driven()
    own.answer(B, C)
    for member in (B, C, D, E):
        own.sealed(member, Position(E1, 1))
    assert not own.candidate.won
    own.candidate.on_saved(START_MS)
    assert own.candidate.won


def test_a_refusal_is_outbid_even_if_others_have_not_heard_of_it() -> None:
    own = Driven().sealing()
    for _ in range(2):  # the second refusal comes when it is asking again
        own.candidate.on_refused(Refused(Epoch(8, "e"), False), START_MS)
    assert own.candidate.epoch is None
    own.answer(B, C)  # they have not heard of number 8
    assert own.candidate.epoch == Epoch(9, "a")


def test_refusal_with_an_older_promise_is_ignored() -> None:
    own = Driven().sealing()
    own.candidate.on_refused(Refused(E4, False), START_MS)
    assert own.candidate.epoch == OWN


def test_of_two_that_refuse_each_other_the_greater_store_asks_again_at_once() -> None:
    for candidate, asks in (("Z", True), ("e", False)):
        own = Driven().sealing()
        own.candidate.on_refused(Refused(Epoch(5, candidate), False), START_MS + 50)
        assert any(isinstance(message, Poll) for _, message in own.sent()) == asks
        own.candidate.tick(START_MS + 50 + RESEND_MS)
        assert any(isinstance(message, Poll) for _, message in own.sent())


def gives_up(own: Driven, at_ms: int, *phrases: str) -> None:
    """Assert that the candidate fails at `at_ms` with these phrases, and not earlier."""
    own.candidate.tick(at_ms - 1)
    assert own.candidate.failure is None
    own.candidate.tick(at_ms)
    assert says(own.candidate.failure, *phrases)


def test_seals_are_repeated_until_the_deadline() -> None:
    own = Driven().sealing()
    for member in (B, C):
        own.sealed(member, Position(E2, 3))
    own.fetched()
    for now_ms, seals in ((START_MS + RESEND_MS - 1, False), (START_MS + RESEND_MS, True), (DEADLINE_MS - 1, True)):
        own.candidate.tick(now_ms)
        assert any(isinstance(message, Seal) for _, message in own.sent()) == seals
        assert own.candidate.failure is None
    own.candidate.tick(DEADLINE_MS)
    assert says(own.candidate.failure, TIMED_OUT, no_log("n3"))


def test_a_candidate_that_loses_its_majority_while_sealing_fails_soon() -> None:
    """Pacemaker restarts dead daemons only after this promotion has finished."""
    own = Driven().sealing()
    own.sealed(B, Position(E2, 3))
    gives_up(own, START_MS + ISOLATION_MS, ISOLATED, no_seal("n3, n4, n5"))


def test_late_membership_gets_the_full_timeout_to_reach_its_majority() -> None:
    own = Driven().sealing()
    for member in (B, C):
        own.sealed(member, Position(E2, 3))
    late_ms = START_MS + 2 * ISOLATION_MS
    own.candidate.tick(late_ms)
    assert own.candidate.failure is None
    own.candidate._votes.pop(C.store)  # as if the new list needed more seals
    gives_up(own, late_ms + ISOLATION_MS, ISOLATED, no_seal("n3, n4, n5"))


def test_a_candidate_that_reaches_no_majority_fails_soon() -> None:
    """The cluster manager can act only after this promote has ended."""
    own = Driven()
    own.answer(B)
    gives_up(own, START_MS + ISOLATION_MS, ISOLATED, no_poll_reply("n3, n4, n5"))


def test_refusal_restarts_the_isolation_timeout() -> None:
    own = Driven().sealing()
    for member in (B, C):
        own.sealed(member, Position(E2, 3))  # for the former epoch: they no longer count
    own.candidate.on_refused(Refused(Epoch(5, "Z"), False), START_MS + 900)
    gives_up(own, START_MS + 900 + ISOLATION_MS, ISOLATED, no_poll_reply("n2, n3, n4, n5"))


def test_only_a_reply_with_new_entries_counts_as_progress() -> None:
    """Otherwise a donor that sends nothing could prolong a takeover's election without end."""
    own = Driven().sealing()
    for member in (B, C):
        own.sealed(member, Position(E2, 3))
    ((node, _),) = own.fetched()
    donor = next(member for member in (B, C) if member.node == node)
    own.piece(donor, Position(E1, 1), now_ms=START_MS + 10)
    assert own.candidate.progress_ms == START_MS
    own.piece(donor, Position(E1, 1), Entry(2, E2, Kind.BARRIER, b""), now_ms=START_MS + 20)
    assert own.candidate.progress_ms == START_MS + 20


def test_of_two_better_logs_the_best_is_fetched() -> None:
    own = Driven()
    own.answer(B, C)
    own.sealed(B, Position(E3, 5))
    own.sealed(C, Position(E4, 3))
    own.candidate.on_saved(START_MS)
    assert own.fetched() == [("n3", 1)]


def test_a_donor_is_kept_until_its_log_is_here_and_then_the_next_better_one_follows() -> None:
    own = Driven().sealing()
    own.sealed(B, Position(E2, 3))
    assert own.fetched() == [("n2", 1)]
    own.sealed(C, Position(E4, 2), now_ms=START_MS + FETCH_RETRY_MS)
    assert own.fetched() == [("n2", 1)], "what was matched with it is not begun anew with another"
    own.piece(B, Position(E1, 1), barrier(2, E2))
    assert own.fetched() == [("n2", 2)]
    own.piece(B, Position(E2, 2), barrier(3, E2))
    assert own.fetched() == [("n3", 1)]
    own.piece(C, Position(E1, 1), barrier(2, E4))
    assert own.candidate.won
    assert own.local.log.last == Position(E4, 2)


def test_a_chunk_that_comes_twice_asks_for_nothing_twice() -> None:
    own = Driven().sealing()
    own.sealed(B, Position(E2, 4))
    own.piece(B, Position(E1, 1), barrier(2, E2))
    assert own.fetched() == [("n2", 1), ("n2", 2)]
    own.piece(B, Position(E1, 1), barrier(2, E2))
    assert own.fetched() == []


def test_donor_is_replaced_only_after_its_timeout() -> None:
    own = Driven().sealing()
    own.sealed(B, Position(E2, 3))
    own.sealed(C, Position(E2, 2))
    own.candidate.tick(START_MS + DONOR_TIMEOUT_MS - 1)
    assert own.fetched() == [("n2", 1), ("n2", 1)]
    own.sealed(C, Position(E2, 2), now_ms=START_MS + DONOR_TIMEOUT_MS)
    assert own.fetched() == [("n3", 1)]
    own.piece(C, Position(E1, 1), barrier(2, E2), now_ms=START_MS + DONOR_TIMEOUT_MS)
    assert own.fetched() == [("n2", 1)], "it is the only better one: it is asked once more"


def test_a_chunk_that_nobody_asked_for_is_ignored() -> None:
    own = Driven().sealing()
    own.piece(B, Position(E1, 1), barrier(2, E2))
    own.candidate.on_chunk(B, Chunk(OWN, Position(E2, 9), 0, False, b""), START_MS)
    assert own.local.log.last == Position(E1, 1)
    assert own.sent() == []


def test_a_candidate_does_not_take_itself_for_a_donor() -> None:
    """A log that was fetched in part may be worse than the one that it replaced."""
    own = Driven(barrier(2, E3)).sealing()
    own.sealed(B, Position(E4, 3))
    own.sealed(C, Position(E1, 1))
    own.piece(B, Position(E1, 1), barrier(2, E2))
    assert own.local.log.last == Position(E2, 2)
    for late_ms in range(START_MS, START_MS + 3 * DONOR_TIMEOUT_MS, RESEND_MS):
        own.candidate.tick(late_ms)
    assert {node for node, _ in own.fetched()} == {"n2"}


def test_a_candidate_that_won_or_failed_fetches_nothing_more() -> None:
    later_ms = START_MS + FETCH_RETRY_MS
    own = Driven().sealing()
    own.sealed(B, Position(E4, 9))
    assert own.fetched() == [("n2", 1)]
    own.sealed(C, Position(E1, 1))
    own.sealed(D, Position(E1, 1), now_ms=later_ms)
    assert own.candidate.won and own.fetched() == []

    own = Driven().sealing()
    own.sealed(B, Position(E4, 9))
    own.sealed(C, Position(E2, 2))
    without = Entry(2, E2, Kind.MEMBERS, pack_members(MemberList(2, "c", (B, C, D))))
    own.piece(B, Position(E1, 1), without)
    own.fetched()
    own.sealed(D, Position(E1, 1), now_ms=later_ms)
    assert says(own.candidate.failure, NOT_LISTED)
    assert own.fetched() == []


def test_a_peers_answer_is_logged_and_so_is_its_first_vote() -> None:
    own = Driven()
    own.answer(B)
    assert own.logged("n2 answered") == 1
    own.sealing()
    for lines in (1, 0):
        own.sealed(B, Position(E1, 1))
        assert own.logged("n2 promised") == lines


def test_an_unchanged_wait_is_logged_once() -> None:
    own = Driven()
    for rounds, lines in ((1, 1), (2, 0)):
        own.candidate.tick(START_MS + rounds * RESEND_MS)
        assert own.logged("waiting: ") == lines


def test_a_timeout_advises_on_the_donor_only_during_a_fetch() -> None:
    polling, fetching = Driven(), Driven().sealing()
    for member in (B, C):
        fetching.sealed(member, Position(E4, 9))
    for own in (polling, fetching):
        own.candidate.tick(START_MS + DEADLINE_MS)
        assert own.candidate.failure and (advice.DONOR_SILENT in own.candidate.failure) == (own is fetching)
