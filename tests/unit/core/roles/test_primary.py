"""Tests for the primary role: appending, publishing, counting acknowledgements and replying."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.node import NO_SPACE
from support.blank import blank_state
from support.commands import command, put

from food.core.catch_up import in_sync
from food.core.raft import iteration_budget
from food.core.raft.log import pack_members
from food.core.raft.messages import Ack, Append, Entry, Epoch, Heartbeat, Kind, Member, MemberList, Position
from food.core.raft.ready import Ready
from food.core.roles import primary as primary_module
from food.core.roles.primary import HEARTBEAT_MS, READ_MS_MAX, Primary

MEMBERS = tuple(Member(f"n{number}", store) for number, store in enumerate("abcde", 1))
ONE, TWO = Epoch(1, "b"), Epoch(2, "a")


def list_of(stores: str, number: int = 1) -> MemberList:
    return MemberList(number, "c", tuple(member for member in MEMBERS if member.store in stores))


class Led:
    """A primary on store a in epoch 2, which inherited an uncommitted entry from epoch 1."""

    def __init__(self, stores: str = "abc") -> None:
        self.local = blank_state(MEMBERS[0], 3)
        founding = Entry(1, ONE, Kind.MEMBERS, pack_members(list_of(stores)))
        self.local.append([founding, Entry(2, ONE, Kind.COMMAND, put(b"old"))])
        self.local.advance(1)
        self.local.promise_epoch(TWO)
        self.local.take_ready(0)
        self.primary = Primary(self.local, TWO, 0)
        self.primary.begin(None)
        self.answers: list[tuple[Any, Any]] = []

    def ready(self, now_ms: int = 0) -> Ready:
        """Publish and return the next Ready, as `finish_iteration` does, without confirming the save."""
        self.primary.publish(now_ms)
        ready = self.local.take_ready(now_ms)
        self.answers += [(request, result.status) for request, result in ready.replies]
        return ready

    def turn(self, now_ms: int = 0) -> list[Ready]:
        """Run the equivalent of `finish_iteration`, and return each Ready."""
        found = [self.ready(now_ms)]
        while found[-1].save:
            self.primary.on_saved(now_ms)
            found.append(self.ready(now_ms))
        return found

    def ack(self, store: str, matched: int, round_: int = 0, now_ms: int = 0) -> None:
        sender = next((member for member in MEMBERS if member.store == store), Member("n9", store))
        self.primary.on_ack(sender, Ack(TWO, matched, round_), now_ms)

    def serve(self) -> Led:
        self.turn()
        self.ack("b", 3)
        self.turn()
        assert self.primary.serving
        return self


@pytest.fixture
def led() -> Led:
    return Led().serve()


# --- The barrier ---


def test_the_first_entry_is_the_barrier() -> None:
    led = Led()
    published = led.ready().publish[0]
    assert published == Append(TWO, Position(ONE, 2), (Entry(3, TWO, Kind.BARRIER, b""),), 1)
    assert not led.primary.serving


def test_entries_of_older_epochs_are_never_counted() -> None:
    led = Led()
    led.turn()
    for store in "bc":
        led.ack(store, 2)
    assert led.local.commit == 1
    led.ack("b", 3)
    assert led.local.commit == 3
    assert led.local.state.rows[b"old"].value == b"v"


def test_nothing_is_served_before_the_barrier_commits() -> None:
    led = Led()
    led.turn()
    led.primary.propose("w", put())
    led.primary.read("r", "get", [b"k"], 0)
    led.ready()
    assert led.answers == [("w", "not_primary"), ("r", "not_primary")]


def test_without_space_only_commands_that_need_none_are_accepted(led: Led) -> None:
    led.local.environment = led.local.environment._replace(no_space=NO_SPACE)
    for op in (["put", b"k", b"v"], ["cas", b"k", 0, b"v"], ["open"], ["del", b"k"], ["close", 3]):
        led.primary.propose(op[0], command(*op))
    led.turn()
    assert led.answers == [("put", "no_space"), ("cas", "no_space")]
    led.ack("b", 6)
    led.turn()
    assert led.answers[2:] == [("open", 0), ("del", 0), ("close", 0)]


# --- Counting ---


def test_primary_counts_itself_only_after_its_save() -> None:
    led = Led()
    assert led.ready().save
    led.ack("b", 3)
    assert led.local.commit == 1
    led.primary.on_saved(0)
    assert led.local.commit == 3


def test_a_majority_of_backups_commits_only_what_the_primary_has_saved() -> None:
    led = Led()
    led.ready()
    led.ack("b", 3)
    led.ack("c", 3)
    assert led.local.commit < 3
    led.primary.on_saved(0)
    assert led.local.commit == 3


@pytest.mark.parametrize(("stores", "needed"), [("ab", 1), ("abc", 1), ("abcd", 2), ("abcde", 2)])
def test_commit_needs_a_majority(stores: str, needed: int) -> None:
    led = Led(stores)
    led.turn()
    for count, store in enumerate(stores[1:], 1):
        led.ack(store, 3)
        assert (led.local.commit == 3) == (count >= needed)


def test_learners_do_not_count(led: Led) -> None:
    led.primary.propose("w", put())
    led.turn()
    led.ack("d", 4)
    led.ack("e", 4)
    assert led.local.commit == 3


def test_an_ack_of_what_was_never_appended_is_ignored(led: Led) -> None:
    led.ack("b", 99)
    led.ack("b", 99)
    assert led.local.commit == 3
    assert ["invalid acknowledgment" in text for _, text in led.ready().log_lines] == [True], "it is logged once"


def test_a_late_ack_does_not_lower_what_is_matched(led: Led) -> None:
    led.primary.propose("w", put())
    led.turn()
    led.ack("b", 4)
    led.ack("b", 3)
    assert led.primary._matched["b"] == 4


# --- Writes ---


def test_a_write_is_answered_once_committed_and_applied(led: Led) -> None:
    led.primary.propose("w", put())
    led.turn()
    assert led.answers == []
    led.ack("c", 4)
    led.turn()
    assert led.answers == [("w", 0)]
    assert led.local.state.rows[b"k"].value == b"v"


def test_writes_of_one_iteration_go_out_together(led: Led) -> None:
    for number in range(3):
        led.primary.propose(number, put())
    ready = led.ready()
    assert [len(m.entries) for m in ready.publish if isinstance(m, Append)] == [3]
    assert ready.save
    assert len(ready.save.entries) == 3


def test_appends_are_bounded(led: Led, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary_module, "APPEND_BYTES_MAX", 100)
    for number in range(3):
        led.primary.propose(number, put(value=b"x" * 80))
    appends = [m for m in led.ready().publish if isinstance(m, Append)]
    assert [len(append.entries) for append in appends] == [1, 1, 1]
    assert [append.prev.index for append in appends] == [3, 4, 5]


def test_invalid_command_never_enters_the_log(led: Led) -> None:
    led.primary.propose("w", b"\xc1")
    led.ready()
    assert led.answers == [("w", "bad_request")]
    assert led.local.log.last.index == 3


def test_waiting_writes_are_bounded(led: Led, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary_module, "PENDING_MAX", 2)
    for number in range(3):
        led.primary.propose(number, put())
    led.ready()
    assert led.answers == [(2, "busy")]


def test_the_memory_for_waiting_writes_is_bounded(led: Led) -> None:
    """Without a majority, a few thousand large values would take all memory."""
    led.local.budget = led.local.budget._replace(log=2_500)
    for number in range(3):
        led.primary.propose(number, put(value=b"v" * 1_000))
    led.ready()
    assert led.answers == [(2, "busy")]


def test_waiting_reads_are_bounded_over_all_rounds(led: Led, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary_module, "PENDING_MAX", 2)
    for number in range(3):
        led.primary.read(number, "get", [b"k"], 0)
        led.ready()
    assert led.answers == [(2, "busy")]
    led.ack("b", 3, round_=2)
    led.primary.read(3, "get", [b"k"], 0)
    led.ready()
    assert led.answers == [(2, "busy"), (0, 0), (1, 0)]


def test_a_draining_primary_takes_no_writes_and_still_commits(led: Led) -> None:
    led.primary.propose("w", put())
    led.turn()
    led.primary.draining = True
    led.primary.propose("late", put())
    led.ack("b", 4)
    led.turn()
    assert led.answers == [("late", "not_primary"), ("w", 0)]


def test_lease_expiry_does_not_revoke_a_new_lease_with_the_same_id(led: Led) -> None:
    led.local.state.log_version = 2
    led.primary.propose("first", command("grant", 7, 1_000))
    led.turn()
    led.ack("b", 4)
    led.primary.revoke_due_leases(0)
    led.primary.propose("revoke", command("revoke", 7))
    led.primary.propose("second", command("grant", 7, 1_000))
    led.primary.revoke_due_leases(1_000)  # the old lease's time is over, and neither command is committed
    led.turn()
    for store in "bc":
        led.ack(store, led.local.log.last.index)
    assert [*led.local.state.leases] == [7]
    led.primary.revoke_due_leases(1_100)
    led.primary.revoke_due_leases(2_100)
    assert led.local.log.last.index == 7, "the second one ends as well"


def test_when_the_leadership_ends_the_outcome_of_writes_in_flight_is_unknown(led: Led) -> None:
    led.primary.propose("w", put())
    led.turn()
    led.primary.read("r", "get", [b"k"], 0)
    led.ready()
    led.primary.read("q", "get", [b"k"], 0)
    led.primary.step_down()
    led.ready()
    assert led.answers == [("w", "unknown"), ("r", "not_primary"), ("q", "not_primary")]


# --- Reads ---


def test_a_read_waits_for_a_round_that_began_after_it(led: Led) -> None:
    led.primary.read("r", "get", [b"k"], 0)
    beat = led.ready().publish[-1]
    assert isinstance(beat, Heartbeat)
    assert beat.round == 1
    assert led.answers == []
    led.ack("b", 3, round_=1)
    led.ready()
    assert led.answers == [("r", 0)]


def test_a_read_does_not_join_a_round_in_flight(led: Led) -> None:
    led.primary.read("first", "get", [b"k"], 0)
    led.ready()
    led.primary.read("second", "get", [b"k"], 0)
    led.ack("b", 3, round_=1)
    beat = led.ready().publish[-1]
    assert led.answers == [("first", 0)]
    assert isinstance(beat, Heartbeat)
    assert beat.round == 2
    led.ack("b", 3, round_=2)
    led.ready()
    assert led.answers == [("first", 0), ("second", 0)]


def test_reads_of_one_iteration_share_a_round(led: Led) -> None:
    for number in range(3):
        led.primary.read(number, "get", [b"k"], 0)
    led.ready()
    led.ack("c", 3, round_=1)
    led.ready()
    assert led.answers == [(0, 0), (1, 0), (2, 0)]


def test_a_majority_must_echo_the_round() -> None:
    led = Led("abcde")
    led.turn()
    led.ack("b", 3)
    led.ack("c", 3)
    led.primary.read("r", "get", [b"k"], 0)
    led.ready()
    led.ack("b", 3, round_=1)
    led.ack("x", 3, round_=1)
    led.ready()
    assert led.answers == []
    led.ack("c", 3, round_=1)
    led.ready()
    assert led.answers == [("r", 0)]


def test_a_read_is_not_served_once_a_newer_epoch_is_promised(led: Led) -> None:
    led.primary.read("r", "get", [b"k"], 0)
    led.ready()
    led.local.promise_epoch(Epoch(3, "b"))
    led.ack("b", 3, round_=1)
    led.ready()
    assert led.answers == []


def test_unconfirmed_read_fails_with_no_quorum(led: Led) -> None:
    led.primary.read("r", "get", [b"k"], 0)
    led.ready(0)
    led.ready(READ_MS_MAX)
    assert led.answers == []
    led.ready(READ_MS_MAX + 1)
    assert led.answers == [("r", "no_quorum")]


def test_long_lists_take_several_iterations(led: Led, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a failover many clients may list all keys at once."""
    monkeypatch.setattr(iteration_budget, "READ_WORK_MAX", 1)
    for key in (b"a", b"b"):
        led.local.state.put(key, b"v")
    for number in range(5):
        led.primary.read(number, "rows", [b"", None, 10, False, 0], 0)
    led.turn()
    led.ack("b", 3, round_=1)
    found = []
    while len(led.answers) < 5:
        found.append(len(led.answers))
        led.turn()
    assert found == [0, 1, 2, 3, 4] and led.primary._waiting_read_count == 0


def test_the_only_member_serves_reads_at_once() -> None:
    led = Led("a")
    led.turn()
    led.primary.read("r", "get", [b"k"], 0)
    led.ready()
    assert led.answers == [("r", 0)]


# --- Heartbeats ---


def test_heartbeats_carry_the_tail_and_the_commit_index(led: Led) -> None:
    assert not led.ready(1).publish
    beats = [m for m in led.ready(HEARTBEAT_MS + 1).publish if isinstance(m, Heartbeat)]
    assert beats == [Heartbeat(TWO, Position(TWO, 3), 3, 0)]


def test_in_sync_are_those_heard_recently_that_lack_only_the_newest_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(in_sync, "IN_SYNC_ENTRIES", 1)
    led = Led()
    led.local.advance(3)
    assert led.primary.in_sync(1_000) == ["a"], "nobody else was heard"
    led.ack("b", 1, now_ms=1_001)
    led.ack("c", 2, now_ms=1_001)
    assert led.local.log.last.index == 3
    assert led.primary.in_sync(1_000) == ["a", "c"]
    assert led.primary.in_sync(1_001) == ["a"], "it fell silent"
    led.ack("b", 3, now_ms=1_002)
    assert led.primary.in_sync(1_001) == ["a", "b"]


def test_a_backup_that_lacks_compacted_entries_is_not_in_sync_however_few_they_are(led: Led) -> None:
    led.ack("b", 3, now_ms=1)
    led.ack("c", 2, now_ms=1)
    led.local.log.compact(2)
    assert led.primary.in_sync(0) == ["a", "b", "c"] and not led.primary.is_far_behind("c")
    led.local.log.compact(3)
    assert led.primary.in_sync(0) == ["a", "b"] and led.primary.is_far_behind("c")


def test_a_backup_that_has_acknowledged_nothing_is_far_behind(led: Led) -> None:
    assert led.primary.is_far_behind("c") and not led.primary.is_far_behind("b")


def test_when_a_majority_was_last_heard() -> None:
    led = Led("abcde")
    led.ack("b", 0, now_ms=100)
    assert led.primary.quorum_contact_ms(500) == 0
    led.ack("c", 0, now_ms=300)
    assert led.primary.quorum_contact_ms(500) == 100
    led.ack("d", 0, now_ms=400)
    assert led.primary.quorum_contact_ms(500) == 300


# --- Member list ---


def test_membership_applies_once_appended_and_is_saved_before_it_is_published(led: Led) -> None:
    assert led.primary.change_members(list_of("abcd", 2)) is None
    led.primary.propose("w", put())
    assert led.local.voters == ("a", "b", "c", "d")
    ready = led.ready(1)
    assert not [m for m in ready.publish if isinstance(m, Append)]
    assert [len(m.entries) for m in ready.publish_saved if isinstance(m, Append)] == [2]
    assert ready.save


def test_a_membership_differs_by_one_store(led: Led) -> None:
    for wrong in (
        list_of("abcde", 2),
        list_of("abc", 2),
        list_of("abd", 2),
        list_of("abcd", 3),
        list_of("abcd", 1),
        MemberList(2, "other", list_of("abcd").members),
        MemberList(2, "c", (*list_of("abc").members, Member("n9", "a"))),
        MemberList(2, "c", (*list_of("abc").members, MEMBERS[1])),
    ):
        assert led.primary.change_members(wrong)
    assert led.local.log.last.index == 3


def test_a_membership_waits_for_the_former_one(led: Led) -> None:
    assert led.primary.change_members(list_of("abcd", 2)) is None
    refused = led.primary.change_members(list_of("abcde", 3))
    assert refused
    assert "not committed" in refused
    led.turn()
    led.ack("b", 4)
    assert led.primary.change_members(list_of("abcde", 3))
    led.ack("d", 4)
    assert led.primary.change_members(list_of("abcde", 3)) is None


def test_a_membership_waits_for_the_barrier() -> None:
    led = Led()
    led.turn()
    refused = led.primary.change_members(list_of("ab", 2))
    assert refused
    assert "first entry" in refused


def test_the_primary_does_not_remove_itself(led: Led) -> None:
    refused = led.primary.change_members(list_of("bc", 2))
    assert refused
    assert "itself" in refused


def test_change_from_two_members_needs_both(led: Led) -> None:
    assert led.primary.change_members(list_of("ab", 2)) is None
    led.turn()
    led.ack("b", 4)
    assert led.local.commit == 4
    assert led.primary.change_members(list_of("a", 3)) is None
    led.turn()
    assert led.local.commit == 4, "until then b may go on alone after the end of a"
    led.ack("b", 5)
    assert led.local.commit == 5


def test_only_its_own_epoch_is_led() -> None:
    led = Led()
    with pytest.raises(AssertionError):
        Primary(led.local, Epoch(3, "a"), 0)
    led.local.promise_epoch(Epoch(3, "b"))
    with pytest.raises(AssertionError):
        Primary(led.local, Epoch(3, "b"), 0)
