"""Tests for the end of a loop iteration (publish, save, send), and for crashes between these steps."""

from __future__ import annotations

from dataclasses import fields
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest
from simulator.disk import Disk
from unit.core.clusters import bootstrapped
from unit.core.messages import poll_reply

from food.core import iteration as driver
from food.core.environment import Environment
from food.core.iteration import finish_iteration
from food.core.raft.log import pack_members
from food.core.raft.messages import (
    Ack,
    Append,
    Entry,
    Epoch,
    FetchChunk,
    Heartbeat,
    Kind,
    Member,
    MemberList,
    Message,
    Poll,
    Seal,
)
from food.core.raft.peers import Peer
from food.core.raft.ready import Ready, Save
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.state.machine import Result

ME, OTHER, THIRD = Member("n1", "a"), Member("n2", "b"), Member("n3", "c")


class Recorder:
    """A shell that records its calls in order."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.done: list[str] = []
        self.sent: list[Message] = []
        self.saves: list[Save] = []

    def publish(self, message: Message) -> None:
        self.done.append(f"publish {type(message).__name__}")

    def save(self, save: Save) -> None:
        self.done.append("save")
        self.saves.append(save)
        self.disk.save(save)

    def send(self, node: str, message: Message) -> None:
        self.done.append(f"send {type(message).__name__}")
        self.sent.append(message)

    def reply(self, request: object, result: Result) -> None:
        self.done.append(f"answer {request} {result.status}")

    def log_line(self, severity: str, text: str) -> None:
        self.done.append("event")

    def take(self) -> list[str]:
        found, self.done = [step for step in self.done if step not in ("event", "send Poll")], []
        return found


def alone() -> tuple[Replica, Recorder]:
    """Return the primary of a single-member cluster, and its recording shell."""
    disk = Disk(ME)
    replica = Replica(ReplicaState(disk.recover(), "incarnation", Environment(("n1",), 1_000)), 0)
    shell = Recorder(disk)
    replica.leadership.promote(0, 5_000)
    finish_iteration(replica, shell, 0)
    return replica, shell


def test_single_node_bootstrap_takes_one_iteration() -> None:
    """It needs three rounds (promise, barrier, commit), because each counts only after its save."""
    replica, shell = alone()
    assert replica.role == "primary"
    assert shell.take()[:2] == ["save", "publish Heartbeat"]
    assert [bool(save.promise) for save in shell.saves][:2] == [True, False]
    assert [entry.kind for entry in shell.saves[1].entries] == [Kind.MEMBERS, Kind.VERSION]


def test_a_change_of_state_is_reported_whatever_its_severity_and_a_log_line_is_not() -> None:
    replica, shell = alone()
    replica.local.outbox.log("error", "only a line")
    assert not finish_iteration(replica, shell, 10)
    replica.local.outbox.log_change("debug", "a change")
    assert finish_iteration(replica, shell, 10)


def test_a_change_of_role_is_reported_as_a_change_of_state() -> None:
    replica, shell = alone()
    replica.leadership.demote(10, 0)
    replica.tick(10)
    assert finish_iteration(replica, shell, 10)


def test_entries_are_published_before_the_save_and_answers_leave_after_it() -> None:
    replica, shell = alone()
    shell.take()
    replica.propose("w", msgpack.packb([0, 0, 0, "put", b"k", b"v"]))
    finish_iteration(replica, shell, 10)
    assert shell.take() == ["publish Append", "save", "answer w 0"]


def test_a_read_does_not_wait_for_the_save_of_a_new_write() -> None:
    replica, shell = alone()
    shell.take()
    replica.propose("w", msgpack.packb([0, 0, 0, "put", b"k", b"v"]))
    replica.read_stale("r", "get", [b"k"])
    finish_iteration(replica, shell, 10)
    assert shell.take() == ["publish Append", "answer r 0", "save", "answer w 0"]


def entry_at(index: int, kind: Kind = Kind.COMMAND) -> Entry:
    return Entry(index, Epoch(1, "a"), kind, b"")


# Each field of a save, with a value, and whether replies must wait for it. The commit index is 5.
SAVED_FIELDS = [
    ("entries", [entry_at(6), entry_at(7)], False),
    ("entries", [entry_at(5), entry_at(6)], True),
    *(("entries", [entry_at(6), entry_at(7, kind)], True) for kind in Kind if kind is not Kind.COMMAND),
    ("truncate_from", 6, True),
    *((name, Mock(), True) for name in ("promise", "metadata_rows", "members_committed", "snapshot")),
    *((name, Mock(), False) for name in ("staged", "history", "changes", "compact", "promotions", "commit_epoch")),
    ("epoch_starts", Mock(), False),
]


def replies_around_saves(*readies: Ready) -> list[str]:
    """Return the order in which an iteration with these `readies` saves and replies."""
    replica, shell = Mock(), Recorder(Mock())
    replica.local.needs_state_load = False
    replica.ready.side_effect = [*readies, Ready()]
    finish_iteration(replica, shell, 0)
    return shell.take()


def ready_with(request: str, save: Save) -> Ready:
    ready = Ready()
    ready.replies.append((request, Result(0, None)))
    ready.save = save
    return ready


@pytest.mark.parametrize(("name", "value", "waits"), SAVED_FIELDS)
def test_a_reply_waits_for_a_save_only_if_it_may_depend_on_it(name: str, value: Any, waits: bool) -> None:
    steps = replies_around_saves(ready_with("r", Save(commit=5, **{name: value})))
    assert steps == (["save", "answer r 0"] if waits else ["answer r 0", "save"])


def test_it_is_decided_for_every_field_of_a_save_whether_replies_wait() -> None:
    assert {name for name, _, _ in SAVED_FIELDS} | {"commit"} == {field.name for field in fields(Save)}


def test_a_reply_never_overtakes_one_that_waits_for_a_save() -> None:
    first = ready_with("first", Save(promise=Epoch(1, "a")))
    second = ready_with("second", Save(entries=[entry_at(6)]))
    assert replies_around_saves(first, second) == ["save", "save", "answer first 0", "answer second 0"]


def test_writes_of_one_iteration_share_one_save() -> None:
    replica, shell = alone()
    shell.take()
    for number in range(20):
        replica.propose(number, msgpack.packb([0, 0, 0, "put", b"k", b"v"]))
    finish_iteration(replica, shell, 10)
    steps = shell.take()
    assert steps.count("save") == 1
    assert steps.count("publish Append") == 1
    assert sum(step.startswith("answer") for step in steps) == 20


def test_an_iteration_without_changes_saves_nothing() -> None:
    replica, shell = alone()
    replica.tick(5_000)
    finish_iteration(replica, shell, 5_000)
    shell.take()
    replica.tick(5_050)
    finish_iteration(replica, shell, 5_050)
    assert shell.take() == []


def backup() -> tuple[Replica, Recorder]:
    disk = Disk(ME)
    replica = Replica(ReplicaState(disk.recover(), "incarnation", Environment(("n1", "n2"), 1_000)), 0)
    for member in (OTHER, THIRD):  # an empty store follows only a primary that has answered it
        said = poll_reply()
        replica.peers.known[member.store] = Peer(member, said, 0)
    return replica, Recorder(disk)


def test_a_backup_acknowledges_after_its_save() -> None:
    replica, shell = backup()
    epoch = Epoch(1, "b")
    entry = Entry(1, epoch, Kind.MEMBERS, pack_members(MemberList(1, "c", (ME, OTHER))))
    replica.step(OTHER, Append(epoch, replica.local.log.last, (entry,), 0), 0)
    finish_iteration(replica, shell, 0)
    assert shell.take() == ["save", "send Ack"]
    assert shell.saves[0].promise == epoch
    assert shell.sent == [Ack(epoch, 1, 0)]


def test_a_promise_is_saved_before_its_answer_leaves() -> None:
    replica, shell = backup()
    replica.step(OTHER, Seal(Epoch(1, "b")), 0)
    finish_iteration(replica, shell, 0)
    assert shell.take() == ["save", "send Sealed"]
    assert shell.disk.promise == Epoch(1, "b")


def test_messages_about_two_epochs_leave_after_both_promises() -> None:
    replica, shell = backup()
    replica.step(OTHER, Seal(Epoch(1, "b")), 0)
    replica.step(OTHER, Heartbeat(Epoch(1, "b"), replica.local.log.last, 0, 0), 0)
    replica.step(THIRD, Seal(Epoch(2, "c")), 0)
    finish_iteration(replica, shell, 0)
    # The heartbeat of epoch 1 is not acknowledged, because epoch 2 is promised by now.
    assert shell.take() == ["save", "send Sealed", "send Sealed"]
    assert shell.disk.promise == Epoch(2, "c")


def test_poll_reply_needs_no_save() -> None:
    replica, shell = backup()
    answer = ["send PollReply", "send Digest", "send SupportedVersion"]
    for expected in (["save", *answer], answer):  # the first save records the start itself
        replica.step(OTHER, Poll("incarnation", 1), 0)
        finish_iteration(replica, shell, 0)
        assert shell.take() == expected


def test_nothing_is_sent_after_a_failed_save(monkeypatch: pytest.MonkeyPatch) -> None:
    replica, shell = backup()

    def fail(save: Save) -> None:
        raise OSError("disk error")

    monkeypatch.setattr(shell, "save", fail)
    replica.step(OTHER, Seal(Epoch(1, "b")), 0)
    with pytest.raises(OSError, match="disk error"):
        finish_iteration(replica, shell, 0)
    assert shell.take() == []


def test_iteration_with_too_many_saves_fails_an_assertion(monkeypatch: pytest.MonkeyPatch) -> None:
    replica, shell = backup()

    def restless(now_ms: int) -> Ready:
        ready = Ready()
        ready.save = Save(promise=Epoch(1, "b"))
        return ready

    monkeypatch.setattr(replica, "ready", restless)
    with pytest.raises(AssertionError, match="needs too many saves"):
        finish_iteration(replica, shell, 0)
    assert len(shell.saves) == driver.SAVES_MAX + 1


@pytest.mark.parametrize(
    ("point", "durable", "published"),
    [("publish", 2, 0), ("save", 2, 1), ("saved", 3, 1)],
)
def test_a_crash_inside_the_iteration_of_a_primary(point: str, durable: int, published: int) -> None:
    sim = bootstrapped(3)
    sim.node("n1").armed = point
    sim.propose("n1", b"a")
    assert not sim.node("n1").up
    assert sim.node("n1").disk.last.index == durable
    assert sum(isinstance(in_flight.message, Append) for in_flight in sim.wire) == 2 * published
    assert sim.write_status(b"a") is None


def test_the_disk_of_the_simulator_reads_back_what_was_saved() -> None:
    sim = bootstrapped(3)
    for number in range(5):
        sim.propose("n1", b"%d" % number)
        sim.run(100)
    sim.run(2_000)
    before: Any = sim.replica("n2").local
    sim.restart("n2")
    after = sim.replica("n2").local
    assert after.state.rows == before.state.rows
    assert after.log.last == before.log.last
    assert after.promise == before.promise
    assert after.starts == before.starts + 1


def test_the_next_chunk_of_a_snapshot_may_be_asked_for_before_the_save() -> None:
    replica, shell = alone()
    shell.take()
    replica.local.outbox.ready.fetch.append(("n2", FetchChunk(replica.local.promise, replica.local.log.last, 1)))
    replica.local.record_divergence(1, "n2")
    finish_iteration(replica, shell, 1)
    assert shell.take() == ["send FetchChunk", "save"]


def test_a_backup_hashes_its_last_chunk_once_the_next_is_requested_even_without_a_save() -> None:
    sim = bootstrapped(3)
    replica = sim.replica("n2")
    receiver = replica.backup._fetcher._receiver = Mock()
    for _ in range(2):
        replica.local.outbox.ready.fetch.append(("n1", FetchChunk(replica.local.promise, replica.local.log.last, 1)))
        finish_iteration(replica, sim.node("n2"), sim.now)
        replica.backup._fetcher._receiver = None  # as after a chunk that was rejected
    receiver.build_pending_rows.assert_called_once()
