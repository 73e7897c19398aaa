"""Tests for status output: the rarely changing line in crm_mon, and the full report in foodctl."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgpack
import pytest
from support.statuses import health_of, report

from food.conditions.catalog import Code
from food.core.environment import Environment
from food.core.failover.promotion_score import DesiredScore
from food.core.raft import snapshot
from food.core.raft.log import Log, pack_members
from food.core.raft.messages import (
    NO_EPOCH,
    START,
    Ack,
    Digest,
    Entry,
    Epoch,
    Fetch,
    FetchChunk,
    Heartbeat,
    Kind,
    Member,
    MemberList,
    PollReply,
    Position,
    Seal,
    Sealed,
)
from food.core.raft.replica_state import Recovered, ReplicaState
from food.core.raft.snapshot import SnapshotSender
from food.core.replica import Replica
from food.core.state.machine import State
from food.daemon.health.food_state import core_conditions
from food.daemon.net.transport import Transport
from food.shared.security.encryption_keys import derive

PORT = 19_950
N1, N2, N3, LEARNER = Member("n1", "a"), Member("n2", "b"), Member("n3", "c"), Member("n4", "d")
E1 = Epoch(1, "b")
MEMBERS = MemberList(1, "cluster", (N1, N2, N3))
NODES = ("n1", "n2", "n3", "n4", "n5")


@pytest.fixture
def transport(run_dir: Path) -> Iterator[Transport]:
    with closing(Transport("127.0.3.1", PORT, run_dir, keys=derive(bytes(64), "food", "/k"))) as opened:
        opened.set_peers({f"n{number}": f"127.0.3.{number}" for number in range(2, 6)})
        yield opened


@pytest.fixture
def replica() -> Replica:
    log = Log(entries=[Entry(1, E1, Kind.MEMBERS, pack_members(MEMBERS)), Entry(2, E1, Kind.BARRIER, b"")])
    return Replica(ReplicaState(Recovered(N1, 4, E1, log, 1, State(), {}), "x", Environment(NODES, 1500)), 0)


def answer(replica: Replica, sender: Member, now_ms: int, **more: Any) -> None:
    replica.tick(now_ms)
    base = PollReply(
        "4-x", replica.peers.round, E1, Position(E1, 2), 2, 1, NODES, "backup", 100, True, 9_000, 1, "1-y", None
    )
    replica.step(sender, base._replace(**more), now_ms)


def lead(replica: Replica, now_ms: int) -> Epoch:
    replica.leadership.promote(now_ms, now_ms + 5000)
    answer(replica, N2, now_ms)
    epoch = replica.local.promise
    replica.ready(now_ms)
    replica.saved(now_ms)
    replica.step(N2, Sealed(epoch, Position(E1, 2), 1, NODES), now_ms)
    replica.ready(now_ms)
    replica.saved(now_ms)
    replica.step(N2, Ack(epoch, 3, 0), now_ms)
    replica.tick(now_ms)
    assert replica.role == "primary"
    return epoch


def test_backup_summary_gives_the_reason_for_its_score(replica: Replica) -> None:
    assert health_of(replica).state_summary(0) == f"backup, epoch 1, {Code.STARTING()}"
    replica.tick(0)
    assert health_of(replica).state_summary(0) == f"backup, epoch 1, {Code.ISOLATED(nodes='n2, n3')}"
    answer(replica, N2, 300)
    replica.tick(300)
    assert health_of(replica).state_summary(300) == "backup, epoch 1, in sync"


def test_a_primary_says_how_many_are_in_sync(replica: Replica) -> None:
    lead(replica, 300)
    assert health_of(replica).state_summary(300) == "primary, epoch 2, 2 of 3 in sync"
    replica.tick(3_000)
    assert health_of(replica).state_summary(3_000) == f"primary, epoch 2, {Code.NO_MAJORITY()}"


def test_a_deposed_primary_says_by_whom(replica: Replica) -> None:
    lead(replica, 300)
    answer(replica, N3, 350)
    replica.step(N3, Seal(Epoch(7, "c")), 400)
    (why,) = core_conditions(replica, health_of(replica), 400)
    assert why.code is Code.PROMOTION_LOST and re.search(r"n3.* epoch 7", health_of(replica).state_summary(400))


def test_summary_is_stable_under_steady_load(replica: Replica) -> None:
    """Every change is a write to the CIB."""
    epoch = lead(replica, 300)
    lines = set()
    for now_ms in range(400, 5_000, 50):
        replica.step(N2, Ack(epoch, 3, now_ms), now_ms)
        answer(replica, N2, now_ms, last=Position(epoch, now_ms), commit=now_ms)
        replica.tick(now_ms)
        lines.add(health_of(replica).state_summary(now_ms))
    assert lines == {"primary, epoch 2, 2 of 3 in sync"}


def test_the_report_names_every_member_learner_and_silent_node(replica: Replica, transport: Transport) -> None:
    answer(replica, N2, 300, role="primary", score=1000)
    answer(replica, LEARNER, 600, last=Position(E1, 1), matched=False, score=None, role_age_ms=61_000)
    replica.step(N2, Heartbeat(E1, Position(E1, 2), 2, 1), 700)
    replica.tick(3_000)
    found = report(replica, transport, 3_000)
    rows = {row["node"]: row for row in found["members"]}
    assert list(rows) == ["n1", "n2", "n3", "n4", "n5"]
    assert [row["voting"] for row in rows.values()] == [True, True, True, False, False]
    assert len({frozenset(row) for row in rows.values()}) == 1  # every row has the same fields
    assert rows["n1"]["role"] == "backup" and rows["n1"]["last"] == 2 and rows["n1"]["since_s"] == 3
    assert rows["n2"]["last"] == 2 and rows["n2"]["state"] == Code.PEER_UNREACHABLE(seconds=2).text
    assert rows["n2"]["role"] is None and rows["n2"]["score"] is None, "a silent node is listed with its last words"
    assert rows["n3"]["state_code"] == "peer_never_answered" and rows["n3"]["last"] is None
    assert rows["n4"]["lag"] == 1 and report(replica, transport, 700)["members"][3]["since_s"] == 61
    assert found["primary"] == {"node": "n2", "endpoint": f"127.0.3.2:{PORT + 2}"}
    assert (found["commit"], found["last"], found["applied"], found["cluster"]) == (2, 2, 2, "cluster")
    assert found["self"]["starts"] == 4 and found["self"]["member_list"] == 1


def test_the_report_of_a_primary_names_itself(replica: Replica, transport: Transport) -> None:
    epoch = lead(replica, 300)
    found = report(replica, transport, 300)
    assert found["primary"] == {"node": "n1", "endpoint": f"127.0.3.1:{PORT + 2}"} and found["epoch"] == list(epoch)


def test_a_backups_lag_is_what_it_has_not_acknowledged(replica: Replica, transport: Transport) -> None:
    """The backup's last poll reply may be 250 ms old, so the lag comes from its acknowledgements."""
    epoch = lead(replica, 300)
    for number in range(9):
        replica.propose(number, msgpack.packb([0, 0, 0, "put", b"k", b"v"]))
    replica.ready(300)
    replica.saved(300)
    assert report(replica, transport, 300)["members"][1]["lag"] == 9
    replica.step(N2, Ack(epoch, 12, 0), 300)
    assert report(replica, transport, 300)["members"][1]["lag"] == 0


def test_the_report_says_how_much_of_a_snapshot_has_arrived(
    replica: Replica, transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the report of the node that receives it."""
    monkeypatch.setattr(snapshot, "CHUNK_BYTES_MAX", 1)
    donor = State()
    for index in range(1, 9):
        donor.apply(index, msgpack.packb([0, 0, 0, "put", b"%d" % index, b"v"]))
    source = SnapshotSender(Position(E1, 8), MEMBERS, donor.open_view())
    answer(replica, N2, 300)
    replica.step(N2, Heartbeat(E1, Position(E1, 9), 8, 1), 300)
    for number in range(4):
        chunk = source.chunk(E1, number)
        assert chunk
        replica.step(N2, chunk, 300)
    (own,) = (row for row in report(replica, transport, 300)["members"] if row["node"] == "n1")
    assert (
        own["state_code"] == "peer_receiving_snapshot" and re.search(r"3 of 8 .*37 %", own["state"]) and own["lag"] == 8
    )
    for now_ms, left in ((3_300, "6 s"), (300_300, "8 min")):
        (own,) = (row for row in report(replica, transport, now_ms)["members"] if row["node"] == "n1")
        assert re.search(f"37 %.* {left}", own["state"])


@pytest.mark.parametrize("matched", [False, True])  # True: its last answer is from just before it restarted
def test_a_primary_says_how_much_of_a_snapshot_it_has_sent(
    replica: Replica, transport: Transport, monkeypatch: pytest.MonkeyPatch, matched: bool
) -> None:
    monkeypatch.setattr(snapshot, "CHUNK_BYTES_MAX", 1)
    epoch = lead(replica, 300)
    for number in range(3):
        replica.propose(number, msgpack.packb([0, 0, 0, "put", b"%d" % number, b"v"]))
    replica.ready(300)
    replica.saved(300)
    replica.step(N2, Ack(epoch, 6, 0), 300)
    replica.local.log.compact(5)
    answer(replica, N3, 300, matched=matched, last=START)
    replica.step(N3, Fetch(epoch, 0), 300)
    replica.step(N3, FetchChunk(epoch, Position(epoch, 6), 1), 300)
    (row,) = (row for row in report(replica, transport, 300)["members"] if row["node"] == "n3")
    assert row["state_code"] == "peer_receiving_snapshot" and re.match(r"catching up.* 1 of 3 .*33 %", row["state"])


def test_a_copy_of_the_log_shows_its_progress_and_advises_no_command_until_it_ends(replica, transport):
    epoch = lead(replica, 300)
    for number in range(10):
        replica.propose(number, msgpack.packb([0, 0, 0, "put", b"%d" % number, bytes(1024 * 1024)]))
        replica.ready(300)
        replica.saved(300)
    for after, now_ms in ((3, 300), (5, 1_300)):
        answer(replica, LEARNER, now_ms, matched=False, last=Position(epoch, after))
        answer(replica, N2, now_ms)
        replica.step(N2, Ack(epoch, 13, 0), now_ms)
        replica.step(LEARNER, Fetch(epoch, after), now_ms)
    row = report(replica, transport, 1_300)["members"][3]
    assert row["state"].endswith("catching up: copying the log, 2.0 of 10.0 MiB (20 %), about 5 s left")
    replica.step(LEARNER, Ack(epoch, 13, 0), 1_300)
    assert report(replica, transport, 1_300)["members"][3]["state"].endswith("in sync: foodctl member add n4")


def test_a_reply_from_before_a_restart_does_not_make_a_node_that_fetches_look_in_sync(replica, transport):
    """On a slow link, the first answer of the new process comes long after its first request."""
    epoch = lead(replica, 300)
    answer(replica, N3, 300, matched=True)
    later_ms = 400 + replica.environment.isolation_ms
    replica.step(N3, Fetch(epoch, 1), later_ms)
    (row,) = (row for row in report(replica, transport, later_ms)["members"] if row["node"] == "n3")
    assert (row["answers"], row["state"]) == (True, "catching up")


def test_a_node_that_fetches_is_not_listed_with_the_role_of_its_former_process(replica, transport):
    epoch = lead(replica, 300)
    answer(replica, N3, 300, role="primary", score=1000)
    later_ms = 400 + replica.environment.isolation_ms
    replica.step(N3, Fetch(epoch, 1), later_ms)
    (row,) = (row for row in report(replica, transport, later_ms)["members"] if row["node"] == "n3")
    assert [row[name] for name in ("answers", "role", "score", "since_s")] == [True, None, None, None]


def test_a_state_that_differs_is_named(replica: Replica, transport: Transport) -> None:
    """The primary names the node in its line and in the node's row. The node itself also names the remedy."""
    epoch = lead(replica, 300)
    assert report(replica, transport, 300)["members"][1]["differs"] is None
    replica.step(N2, Digest(((3, 0xABC),), False), 400)
    assert (
        health_of(replica).state_summary(400) == f"primary, epoch 2, 2 of 3 in sync; {Code.PEERS_DIVERGED(nodes='n2')}"
    )
    found = report(replica, transport, 400)
    row = found["members"][1]
    assert row["differs"] == {"entry": 3, "here": "0000000000000000", "there": "0000000000000abc"}
    assert row["state"] == Code.PEER_DIVERGED(**row["differs"]).text
    assert found["self"]["votes"] is True
    replica.leadership.demote(400, 0)
    replica.tick(400)
    newer = Epoch(epoch.number + 1, N2.store)
    replica.step(N2, Heartbeat(newer, Position(epoch, 3), 3, 1), 2_000)
    for now_ms in (2_000, 3_500):
        replica.step(N2, Digest(((3, 0xABC),), True), now_ms)
    replica.tick(3_500)
    _, why = core_conditions(replica, health_of(replica), 3_500)
    diverged = why.text
    assert why.code is Code.DIVERGED and re.search(r"n2.* 3.* 0{16}.* 0{13}abc.*foodctl reinit n1", diverged)
    assert health_of(replica).state_summary(3_500) == f"backup, epoch 3, {diverged}"
    found = report(replica, transport, 3_500)
    assert found["self"]["votes"] is False and found["self"]["why"] == diverged
    assert found["members"][0]["state"] == diverged


# --- Two members ---

ALONE = MemberList(2, "cluster", (N1,), away=("n2",))


def one_of_two(members: MemberList) -> Replica:
    log = Log(entries=[Entry(1, E1, Kind.MEMBERS, pack_members(members))])
    local = ReplicaState(Recovered(N1, 4, E1, log, 1, State(), {}), "x", Environment(("n1", "n2"), 1500))
    return Replica(local, 0)


def lead_alone(monkeypatch: pytest.MonkeyPatch) -> Replica:
    replica = one_of_two(ALONE)
    monkeypatch.setattr(replica.survivor, "leadership_blocker", lambda since_ms: "")
    replica.leadership.promote(0, 5_000)
    for now_ms in range(0, 2_000, 100):
        replica.tick(now_ms)
        replica.ready(now_ms)
        replica.saved(now_ms)
    assert replica.role == "primary"
    return replica


def alone(peer: object) -> str:
    return f"primary, epoch 2, {Code.ALONE(peers=peer)}"


def hear(replica: Replica, now_ms: int) -> None:
    """Deliver a poll reply in which n2 lacks some entries."""
    replica.tick(now_ms)
    heard = PollReply(
        "4-x", replica.peers.round, E1, Position(E1, 1), 1, 1, (), "backup", None, False, 0, 2, "2-y", None
    )
    replica.step(N2, heard, now_ms)
    replica.tick(now_ms)


def test_a_primary_that_continued_alone_reports_it(transport: Transport, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = lead_alone(monkeypatch)
    assert health_of(replica).state_summary(2_000) == alone(Code.MEMBER_AWAY(node="n2", state="away"))
    row = report(replica, transport, 2_000)["members"][1]
    assert (row["away"], row["voting"], row["store"]) == (True, False, "")
    assert row["state"] == Code.PEER_AWAY(state=Code.PEER_NEVER_ANSWERED()).text
    hear(replica, 2_300)
    assert health_of(replica).state_summary(2_300) == alone(Code.MEMBER_AWAY(node="n2", state="catching up"))
    (_, row) = report(replica, transport, 2_300)["members"]
    assert row["state"] == Code.PEER_AWAY(state=Code.CATCHING_UP()).text
    monkeypatch.setattr(replica.pair, "termination_cause", lambda peer: "fenced")
    assert health_of(replica).state_summary(9_000) == alone(Code.MEMBER_AWAY(node="n2", state="fenced"))


def test_a_node_that_is_away_for_good_is_named_until_it_is_removed(
    transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = lead_alone(monkeypatch)
    replica.environment = replica.local.environment = replica.environment._replace(nodes=("n1",))
    assert health_of(replica).state_summary(2_000) == alone(Code.AWAY_MEMBER_DEPARTED(node="n2"))
    (_, row) = report(replica, transport, 2_000)["members"]
    assert (row["node"], row["away"], row["state"]) == ("n2", True, Code.PEER_DEPARTED(node="n2").text)


def test_a_primary_whose_writes_wait_says_for_whom(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = lead_alone(monkeypatch)
    why = Code.PEER_SILENT(node="n2").stopping_writes()
    monkeypatch.setattr(replica.score.hysteresis, "current", DesiredScore(1000, why))
    assert health_of(replica).state_summary(2_000) == f"primary, epoch 2, {why}"


def test_summary_still_names_the_away_node_after_a_third_joins(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = lead_alone(monkeypatch)
    monkeypatch.setattr(ReplicaState, "voters", ("a", "c"))
    assert (
        health_of(replica).state_summary(2_000)
        == f"primary, epoch 2, 1 of 2 in sync; {Code.MEMBER_AWAY(node='n2', state='away')}"
    )


def test_an_empty_node_without_its_peers_names_its_former_store(transport: Transport) -> None:
    environment = Environment(NODES, 1500, had_store=True)
    blank = Replica(ReplicaState(Recovered(N1, 1, NO_EPOCH, Log(), 0, State(), {}), "x", environment), 0)
    health_of(blank).set_aside = "/data/set-aside-1"
    blank.tick(10)
    found = report(blank, transport, 10)
    assert found["set_aside"] == "/data/set-aside-1" and found["set_aside"] in found["self"]["why"]


def test_the_report_before_bootstrap(transport: Transport) -> None:
    blank = Replica(ReplicaState(Recovered(N1, 1, NO_EPOCH, Log(), 0, State(), {}), "x", Environment(NODES, 1500)), 0)
    found = report(blank, transport, 0)
    assert found["cluster"] is None and found["primary"] is None and found["self"]["member_list"] == 0
    assert [row["node"] for row in found["members"]] == list(NODES)
