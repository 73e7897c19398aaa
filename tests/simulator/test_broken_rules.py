"""Scripted scenarios that each depend on a rule of protocol.md: they pass with it, and fail without it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgpack
import pytest

from food.conditions.catalog import Code
from food.core.raft.messages import (
    Ack,
    Append,
    Chunk,
    Epoch,
    Fetch,
    FetchChunk,
    FetchReply,
    Heartbeat,
    Poll,
    PollReply,
    Refused,
    Seal,
    Sealed,
)
from simulator.defects import DEFECTS
from simulator.invariants import Violation
from simulator.limits import limited
from simulator.node import Frame
from simulator.scripted import ScriptedSimulation, bootstrapped


def heartbeat_over_an_old_tail() -> None:
    """L2: a new epoch resets `matched`, so an old tail of the same length as the new log is not acknowledged."""
    sim = bootstrapped(3)
    sim.propose("n1", b"never committed")
    sim.drop()
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    assert sim.role("n2") == "primary"
    sim.start("n1")
    sim.drop()
    sim.tick("n2", ms=200)
    sim.deliver_next("n2", "n1", Heartbeat)
    assert sim.deliver_next("n1", "n2", Ack).matched == 2
    sim.run(500)
    assert sim.values("n1") == ["list", "version", "barrier"]


def commit_over_an_old_tail() -> None:
    """L2: a backup commits only matched entries, not everything in its log."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.deliver_next("n1", "n2", Append)
    sim.drop()
    for value in (b"old 3", b"old 4"):
        sim.propose("n1", value)
    sim.drop()
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    sim.propose("n2", b"new 4")
    sim.flow("n2", "n3")
    assert sim.write_status(b"new 4") == 0
    sim.start("n1")
    sim.drop()
    with limited(small=True):  # one entry per FetchReply
        sim.tick("n2", ms=200)
        sim.deliver_next("n2", "n1", Heartbeat)
        sim.deliver_next("n1", "n2", Fetch)
        sim.deliver_next("n2", "n1", FetchReply)
        assert sim.replica("n1").local.commit == 3
        sim.run(500)
    assert sim.values("n1") == ["list", "version", b"a", "barrier", b"new 4"]


def restart_in_the_own_epoch() -> None:
    """E4: a primary that restarts is a backup, because it may have published what it never saved."""
    sim = bootstrapped(3)
    sim.node("n1").armed = "save"
    sim.propose("n1", b"published, never saved")
    assert not sim.node("n1").up
    sim.deliver_next("n1", "n2", Append)
    sim.drop()
    sim.start("n1")
    assert sim.role("n1") == "backup"
    assert sim.values("n1") == ["list", "version"]
    # A backup that still follows it gets no entries, because its shorter log would truncate matched entries.
    backup = sim.replica("n2").backup
    assert backup
    assert backup.matched == 3
    backup._fetcher.request(2, sim.now)
    sim.run_iteration("n2")
    sim.deliver_next("n2", "n1", Fetch)
    assert not [in_flight for in_flight in sim.wire if isinstance(in_flight.message, FetchReply)]


def one_number_two_candidates() -> None:
    """E2: a number is promised once. The other candidate is refused, and retries with a higher one."""
    sim = bootstrapped(3)
    sim.demote("n1")
    sim.drop()
    for name in ("n1", "n2"):
        sim.begin_promotion(name)
    sim.flow_only_polls()
    assert sim.deliver_next("n1", "n3", Seal).epoch.number == 2
    assert sim.deliver_next("n2", "n3", Seal).epoch.number == 2
    assert sim.deliver_next("n3", "n1", Sealed).epoch.candidate == "n1.1"
    assert sim.deliver_next("n3", "n2", Refused).promise.candidate == "n1.1"
    sim.run(500)
    assert sorted(sim.role(name) for name in sim.names) == ["backup", "backup", "primary"]


def two_halves_of_four() -> None:
    """E3: two of four are no majority, neither for sealing nor for committing."""
    sim = bootstrapped(4)
    sim.propose("n1", b"a")
    sim.flow()
    sim.propose("n1", b"b")
    sim.flow("n1", "n2")
    sim.promote("n3", "n3", "n4")
    sim.run(500, "n3", "n4")
    assert sim.write_status(b"a") == 0
    assert sim.write_status(b"b") is None
    assert sim.role("n3") == "candidate"


def donor_dies() -> None:
    """P3: a donor's seal counts only after the candidate has fetched its log."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    assert sim.write_status(b"a") == 0
    sim.node("n1").crash()
    sim.drop()
    sim.begin_promotion("n3", 10_000)
    sim.flow_until("n3", "n2", Fetch)
    sim.node("n2").crash()
    sim.drop()
    sim.run(1_000, "n3")
    assert sim.role("n3") == "candidate"
    sim.start("n1")
    sim.run(2_000, "n1", "n3")
    assert sim.role("n3") == "primary"
    assert sim.values("n3")[2] == b"a"


def majority_of_outdated_membership() -> None:
    """P4: the seals are counted again in the adopted log's member list."""
    sim = bootstrapped(5)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1", "n4.1") is None
    sim.flow("n1", "n2", "n3")
    assert sim.change("n1", "n1.1", "n2.1", "n3.1") is None
    sim.flow("n1", "n2")
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    assert sim.write_status(b"a") == 0
    # n3, n4 and n5 are a majority of the list that n4 knows, but not of the one that it adopts from n3.
    sim.promote("n4", "n3", "n4", "n5")
    sim.run(500, "n3", "n4", "n5")
    members = sim.replica("n4").local.log.members
    assert members and members.number == 2
    assert sim.role("n4") == "candidate"


def two_lists_at_once() -> None:
    """M4: a membership is appended only after the previous one is committed."""
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    refused = sim.change("n1", "n1.1")
    sim.propose("n1", b"a")
    sim.drop()
    sim.promote("n2", "n2", "n3")
    assert refused
    assert sim.write_status(b"a") is None
    assert sim.role("n2") == "primary"


def list_before_the_barrier() -> None:
    """M4: a list is appended only when this epoch's barrier is committed (the erratum of Raft's dissertation)."""
    sim = bootstrapped(5)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1", "n4.1") is None
    sim.run(300)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1", "n4.1", "n5.1") is None
    sim.flow("n1", "n5")
    sim.begin_promotion("n2", 9_000)
    sim.flow_until("n2", "n4", Append, "n2", "n3", "n4")
    sim.drop()
    refused = sim.change("n2", "n2.1", "n3.1", "n4.1")
    sim.tick("n2", ms=200)
    sim.flow("n2", "n3")
    sim.propose("n2", b"a")
    sim.flow("n2", "n3")
    sim.node("n2").crash()
    sim.node("n1").crash()
    sim.start("n1")
    sim.drop()
    sim.promote("n1", "n1", "n4", "n5")
    sim.run(300, "n1", "n4", "n5")
    assert refused
    assert sim.write_status(b"a") != 0
    assert sim.role("n1") == "primary"


def figure_8() -> None:
    """L4: only entries of the own epoch are counted (Raft, figure 8)."""
    sim = bootstrapped(3)
    sim.propose("n1", b"x")
    sim.node("n1").crash()
    sim.drop()
    sim.begin_promotion("n3")
    sim.flow_until("n3", "n2", Append, "n2", "n3")
    sim.node("n3").crash()
    sim.drop()
    sim.start("n1")
    sim.begin_promotion("n1")
    with limited(small=True):  # one entry per FetchReply
        sim.flow_until("n1", "n2", Append, "n1", "n2")
        sim.deliver_next("n1", "n2", Append)
        sim.deliver_next("n2", "n1", Fetch)
        sim.deliver_next("n1", "n2", FetchReply)
        assert sim.values("n2") == ["list", "version", b"x"]
        assert sim.deliver_next("n2", "n1", Ack).matched == 3
    counted = sim.replica("n1").local.commit
    sim.node("n1").crash()
    sim.drop()
    sim.start("n3")
    sim.promote("n3", "n2", "n3")
    assert counted == 2
    assert sim.role("n3") == "primary"
    assert sim.values("n2") == ["list", "version", "barrier", "barrier"]


def read_joins_only_a_round_not_yet_sent() -> None:
    """C3: a heartbeat reply that was sent before a read arrived does not prove who is primary now."""
    sim = bootstrapped(3)
    first = sim.read_key("n1")
    sim.deliver_next("n1", "n2", Heartbeat)
    echo = sim.intercept("n2", "n1", Ack)
    sim.drop()
    sim.promote("n3", "n2", "n3")
    sim.propose("n3", b"newer")
    sim.flow("n2", "n3")
    assert sim.write_status(b"newer") == 0
    second = sim.read_key("n1")
    sim.deliver_late(echo)
    assert sim.read_result(first) is not None  # it began before the newer write, so either may come first
    assert sim.read_result(second) is None


def replay_ends_at_the_saved_commit() -> None:
    """L6: after a restart the state is replayed up to the saved commit index, never past it."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    sim.propose("n1", b"b")
    sim.drop()
    saved = sim.node("n1").disk.commit
    sim.restart("n1")
    local = sim.replica("n1").local
    assert local.log.last.index == 4
    assert local.commit == local.state.applied == saved <= 3


def acknowledged_only_when_saved() -> None:
    """L5: nothing but a primary's own entries leaves a node before its save."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.node("n2").armed = "saved"
    sim.deliver_next("n1", "n2", Append)
    assert not sim.node("n2").up
    assert sim.node("n2").disk.last.index == 3
    assert not [in_flight for in_flight in sim.wire if isinstance(in_flight.message, Ack)]
    sim.node("n3").armed = "save"
    sim.deliver_next("n1", "n3", Append)
    assert sim.node("n3").disk.last.index == 2
    assert not [in_flight for in_flight in sim.wire if isinstance(in_flight.message, Ack)]


def write_lost_by_a_rollback() -> ScriptedSimulation:
    """Return a cluster in which n1 and n2 acknowledged a write and are down, and n2's disk no longer has it."""
    sim = bootstrapped(3)
    sim.node("n2").image = sim.node("n2").disk.copy()
    sim.restart("n2")
    sim.run(1_000)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    assert sim.write_status(b"a") == 0
    sim.node("n1").crash()
    sim.node("n2").roll_back()
    return sim


def rolled_back_store() -> None:
    """M8: a store does not vote if a peer remembers a start that it does not know."""
    sim = write_lost_by_a_rollback()
    sim.start("n2")
    sim.promote("n3", "n2", "n3")
    sim.run(800, "n2", "n3")
    assert sim.role("n3") == "candidate"
    assert sim.node("n2").disk.member.store == "n2.2"


def copy_that_was_started_more_often() -> None:
    """M8: a store first learns what a peer has recorded about it, or it would overwrite the real store's record."""
    sim = write_lost_by_a_rollback()
    sim.node("n2").start()
    sim.node("n2").crash()
    sim.node("n2").start()
    sim.drop()
    sim.tick("n3", ms=300)
    sim.deliver_next("n3", "n2", Poll)
    sim.deliver_next("n2", "n3", PollReply)
    sim.run(500, "n2", "n3")
    sim.promote("n3", "n2", "n3")
    sim.run(800, "n2", "n3")
    assert sim.role("n3") == "candidate"
    assert sim.node("n2").disk.member.store == "n2.2"


def rolled_back_to_before_it_was_a_member() -> None:
    """M8: a store that is missing from its own member list may be in a newer one, so it also polls before it votes."""
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.run(500)
    sim.node("n3").image = sim.node("n3").disk.copy()
    sim.restart("n3")
    sim.run(1_000)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1") is None
    sim.run(500)
    sim.propose("n1", b"a")
    sim.flow("n1", "n3")
    assert sim.write_status(b"a") == 0
    sim.node("n1").crash()
    sim.node("n3").roll_back()
    sim.node("n3").start()
    sim.drop()
    sim.promote("n2", "n2", "n3")
    sim.run(1_000, "n2", "n3")
    assert sim.role("n2") == "backup"
    assert "n1 (vote)" in sim.replica("n2").leadership.failure
    assert sim.node("n3").disk.member.store == "n3.2"


def two_bootstraps() -> None:
    """M7: all bootstrap nodes must have the same list of bootstrap nodes."""
    sim = ScriptedSimulation(5)
    for name in ("n1", "n2"):
        sim.set_bootstrap_nodes(name, "n1", "n2", "n3")
    for name in ("n3", "n4", "n5"):
        sim.set_bootstrap_nodes(name, "n3", "n4", "n5")
    sim.run(500, "n1", "n2", "n3")
    sim.begin_promotion("n1")
    while in_flight := next(
        (w for w in sim.wire if w.target == "n2" or isinstance(w.message, Poll | PollReply | Seal)), None
    ):
        sim.deliver(in_flight)
        while to_n1 := next((w for w in sim.wire if w.target == "n1"), None):
            sim.deliver(to_n1)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2")
    for name in ("n1", "n2"):
        sim.node(name).crash()
    sim.restart("n3")
    sim.set_bootstrap_nodes("n3", "n3", "n4", "n5")
    sim.run(1_000, "n3", "n4", "n5")
    sim.promote("n4", "n3", "n4", "n5")
    assert sim.role("n4") == "primary"
    assert sim.write_status(b"a") != 0


def log_of_a_newer_epoch_is_better() -> None:
    """P2: the best log has the greatest last epoch, even if another log is longer."""
    sim = bootstrapped(3)
    for value in (b"old 2", b"old 3", b"old 4"):
        sim.propose("n1", value)
    sim.drop()
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    sim.propose("n2", b"new 3")
    sim.flow("n2", "n3")
    assert sim.write_status(b"new 3") == 0
    sim.node("n2").crash()
    sim.start("n1")
    sim.promote("n1", "n1", "n3")
    assert sim.role("n1") == "primary"
    assert sim.values("n1") == ["list", "version", "barrier", b"new 3", "barrier"]


def ack_of_a_former_epoch() -> None:
    """E7: an Ack belongs to one epoch. The same primary may have another log by now."""
    sim = bootstrapped(3)
    sim.node("n1").armed = "save"
    for value in (b"old 2", b"old 3"):
        sim.node("n1").take(Frame(value, msgpack.packb([0, 0, 0, "put", b"k", value]), None))
    sim.node("n1").run_iteration()
    while sim.is_in_flight("n1", "n2", Append):
        sim.deliver_next("n1", "n2", Append)
    acks = []
    while sim.is_in_flight("n2", "n1", Ack):
        acks.append(sim.intercept("n2", "n1", Ack))
    assert Ack(Epoch(1, "n1.1"), 4, 0) in [in_flight.message for in_flight in acks]
    sim.drop()
    sim.start("n1")
    sim.promote("n3", "n1", "n3")
    sim.demote("n3")
    sim.begin_promotion("n1")
    sim.flow_until("n1", "n3", Append, "n1", "n3")
    assert sim.values("n1") == ["list", "version", "barrier", "barrier"]
    for in_flight in acks:
        sim.deliver_late(in_flight)
    assert sim.role("n1") == "candidate"


def reply_of_a_former_epoch() -> None:
    """E7: a FetchReply belongs to one epoch. Its entries may have been replaced since."""
    sim = bootstrapped(3)
    sim.propose("n1", b"old 2")
    sim.drop()
    sim.tick("n1", ms=200)
    sim.deliver_next("n1", "n2", Heartbeat)
    sim.deliver_next("n2", "n1", Fetch)
    late = sim.intercept("n1", "n2", FetchReply)
    sim.drop()
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    sim.start("n1")
    sim.run(300)
    sim.node("n2").crash()
    sim.start("n2")
    sim.promote("n1", "n1", "n3")
    sim.tick("n1", ms=200)
    sim.deliver_next("n1", "n2", Heartbeat)
    sim.deliver_late(late)
    sim.run(500)
    assert sim.values("n2") == ["list", "version", "barrier", "barrier"]


def own_promise_first() -> None:
    """E1: a candidate counts its own seal only once it is durable, or it could reuse the epoch after a restart."""
    sim = ScriptedSimulation(1)
    sim.run(500)
    sim.node("n1").armed = "save"
    sim.promote("n1")
    assert not sim.node("n1").up
    sim.restart("n1")
    sim.promote("n1")
    assert sim.role("n1") == "primary"


def late_reply_of_restarted_primary() -> None:
    """L3, E4: a late FetchReply cannot truncate matched entries, and a restarted primary sends no entries."""
    sim = bootstrapped(3)
    sim.propose("n1", b"old 2")
    sim.drop()
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    assert sim.values("n3") == ["list", "version", "barrier"]
    sim.start("n1")
    sim.begin_promotion("n1")
    sim.flow_until("n2", "n1", FetchReply, "n1", "n2")
    sim.node("n1").armed = "save"  # n1 publishes its barrier before it has saved the adopted log
    sim.deliver_next("n2", "n1", FetchReply)
    sim.deliver_next("n1", "n3", Append)
    sim.drop()
    sim.start("n1")
    backup = sim.replica("n3").backup
    assert backup and backup.matched == 4
    backup._fetcher.request(2, sim.now)
    sim.run_iteration("n3")
    sim.deliver_next("n3", "n1", Fetch)
    if given := sim.is_in_flight("n1", "n3", FetchReply):
        sim.deliver_next("n1", "n3", FetchReply)
    assert not given
    assert sim.values("n3") == ["list", "version", "barrier", "barrier"]


def entries_after_a_snapshot() -> None:
    """S1: the entries that continue a snapshot are kept, because they were acknowledged."""
    with limited(small=True):
        sim = bootstrapped(3)
        for number in range(25):
            sim.propose("n1", b"%d" % number)
        for _ in range(20):  # they were published before any of them was committed
            sim.deliver_next("n1", "n3", Append)
        while sim.is_in_flight("n3", "n1", Ack):
            sim.deliver_next("n3", "n1", Ack)
        sim.tick("n1", ms=300)
        sim.tick("n1", ms=300)
        for _ in range(5):
            sim.deliver_next("n1", "n3", Append)
        while sim.is_in_flight("n3", "n1", Ack):
            sim.deliver_next("n3", "n1", Ack)
        assert sim.write_status(b"24") == 0
        sim.drop()
        assert sim.replica("n3").local.commit == 2
        sim.node("n1").crash()
        sim.start("n1")
        local = sim.replica("n1").local
        assert local.log.base.index > 2 and local.commit < local.log.last.index == 27
        sim.begin_promotion("n1")
        sim.flow_until("n1", "n2", Append, "n1", "n2")
        sim.drop()
        sim.tick("n1", ms=200)
        sim.deliver_next("n1", "n3", Heartbeat)
        sim.drop(kind=Append)
        sim.flow_until("n1", "n3", Chunk, "n1", "n3")
        sim.run(1_000, "n1", "n3")
    assert sim.replica("n3").local.log.base.index > 2
    assert sim.replica("n3").local.log.last.index >= 28


def candidate_that_was_removed() -> None:
    """P4: a candidate that is not in the adopted log's member list fails."""
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.flow("n1", "n2")
    sim.restart("n1")
    sim.promote("n3")
    sim.run(500)
    assert sim.role("n3") == "backup"
    assert sim.replica("n3").leadership.failure


def list_that_was_cut() -> None:
    """M2: a membership change is undone if its entry is truncated."""
    sim = bootstrapped(3)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.node("n1").crash()
    sim.drop()
    sim.promote("n2", "n2", "n3")
    sim.start("n1")
    sim.run(500)
    sim.demote("n2")
    sim.promote("n1")
    assert sim.change("n1", "n1.1", "n3.1") is None
    sim.run(500)
    members = sim.replica("n3").local.log.members
    assert members and (members.number, members.stores) == (2, ("n1.1", "n3.1"))


def new_disk_of_a_member() -> None:
    """M3: memberships differ by one store, so a new disk is added only after the old one was removed."""
    sim = bootstrapped(3)
    sim.node("n3").wipe()
    sim.node("n3").start()
    sim.run(2_000)
    request = sim.command("n1", "add", "n3.2")
    sim.run(300)
    assert sim.status(request) == "refused"


def written_by_a_newer_primary() -> ScriptedSimulation:
    """Return a cluster in which n2 leads and has acknowledged a write, while n1 still considers itself primary."""
    sim = bootstrapped(3)
    sim.promote("n2", "n2", "n3")
    sim.propose("n2", b"newer")
    sim.flow("n2", "n3")
    assert sim.write_status(b"newer") == 0
    assert sim.role("n1") == "primary"
    return sim


def read_at_a_deposed_primary() -> None:
    """C3: a read waits until a majority that is still promised to this epoch confirms a heartbeat round."""
    sim = written_by_a_newer_primary()
    request = sim.read_key("n1")
    assert sim.read_result(request) is None


def read_when_a_leadership_ends() -> None:
    """C3: reads that still wait for their round are not answered from the state."""
    sim = written_by_a_newer_primary()
    request = sim.read_key("n1")
    sim.drop()
    sim.tick("n2", ms=200)
    sim.deliver_next("n2", "n1", Heartbeat)
    reply = sim.read_result(request)
    assert sim.role("n1") == "backup"
    assert reply and reply.status == "not_primary"


def list_that_nobody_could_commit() -> None:
    """M9: a membership is appended only if a majority of it is responsive, because it takes effect immediately."""
    sim = bootstrapped(3)
    sim.node("n3").crash()
    sim.run(2_000, "n1", "n2")
    assert sim.status(sim.command("n1", "remove", "n2.1")) == "refused"


def change_based_on_a_stale_membership() -> None:
    """M9: a change applies only to the membership that the operator saw."""
    sim = bootstrapped(4)
    sim.run(500)
    assert sim.result(sim.command("n1", "remove", "n4.1")) is None
    sim.run(500)
    assert sim.status(sim.command("n1", "remove", "n3.1", number=1)) == "list_changed"


def older_epoch_is_refused() -> None:
    """E6: a message of an older epoch is refused, so a primary that was cut off learns that it was replaced."""
    sim = written_by_a_newer_primary()
    sim.drop()
    sim.run(300, "n1", "n3")
    assert sim.role("n1") == "backup"


def deposed_primary_reports_it() -> None:
    """A deposed primary clears its score and gives the reason, before the cluster manager demotes it."""
    sim = written_by_a_newer_primary()
    sim.run(300)
    running = sim.replica("n1")
    assert (
        running.leadership.deposed
        and running.desired_score.score is None
        and sim.score_code("n1") is Code.PROMOTION_LOST
    )


def promotion_times_out() -> None:
    """P6: every wait is bounded, and a failed promote names the members that did not reply."""
    sim = bootstrapped(3)
    sim.node("n1").crash()
    sim.node("n2").crash()
    sim.replica("n3").leadership.promote(sim.now, sim.now + 1_000)
    sim.run(1_200, "n3")
    assert sim.role("n3") == "backup"
    assert "n1, n2" in str(sim.replica("n3").leadership.failure)


def learner_is_no_candidate() -> None:
    """M6: a learner has no score."""
    sim = bootstrapped(3)
    sim.node("n3").wipe()
    sim.node("n3").start()
    sim.run(3_000)
    assert sim.replica("n3").local.log.last.index == 2
    assert sim.replica("n3").desired_score.score is None


def demoted_primary_takes_no_more() -> None:
    """A demote stops new writes, and waits for those in flight."""
    sim = bootstrapped(3)
    sim.propose("n1", b"in flight")
    sim.replica("n1").leadership.demote(sim.now, 500)
    sim.propose("n1", b"late")
    sim.run(1_000)
    assert sim.write_status(b"in flight") == 0
    assert sim.write_status(b"late") == "not_primary"


def isolated_candidate_outbids_nobody() -> None:
    """P1: a candidate polls before it seals, so an isolated one promises nothing."""
    sim = bootstrapped(3)
    sim.replica("n3").leadership.promote(sim.now, sim.now + 5_000)
    sim.run(500, "n3")
    sim.demote("n3")
    sim.run(1_000)
    assert sim.role("n1") == "primary"
    assert [sim.node(name).disk.promise.number for name in sim.names] == [1, 1, 1]


def gap_at_the_tail() -> None:
    """L7: published entries may be lost. Heartbeats show it, and the backups fetch them."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.drop(kind=Append)
    sim.run(500)
    assert sim.write_status(b"a") == 0
    assert sim.values("n2") == sim.values("n3") == ["list", "version", b"a"]


def session_that_nobody_opened() -> None:
    """C2: a command of an unknown session is refused and not executed."""
    sim = bootstrapped(3)
    sim.node("n1").take(Frame("request", msgpack.packb([99, 1, 0, "put", b"k", b"v"]), None))
    sim.run(500)
    assert sim.status("request") == "session"
    assert not sim.replica("n1").local.state.rows


def write_in_flight_when_a_leadership_ends() -> None:
    """C4: when a leadership ends, the outcome of a write in flight is unknown."""
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.deliver_next("n1", "n2", Append)
    sim.drop()
    sim.promote("n2", "n2", "n3")
    sim.run(500)
    assert sim.values("n1") == ["list", "version", b"a", "barrier"]
    assert sim.write_status(b"a") == "unknown"


RULES: tuple[tuple[Callable[[], None], str], ...] = (
    (heartbeat_over_an_old_tail, "matched_not_reset"),
    (commit_over_an_old_tail, "unmatched_entries_committed"),
    (restart_in_the_own_epoch, "restart_keeps_leading"),
    (one_number_two_candidates, "same_number_promised_twice"),
    (two_halves_of_four, "half_is_enough_for_even_lists"),
    (donor_dies, "donor_not_awaited"),
    (majority_of_outdated_membership, "adopted_list_not_counted"),
    (two_lists_at_once, "two_lists_at_once"),
    (list_before_the_barrier, "list_before_the_barrier"),
    (figure_8, "old_epochs_entries_counted"),
    (read_joins_only_a_round_not_yet_sent, "read_joins_a_round_in_flight"),
    (replay_ends_at_the_saved_commit, "replayed_past_the_commit"),
    (acknowledged_only_when_saved, "acknowledged_before_the_save"),
    (rolled_back_store, "rolled_back_store_votes"),
    (rolled_back_store, "starts_of_others_forgotten"),
    (copy_that_was_started_more_often, "polling_peer_not_checked"),
    (two_bootstraps, "bootstrap_nodes_not_compared"),
    (rolled_back_to_before_it_was_a_member, "unlisted_store_votes_at_once"),
    (log_of_a_newer_epoch_is_better, "longest_log_adopted"),
    (ack_of_a_former_epoch, "acks_of_other_epochs_counted"),
    (reply_of_a_former_epoch, "replies_of_other_epochs_accepted"),
    (own_promise_first, "own_seal_counted_before_its_save"),
    (late_reply_of_restarted_primary, "late_reply_truncates_matched_entries"),
    (entries_after_a_snapshot, "suffix_lost_with_the_snapshot"),
    (new_disk_of_a_member, "two_stores_changed_at_once"),
    (read_at_a_deposed_primary, "read_without_a_round"),
    (read_when_a_leadership_ends, "reads_served_on_step_down"),
)


@pytest.mark.parametrize(("script", "defect"), RULES, ids=[defect for _, defect in RULES])
def test_missing_rule_violates_an_invariant(script: Callable[[], None], defect: str) -> None:
    """An invariant or an assertion in the core detects the defect before the script's own assertions do."""
    script()
    with DEFECTS[defect](), pytest.raises(AssertionError) as caught:
        script()
    assert caught.type is Violation or "core" in Path(caught.traceback[-1].path).parts


GUARANTEES: tuple[tuple[Callable[[], None], str], ...] = (
    (candidate_that_was_removed, "unlisted_candidate_leads"),
    (older_epoch_is_refused, "refusal_not_sent"),
    (deposed_primary_reports_it, "deposition_not_reported"),
    (promotion_times_out, "promotion_never_times_out"),
    (learner_is_no_candidate, "learner_shows_a_score"),
    (demoted_primary_takes_no_more, "demoted_and_still_writing"),
    (list_that_was_cut, "list_outlives_its_truncation"),
    (list_that_nobody_could_commit, "list_that_cannot_commit"),
    (change_based_on_a_stale_membership, "stale_membership_change_accepted"),
    (isolated_candidate_outbids_nobody, "sealed_without_polling"),
    (gap_at_the_tail, "gap_at_the_tail_not_noticed"),
    (session_that_nobody_opened, "unknown_session_executed"),
    (write_in_flight_when_a_leadership_ends, "writes_in_flight_reported_as_refused"),
)


@pytest.mark.parametrize(("script", "defect"), GUARANTEES, ids=[defect for _, defect in GUARANTEES])
def test_missing_rule_breaks_a_guarantee(script: Callable[[], None], defect: str) -> None:
    """These defects break a guarantee to clients or operators, but no invariant between nodes."""
    script()
    with DEFECTS[defect](), pytest.raises(AssertionError):
        script()


def test_corosync_does_not_change_who_votes() -> None:
    """M1: a node that was removed from Corosync counts until an entry says otherwise."""
    sim = bootstrapped(5)
    sim.propose("n1", b"a")
    sim.flow("n1", "n2", "n3")
    assert sim.write_status(b"a") == 0
    for name in ("n3", "n4", "n5"):
        sim.node(name).change_environment(nodes=("n3", "n4", "n5"))
    sim.promote("n4", "n4", "n5")
    sim.run(500, "n4", "n5")
    assert sim.role("n4") == "candidate"
    sim.run(2_000, "n3", "n4", "n5")
    assert sim.role("n4") == "primary"
    assert sim.values("n4")[2] == b"a"


def test_chunks_of_two_snapshots_never_mix() -> None:
    with limited(small=True):
        sim = ScriptedSimulation(3)
        sim.run(1_000)
        sim.promote("n1", "n1", "n2", "n3")
        for number in range(40):
            sim.propose("n1", b"%d" % number, key=b"key %d" % (number % 20))
            sim.run(50, "n1", "n2")
        assert sim.replica("n1").local.log.base.index > 1
        sim.drop()
        sim.tick("n1", ms=200)
        sim.deliver_next("n1", "n3", Heartbeat)
        sim.flow_until("n3", "n1", FetchChunk, "n1", "n3")
        sim.drop()
        # While the first snapshot is in flight, another write commits and the primary restarts.
        sim.propose("n1", b"later", key=b"key 3")
        sim.flow("n1", "n2")
        sim.restart("n1")
        sim.promote("n2", "n1", "n2")
        sim.run(2_000)
    assert sim.replica("n3").local.state.rows == sim.replica("n2").local.state.rows
    assert sim.replica("n3").local.state.rows[b"key 3"].value == b"later"
