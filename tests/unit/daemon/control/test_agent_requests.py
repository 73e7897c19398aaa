"""Tests for the agent's requests: what the daemon replies, and that it never replies prematurely."""

from __future__ import annotations

import json
import math
import re
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import pytest
from support.blank import blank
from support.marks import only_long

from food.conditions.catalog import Code
from food.core import iteration
from food.core.environment import Environment
from food.core.failover.promotion_score import HANDOVER_MS
from food.core.raft.messages import (
    START,
    Ack,
    Epoch,
    Heartbeat,
    Member,
    Message,
    Poll,
    PollReply,
    Position,
    Seal,
    Sealed,
)
from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.state.machine import Result
from food.core.two_nodes.proof import PeerCheck, ProcessId
from food.daemon.control.agent_requests import DRAIN_MS_MAX, HANDOVER_SHARE, PENDING_MAX, PROMOTE_SHARE, AgentRequests
from food.daemon.control.guardian_client import (
    ATTRIBUTE_QUIET_MS,
    FAIL_AGAIN_MS,
    RESTART_MS,
    ROLE_MOVE_MS,
    GuardianClient,
)
from food.daemon.control.guardian_pipe import GuardianPipe
from food.daemon.control.successor_wait import SuccessorWait
from food.daemon.health.food_state import NodeHealth
from food.shared.wire.codec import pack, unpack

GOLDEN = json.loads((Path(__file__).parents[3] / "support/agent_requests.json").read_text())
TURN_MS = 20
SUPERSEDED = r"n2.* epoch 9"
DONE = {"v": 1, "rc": 0, "reason": ""}
ME, OTHER, THIRD = Member("n1", "a"), Member("n2", "b"), Member("n3", "c")


class Node:
    """A replica with its AgentRequests. The test plays the guardian, the agent, the disk and the peers."""

    def __init__(self, nodes: tuple[str, ...] = ("n1",), confirming: bool = True, external: bool = False):
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.guardian_end, self.pipe = ours, GuardianPipe(theirs.detach())
        self.pipe._socket.setblocking(False)
        self.guardian_end.setblocking(False)
        self.confirming, self.confirmed = confirming, 0
        self.now_ms = 1_000_000
        self.replica = Replica(ReplicaState(blank(ME), "incarnation", Environment(nodes, 1500)), self.now_ms)
        self.log: list[str] = []

        def log(level: str, text: str) -> None:
            self.log.append(f"{level}: {text}")

        self.health = NodeHealth(self.replica)
        self.guardian_orders = GuardianClient(
            self.replica, self.health, self.pipe, "food", log, self.now_ms, external=external
        )
        self.requests = AgentRequests(self.replica, self.pipe, self.guardian_orders, log, external=external)
        self.packets: list[dict[str, Any]] = []
        self.sent: list[tuple[str, Message]] = []
        self.answers: list[tuple[object, Result]] = []

    def close(self) -> None:
        self.guardian_end.close()
        self.pipe._socket.close()

    # Shell (food/core/iteration.py)

    def publish(self, message: Message) -> None:
        pass

    def save(self, save: Save) -> None:
        pass

    def send(self, node: str, message: Message) -> None:
        self.sent.append((node, message))

    def reply(self, request: object, result: Result) -> None:
        self.answers.append((request, result))

    def log_line(self, severity: str, text: str) -> None:
        self.log.append(text)

    # Test controls

    def turn(self, times: int = 1) -> None:
        for _ in range(times):
            self.now_ms += TURN_MS
            self.pipe.receive()
            self.replica.tick(self.now_ms)
            iteration.finish_iteration(self.replica, self, self.now_ms)
            self.guardian_orders.sync_with_pacemaker(self.now_ms, action_pending=self.requests.has_pending_action)
            self.requests.reply_to_finished(self.now_ms)
            self.receive()
            if self.confirming:
                self.confirm()

    def wait_ms(self, duration_ms: int) -> None:
        self.turn(duration_ms // TURN_MS)

    def receive(self) -> None:
        while True:
            try:
                self.packets.append(json.loads(self.guardian_end.recv(65536)))
            except BlockingIOError:
                return

    def confirm(self, most: float = math.inf) -> None:
        for packet in self.packets:
            if self.confirmed < packet.get("order", 0) <= most:
                self.confirmed = packet["order"]
                self.guardian_end.send(json.dumps({"done": packet["order"], "error": None}).encode())

    def request(self, action: str, **more: Any) -> list[dict[str, Any]]:
        """Send an agent request, and return the list to which its reply will be appended."""
        return self.frame(pack({"v": 1, "action": action, "timeout_ms": 10_000, **more}))

    def frame(self, frame: bytes) -> list[dict[str, Any]]:
        replies: list[dict[str, Any]] = []
        self.requests.handle(frame, lambda sent: replies.append(unpack(sent, 1 << 20)), self.now_ms)
        return replies

    def step(self, sender: Member, message: Message) -> None:
        self.replica.step(sender, message, self.now_ms)

    def depose(self) -> None:
        """Depose this node: a peer replies to its poll, and then starts a newer epoch."""
        local, asked = self.replica.local, self.replica.peers.round
        state = local.promise, local.log.last, local.commit, 1, local.nodes, "backup", 100, True, 9_000, 1
        self.step(OTHER, PollReply(local.incarnation, asked, *state, "1-y", None))
        self.step(OTHER, Seal(Epoch(9, OTHER.store)))
        self.turn()

    def scores(self) -> list[int | None]:
        return [packet["score"] for packet in self.packets if "score" in packet]

    def orders(self, kind: str) -> list[Any]:
        return [packet[kind] for packet in self.packets if kind in packet]


@pytest.fixture
def node() -> Iterator[Node]:
    made = Node()
    made.turn(2)
    yield made
    made.close()


@pytest.fixture
def primary(node: Node) -> Node:
    reply = node.request("promote")
    node.turn(5)
    assert reply == [DONE] and node.replica.role == "primary"
    return node


@pytest.fixture
def three() -> Iterator[Node]:
    made = Node(("n1", "n2", "n3"))
    made.turn(2)
    yield made
    made.close()


# --- Promote and demote: answered when the score is in place ---


def test_promote_is_answered_only_after_its_score_was_confirmed(node: Node) -> None:
    """With one member, the iteration's own save completes the promotion, so the score is requested right away."""
    node.confirming = False
    reply = node.request("promote")
    node.turn()
    assert node.replica.role == "primary" and node.scores()[-1] == 1000
    newest = node.packets[-1]["order"]
    node.confirm(most=newest - 1)
    node.turn(20)
    assert reply == []
    node.confirm()
    node.turn()
    assert reply == [DONE]


def test_demote_is_answered_once_nothing_is_left_to_confirm(node: Node) -> None:
    node.request("promote")
    node.turn()
    node.confirming = False
    node.turn(3)
    node.guardian_orders.schedule_score_resend()  # a request that is in flight when the demote arrives
    node.turn()
    reply = node.request("demote")
    node.turn(10)
    assert node.replica.role == "backup" and reply == []
    node.confirm()
    node.turn()
    assert reply == [DONE]


def test_a_failed_score_write_does_not_hold_up_a_promote(node: Node) -> None:
    node.confirming = False
    reply = node.request("promote")
    node.turn(20)
    assert reply == []
    newest = [packet["order"] for packet in node.packets if "score" in packet][-1]
    node.guardian_end.send(json.dumps({"done": newest, "error": "crm_attribute failed"}).encode())
    node.turn()
    assert reply == [DONE]


def test_a_healthy_node_lowers_its_score_after_the_demote(primary: Node) -> None:
    reply = primary.request("demote")
    primary.turn(2)
    assert reply == [DONE] and primary.scores()[-1] == 1000
    primary.wait_ms(HANDOVER_MS + 100)
    assert primary.scores()[-1] == 100


def test_a_guardian_that_does_not_confirm_delays_the_answer_until_the_timeout_nears(node: Node) -> None:
    node.confirming = False
    reply = node.request("promote")
    node.wait_ms(9_400)
    assert reply == [] and node.replica.role == "primary"
    node.wait_ms(200)
    assert [answer["rc"] for answer in reply] == [0]


def test_promote_and_demote_are_idempotent(primary: Node) -> None:
    again = primary.request("promote")
    primary.turn()
    assert again == [DONE]
    for _ in range(2):
        reply = primary.request("demote")
        primary.turn(3)
        assert reply == [DONE]


def test_a_demote_waits_for_the_writes_in_flight(primary: Node) -> None:
    primary.replica.propose("client", msgpack.packb([0, 0, 0, "put", b"k", b"v"]))
    primary.request("demote")
    assert primary.replica.primary and primary.replica.primary.pending
    primary.turn()
    assert primary.answers == [("client", Result(0, 2))]


def test_a_promote_that_fails_drops_the_score_first_and_names_who_was_missed(three: Node) -> None:
    answered_blank(three)
    assert three.scores()[-1] == 10
    three.confirming = False
    three.replica.environment = three.replica.environment._replace(isolation_ms=60_000)
    reply = three.request("promote", timeout_ms=10_000)
    three.wait_ms(int(10_000 * PROMOTE_SHARE) - 2 * TURN_MS)
    assert reply == [] and three.replica.role == "candidate"
    three.turn(4)
    assert three.replica.role == "backup" and three.scores()[-1] is None
    assert reply == []  # Pacemaker may still have the old score
    three.confirm()
    three.turn()
    assert [answer["rc"] for answer in reply] == [1]
    assert "n2, n3" in reply[0]["reason"]


def test_a_demote_ends_a_promote_in_progress(three: Node) -> None:
    promote = three.request("promote")
    three.turn(3)
    demote = three.request("demote")
    three.turn(3)
    assert [answer["rc"] for answer in promote + demote] == [1, 0]
    assert not three.replica.leadership.promoted


def test_pending_actions_are_bounded(three: Node) -> None:
    replies = [three.request("promote") for _ in range(PENDING_MAX + 5)]
    assert [reply[0]["rc"] for reply in replies if reply] == [1] * 5
    assert three.request("monitor")[0]["rc"] == 0


def test_writes_in_flight_get_a_small_part_of_the_timeout(primary: Node) -> None:
    assert primary.replica.primary
    primary.replica.primary.pending[99] = "stuck"
    primary.request("demote", timeout_ms=60_000)
    primary.wait_ms(DRAIN_MS_MAX + 100)
    assert primary.replica.role == "backup"
    assert primary.answers[-1][1].status == "unknown"


# --- Deposed ---


@pytest.fixture
def deposed(primary: Node) -> Node:
    primary.depose()
    return primary


def test_deposed_primary_clears_its_score_at_once_and_its_monitor_returns_9(deposed: Node) -> None:
    assert deposed.scores()[-1] is None
    [reply] = deposed.request("monitor")
    assert reply["rc"] == 9 and re.search(SUPERSEDED, reply["reason"])


def test_a_role_that_stays_with_a_deposed_primary_is_reported_as_a_failure(deposed: Node) -> None:
    deposed.wait_ms(ROLE_MOVE_MS - 4 * TURN_MS)
    assert deposed.orders("fail") == []
    deposed.wait_ms(8 * TURN_MS)
    assert [bool(re.search(SUPERSEDED, why)) for why in deposed.orders("fail")] == [True]
    deposed.wait_ms(FAIL_AGAIN_MS)
    assert len(deposed.orders("fail")) == 1
    deposed.wait_ms(ROLE_MOVE_MS + 4 * TURN_MS)
    assert len(deposed.orders("fail")) == 2


@only_long
@pytest.mark.parametrize("told_by", ["nobody", "report", "monitor", "promote"])
def test_deposed_member_of_two_blocks_failover_until_it_restarts(deposed: Node, monkeypatch, told_by) -> None:
    monkeypatch.setattr(ReplicaState, "voters", (ME.store, OTHER.store))
    if told_by in ("monitor", "promote"):
        deposed.request(told_by, timeout_ms=500)
    deposed.wait_ms(2 * ROLE_MOVE_MS if told_by == "report" else 500)
    assert bool(deposed.orders("fail")) == (told_by == "report")
    deposed.request("demote")
    deposed.turn(2)
    obstacle = deposed.health.failover_blocker()
    assert (obstacle == Code.BLOCKED_RESTART_PENDING(node="n1")) == (told_by != "nobody")
    deposed.wait_ms(RESTART_MS)
    assert not deposed.health.failover_blocker()


def test_demote_clears_the_deposed_state(deposed: Node) -> None:
    reply = deposed.request("demote")
    deposed.turn(2)
    assert [answer["rc"] for answer in reply] == [0]
    deposed.wait_ms(2 * ROLE_MOVE_MS)
    assert deposed.orders("fail") == []
    assert deposed.request("monitor")[0]["rc"] == 0


# --- Monitor, probe, notify, reload, status ---


def test_a_monitor_reports_the_role(node: Node) -> None:
    assert node.request("monitor") == [{"v": 1, "rc": 0, "reason": "", "role": "backup"}]
    node.request("promote")
    node.turn(5)
    assert node.request("monitor") == [{"v": 1, "rc": 8, "reason": "", "role": "primary"}]


def test_degraded_states_are_reported_only_if_enabled(three: Node) -> None:
    assert three.request("monitor")[0]["rc"] == 0
    three.requests.use_degraded = True
    [reply] = three.request("monitor")
    assert reply["rc"] == 190 and "n2, n3" in reply["reason"]


def test_a_primary_short_of_members_is_degraded() -> None:
    node = found_three()
    node.requests.use_degraded = True
    [reply] = node.request("monitor")
    node.close()
    assert reply["rc"] == 191 and "2 of 3 in sync" in reply["reason"]


def found_three() -> Node:
    """Return the primary of three members. n2 has acknowledged everything, and n3 has long been silent."""
    node = Node(("n1", "n2", "n3"))
    node.request("promote")
    node.turn()
    answered_blank(node)
    epoch = node.replica.local.promise
    for peer in (OTHER, THIRD):
        node.step(peer, Sealed(epoch, START, 0, ("n1", "n2", "n3")))
    node.turn(2)
    for _ in range(100):
        node.step(OTHER, Ack(epoch, 1, 0))
        node.turn()
    assert node.replica.role == "primary"
    return node


def answered_blank(node: Node) -> None:
    """Deliver poll replies in which both peers are empty and have the same node list."""
    ask = next(message for _, message in node.sent if isinstance(message, Poll))
    blanks = PollReply(
        ask.incarnation, ask.round, Epoch(0, ""), START, 0, 0, ("n1", "n2", "n3"), "backup", 10, False, 0, 1, "x", None
    )
    for peer in (OTHER, THIRD):
        node.step(peer, blanks._replace(round=node.replica.peers.round, own_incarnation=peer.node))
    node.turn(2)


def test_a_probe_has_the_score_set_again(primary: Node) -> None:
    before = len(primary.scores())
    primary.request("monitor", probe=False)
    primary.turn(5)
    assert len(primary.scores()) == before
    primary.request("monitor", probe=True)
    primary.turn(5)
    assert primary.scores()[before:] == [1000]


def test_every_notify_is_answered_at_once(node: Node) -> None:
    assert node.request("notify") == [DONE]
    assert node.request("notify", type="pre", operation="promote", promote=["n2"])[0]["rc"] == 0
    assert node.request("notify", type=7, operation=["x"], promote={"a": None})[0]["rc"] == 0
    assert any(re.search(r"pre-promote.* n2", line) for line in node.log)


def test_a_reload_goes_to_the_guardian_unchanged(node: Node) -> None:
    settings = {"isolation_ms": "900", "degraded": None}
    assert node.request("reload", settings=settings)[0]["rc"] == 0
    node.turn()
    assert node.orders("reload") == [settings]
    assert node.replica.environment.isolation_ms == 1500  # until the guardian has checked them


def test_a_monitor_with_new_values_replaces_a_reload_that_never_came(node: Node) -> None:
    old: dict[str, Any] = {"isolation_ms": "900", "degraded": None}
    new = {**old, "isolation_ms": "1200"}
    for settings in (old, old, new, new):
        assert node.request("monitor", settings=settings)[0]["rc"] == 0
    node.request("monitor", probe=True)
    node.turn()
    assert node.orders("reload") == [new], "the first monitor had the values of the start"
    node.request("reload", settings=old)
    node.request("monitor", settings=old)
    node.turn()
    assert node.orders("reload") == [new, old]
    assert node.request("monitor", settings={"a": 1})[0]["rc"] == 1


@pytest.mark.parametrize("settings", [None, [], {"a": 1}, {"a": b"x"}, {"a": {}}, {b"a": "x"}])
def test_a_reload_of_anything_else_is_refused(node: Node, settings: Any) -> None:
    assert node.request("reload", settings=settings)[0]["rc"] == 1
    node.turn()
    assert node.orders("reload") == []


def test_status_is_one_line_of_text(node: Node) -> None:
    [reply] = node.request("status")
    assert reply["rc"] == 0 and reply["status"] == f"backup, epoch 0, {Code.BOOTSTRAP_READY()}"


NOISE = {
    "noise": (b"\xc1\xff", "msgpack"),
    "nothing": (b"", "msgpack"),
    "a list": (pack([1, 2]), "version 1"),
    "another version": (pack({"v": 2, "action": "monitor", "timeout_ms": 1}), "versions"),
    "no timeout": (pack({"v": 1, "action": "monitor"}), "timeout_ms"),
    "a timeout of text": (pack({"v": 1, "action": "monitor", "timeout_ms": "1"}), "timeout_ms"),
    "true for a timeout": (pack({"v": 1, "action": "monitor", "timeout_ms": True}), "timeout_ms"),
    "no time at all": (pack({"v": 1, "action": "monitor", "timeout_ms": 0}), "timeout_ms"),
    "all the time": (pack({"v": 1, "action": "promote", "timeout_ms": 2**63}), "timeout_ms"),
    "no action": (pack({"v": 1, "timeout_ms": 1}), "action None"),
    "an unknown action": (pack({"v": 1, "action": "explode", "timeout_ms": 1}), "action 'explode'"),
    "a list for an action": (pack({"v": 1, "action": ["monitor"], "timeout_ms": 1}), "action"),
    "too much": (pack({"v": 1, "action": "x" * 10_000, "timeout_ms": 1}), "8192"),
}


@pytest.mark.parametrize("name", NOISE)
def test_a_malformed_request_is_refused_with_a_reason(node: Node, name: str) -> None:
    frame, words = NOISE[name]
    [reply] = node.frame(frame)
    assert reply["rc"] == 1 and words in reply["reason"]


# --- Attributes ---


def test_attributes_are_written_once_the_role_is_stable(primary: Node) -> None:
    assert primary.orders("attributes") == []
    primary.wait_ms(ATTRIBUTE_QUIET_MS + 100)
    state = {"food-state": "primary, epoch 1, 1 of 1 in sync", "food-store": "a, start 1", "food-secret": None}
    state |= {"food-health": "ok", "food-problems": "none", "food-writes": "accepted"}
    state |= {"food-timeline": None, "#food-timeline": None}
    assert primary.orders("attributes") == [state | {"food-keys": ""}]
    primary.wait_ms(5_000)
    assert len(primary.orders("attributes")) == 1
    primary.guardian_orders.keys_text = "keys 01020304 from /key"
    primary.wait_ms(100)
    assert primary.orders("attributes")[1:] == [state | {"food-keys": "keys 01020304 from /key"}]


def test_a_changed_secret_has_an_attribute_while_it_lasts(primary: Node) -> None:
    for complaints, value in (([Code.SECRET_CHANGED(file="/key")], "changed"), ([], None)):
        primary.health.guardian_conditions = complaints
        primary.wait_ms(ATTRIBUTE_QUIET_MS + 200)
        assert primary.orders("attributes")[-1]["food-secret"] == value


def test_a_new_secret_names_how_many_users_it_concerns(primary: Node) -> None:
    pending = Code.SECRET_PENDING(name="01020304", file="/key", nodes="n2")
    primary.health.guardian_conditions = [pending]
    assert pending in primary.health.conditions(0)
    primary.replica.local.state.access.by_key = {b"a": "billing", b"b": "billing", b"c": "shop"}
    assert pending.followed_by(Code.SECRET_ENDS_KEYS(users="2 users")) in primary.health.conditions(0)


def test_the_guardian_is_told_every_role(primary: Node) -> None:
    primary.request("demote")
    primary.turn(3)
    assert primary.orders("role")[0] == "backup" and primary.orders("role")[-2:] == ["primary", "backup"]


# --- The agent's frames ---


@pytest.mark.parametrize("name", GOLDEN["requests"])
def test_the_agents_golden_requests_are_understood(node: Node, name: str) -> None:
    reply = node.frame(bytes.fromhex(GOLDEN["requests"][name]["hex"]))
    node.turn(5)
    assert [answer["rc"] for answer in reply] == [0]


def reply_frame(node: Node, action: str) -> str:
    frames: list[bytes] = []
    node.requests.handle(pack({"v": 1, "action": action, "timeout_ms": 1000}), frames.append, node.now_ms)
    return frames[0].hex()


def test_the_golden_replies_are_what_the_daemon_says(node: Node) -> None:
    golden = {name: frame["hex"] for name, frame in GOLDEN["replies"].items()}
    assert reply_frame(node, "monitor") == golden["backup"]
    node.request("promote")
    node.turn(5)
    assert reply_frame(node, "monitor") == golden["primary"]
    node.depose()
    node.replica.leadership.failure = "another node is primary"
    assert reply_frame(node, "monitor") == golden["deposed"]


def test_the_golden_reply_of_a_degraded_backup() -> None:
    node = found_three()
    node.step(OTHER, Heartbeat(Epoch(9, OTHER.store), Position(Epoch(9, OTHER.store), 50), 1, 0))
    node.replica.leadership.demote(node.now_ms, 0)
    node.turn()
    node.requests.use_degraded = True
    reply = node.request("monitor")[0]
    node.close()
    assert reply["rc"] == 190 and list(reply) == ["v", "rc", "reason", "role"]


# --- Peer checks ---


def test_guardian_checks_the_peer_that_the_core_names(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    checks, seen = node.replica.peer_checks, list[PeerCheck | None]()
    monkeypatch.setattr(checks, "start_due_check", lambda now_ms: None if node.orders("look") else "n2")
    monkeypatch.setattr(checks, "on_result", lambda look, now_ms: seen.append(look))
    node.turn(3)
    assert node.orders("look") == ["n2"]
    found = {"node": "n2", "stopped": False, "off": False, "absent": False, "fenced": [7], "operation": [1, 2]}
    found |= {"ended": False, "fencing_failed": "", "fencing_disabled": True, "lost": False, "joins": None}
    found |= {"left": False, "maintenance": False, "former": None, "began": None, "pending": [], "fencing_remedy": ""}
    for process in (["b", 3], None):
        node.guardian_orders.on_peer_check(found | {"process": process}, node.now_ms)
    node.guardian_orders.on_peer_check(None, node.now_ms)
    first = PeerCheck("n2", ProcessId("b", 3), False, False, False, False, (7,), "", True, (1, 2))
    assert seen == [first, first._replace(process=None), None]


@pytest.mark.parametrize(
    "stores", ["voters", "extra_quorum_stores"], ids=["a list of two", "a change of it is under way"]
)
def test_member_of_two_registers_exit_attributes(primary: Node, monkeypatch: pytest.MonkeyPatch, stores: str) -> None:
    """The peer needs them to be promoted: Pacemaker stops what is left of this instance only after that promotion."""
    primary.wait_ms(ATTRIBUTE_QUIET_MS + 100)
    assert primary.orders("will") == [{}]
    monkeypatch.setattr(ReplicaState, stores, ("a", "b"))
    primary.turn(2)
    assert primary.orders("will")[-1] == {"food-store": "a, start 1, ended"}


# --- Started outside Pacemaker ---


@pytest.fixture
def outside() -> Iterator[Node]:
    made = Node(external=True)
    made.wait_ms(2_000)
    yield made
    made.close()


def guardian_adopts(node: Node, name: str | None = "food") -> None:
    node.requests.on_adopted(name)


def test_only_an_adopted_daemon_requests_peer_checks(outside: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outside.replica.peer_checks, "start_due_check", lambda now_ms: "n2")
    outside.turn(3)
    assert outside.orders("look") == []
    guardian_adopts(outside)
    outside.wait_ms(ATTRIBUTE_QUIET_MS + 100)
    assert outside.orders("look")
    (attributes,) = outside.orders("attributes")
    assert attributes["food-store"] == "a, start 1, external", "so that nobody takes its stop for its end"


def test_a_daemon_that_was_not_adopted_is_not_running(outside: Node) -> None:
    assert outside.request("monitor") == [{"v": 1, "rc": 7, "reason": Code.NOT_ADOPTED().text, "role": "backup"}]
    assert outside.request("promote")[0]["rc"] == 7
    assert outside.scores() == [] and outside.orders("attributes") == [] and outside.orders("fail") == []
    assert outside.replica.desired_score.score is None, "so no other node waits for it to be promoted"
    assert outside.request("status")[0]["status"].endswith(f"{Code.NOT_ADOPTED()}; {Code.BOOTSTRAP_READY()}")


def test_an_adopt_is_answered_when_the_guardian_has_it_and_the_score_comes_at_once(outside: Node) -> None:
    outside.confirming = False
    reply = outside.request("adopt", settings={"degraded": "true"})
    outside.turn(3)
    assert outside.orders("adopt") == [{"degraded": "true"}] and reply == []
    guardian_adopts(outside, "other")
    outside.confirm()
    outside.turn(2)
    assert reply == [DONE]
    assert outside.scores() == [10] and outside.request("monitor")[0]["rc"] == 0
    outside.wait_ms(ATTRIBUTE_QUIET_MS + 100)
    names = [f"other-{name}" for name in ("store", "state", "problems", "health", "writes", "keys", "secret")]
    assert list(outside.orders("attributes")[0]) == [*names, "other-timeline"]


def test_readopted_node_requests_score_and_attributes_again(outside: Node) -> None:
    """Nothing has changed since, but the release deleted them."""
    for _ in range(2):
        guardian_adopts(outside)
        outside.wait_ms(ATTRIBUTE_QUIET_MS + 100)
        guardian_adopts(outside, None)
        outside.wait_ms(ATTRIBUTE_QUIET_MS + 100)
    assert outside.scores() == [10, 10]
    first, again = outside.orders("attributes")
    assert first == again


def test_an_adopt_that_the_guardian_refuses_says_why(outside: Node) -> None:
    outside.confirming = False
    reply = outside.request("adopt", settings={})
    outside.turn()
    order = outside.packets[-1]["order"]
    outside.guardian_end.send(json.dumps({"done": order, "error": "the start has ended"}).encode())
    outside.turn()
    assert [answer["rc"] for answer in reply] == [1] and "the start has ended" in reply[0]["reason"]
    assert outside.request("monitor")[0]["rc"] == 7


def test_release_demotes_and_is_the_last_request_to_the_guardian(outside: Node) -> None:
    guardian_adopts(outside)
    outside.turn(2)
    outside.request("promote")
    outside.turn(5)
    assert outside.replica.role == "primary"
    outside.confirming = False
    reply = outside.request("release")
    outside.turn(3)
    assert outside.replica.role == "backup" and outside.packets[-1].get("release") and reply == []
    assert outside.request("adopt", settings={})[0]["rc"] == 1, "the release comes first"
    outside.wait_ms(2_000)
    assert "release" in outside.packets[-1], "no score and no attribute after it"
    guardian_adopts(outside, None)
    outside.confirm()
    outside.turn()
    assert reply == [DONE]
    assert outside.request("monitor")[0]["rc"] == 7 and outside.replica.desired_score.score is None


def test_a_release_that_the_guardian_does_not_carry_out_is_an_error(outside: Node) -> None:
    guardian_adopts(outside)
    outside.turn(2)
    outside.confirming = False
    reply = outside.request("release")
    outside.wait_ms(9_600)
    assert [answer["rc"] for answer in reply] == [1] and "release" in reply[0]["reason"]


def test_a_daemon_started_by_pacemaker_is_neither_adopted_nor_released(node: Node) -> None:
    for action in ("adopt", "release"):
        assert node.request(action, settings={})[0]["rc"] == 2


@pytest.mark.parametrize("ends", ["ready", "late", "promoted"])
def test_demote_waits_for_the_handover_up_to_a_timeout(
    primary: Node, monkeypatch: pytest.MonkeyPatch, ends: str
) -> None:
    monkeypatch.setattr(SuccessorWait, "awaited_node", lambda *_: "n2")
    reply = primary.request("demote")
    primary.wait_ms(int(10_000 * HANDOVER_SHARE) - 500)
    assert not reply and primary.replica.primary and not primary.replica.primary.draining
    if ends == "ready":
        monkeypatch.setattr(SuccessorWait, "awaited_node", lambda *_: "")
    elif ends == "promoted":
        primary.request("promote")
    primary.wait_ms(400 if ends == "ready" else 900)
    assert primary.replica.role == ("primary" if ends == "promoted" else "backup")
    assert any("timed out" in line for line in primary.log) == (ends == "late")
    primary.wait_ms(HANDOVER_MS)
    assert ends == "promoted" or reply[0]["rc"] == 0


@pytest.mark.parametrize("fields", [{}, {"by_hand": True}, {"outdated": True}])
def test_only_a_demote_that_a_promote_can_follow_offers_the_role(primary: Node, monkeypatch, fields) -> None:
    offers_ms = []
    monkeypatch.setattr(
        primary.replica.leadership, "demote", lambda now_ms, drain_ms, offer_ms: offers_ms.append(offer_ms)
    )
    primary.request("demote", **fields)
    assert offers_ms == [0 if fields else 10_000 * HANDOVER_SHARE]
