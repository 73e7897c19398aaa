"""Tests for client requests: each kind reaches the core, and a malformed request gets a descriptive error."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import ANY

import pytest
from support.blank import blank
from support.commands import put

from food.core.environment import Environment
from food.core.open_save import WAITING_BYTES_MAX
from food.core.raft.messages import Epoch, Heartbeat, Member, MemberList, Position
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.state import callers
from food.core.state.machine import Result
from food.daemon import daemon as daemon_module
from food.daemon.clients import requests as client_requests
from food.daemon.clients.requests import ClientRequest, ClientRequests
from food.daemon.clock import Clock
from food.daemon.daemon import Daemon
from food.daemon.health.food_state import NodeHealth
from food.daemon.keepalive import Keepalive
from food.daemon.latency import Latency
from food.daemon.memory.reply_backlog import ReplyBacklog
from food.daemon.net.dropped_frames import DroppedFrames
from food.shared.security.encryption_keys import derive
from food.shared.wire.codec import pack, unpack
from food.shared.wire.status import NodeStatus

KINDS = "kind and body"
KEYS = derive(bytes(64), "food", "/key")


class Node:
    """A backup's ClientRequests, with a fake transport that records the replies."""

    def __init__(self) -> None:
        self.clients, self.local_clients = cast(Any, "clients"), cast(Any, "client.sock")
        self.keys, self.reads = KEYS, True
        self.answers: list[list[Any]] = []
        self.reply_backlog = ReplyBacklog(1 << 20)
        environment = Environment(("n1", "n2"), 1_500)
        self.replica = Replica(ReplicaState(blank(Member("n1", "a")), "nonce", environment), 0)
        self.dropped = DroppedFrames()
        self.requests = ClientRequests(
            self.replica,
            NodeHealth(self.replica),
            cast(Any, self),
            SimpleNamespace(save_latency=Latency()),
            self.dropped,
        )

    def reply(self, socket: object, route: list[bytes], frame: bytes, reader: object) -> bool:
        assert route == [b"route"]
        self.answers.append(unpack(frame, 1 << 20))
        return self.reads

    def client_endpoint(self, node: str) -> str:
        return f"{node}:10001"

    def ask(self, request: Any, socket: Any = None) -> list[Any]:
        """Handle a request and return its reply, whether it comes from the handler or from the core."""
        self.requests.handle(socket or self.clients, [b"route", pack(request)], 0)
        for whose, result in self.replica.ready(0).replies:
            assert isinstance(whose, ClientRequest)
            self.requests.reply(whose, result)
        self.requests.end_iteration()
        (answer,) = self.answers
        self.answers.clear()
        return answer


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.mark.parametrize(
    "request_", [["w", put()], ["r", ["get", b"k"]], ["m", ["add", 1, "n2", "b", False]], ["i", 1 << 20]]
)
def test_a_backup_says_that_it_is_not_the_primary(node: Node, request_: list[Any]) -> None:
    assert node.ask([7, *request_]) == [7, "not_primary", {"text": ANY, "node": "n1"}]
    primary = Member("n2", "b")
    node.replica.peers.known[primary.store] = cast(Any, None)  # a backup follows only nodes that have answered it
    epoch = Epoch(1, primary.store)
    node.replica.step(primary, Heartbeat(epoch, Position(epoch, 1), 0, 1), 0)
    assert node.ask([8, *request_]) == [8, "not_primary", {"text": ANY, "node": "n1", "primary": "n2:10001"}]


def test_empty_node_refuses_reads_and_accepts_bootstrap_nodes(node: Node) -> None:
    assert node.ask([1, "s", ["get", b"k"]]) == [1, "no_quorum", {"text": ANY}]
    assert node.ask([2, "m", ["found", ["n2", "n1"]]]) == [2, 0, ["n1", "n2"]]


def test_the_parts_of_a_batch_are_answered_together_and_each_as_it_would_be_alone(node):
    parts = [[1, "w", put()], [2, "s", ["get", b"k"]], [3, "w", "text"], [4, "r", []]]
    number, status, answers = node.ask([9, "b", parts])
    assert (number, status, sorted(answers)) == (9, 0, [node.ask(part) for part in parts])
    assert [answer[:2] for answer in node.ask([9, "b", [[1, "k", None], [2, "b", parts]]], node.local_clients)[2]] == [
        [1, "bad_request"],
        [2, "bad_request"],
    ]


@pytest.mark.parametrize("parts", [[], None, [1], [[1, "w", put()], ["x", "w", put()]], [[1, "w", put()]] * 129])
def test_no_part_of_a_malformed_batch_is_executed(node, parts):
    assert node.ask([9, "b", parts])[:2] == [9, "bad_request"]


def test_an_empty_node_has_nothing_that_could_survive(node: Node) -> None:
    _, status, fields = node.ask([3, "m", ["survive"]])
    assert status == "refused" and "foodctl member survive" in fields["text"]


def test_a_member_list_is_answered_in_three_parts(node: Node) -> None:
    """The wire protocol promises clients exactly these three fields."""
    members = MemberList(3, "cluster", (Member("n1", "a"),), away=("n2",), replaces=("former",))
    node.requests.reply(ClientRequest(node.clients, [b"route"], 5), Result(0, members))
    assert node.answers == [[5, 0, [3, "cluster", [["n1", "a"]]]]]


def test_only_local_clients_get_the_keys(node: Node) -> None:
    assert node.ask([1, "k", None]) == [1, "bad_request", {"text": ANY}]
    number, status, found = node.ask([2, "k", None], node.local_clients)
    assert (number, status, found["secret"]) == (2, 0, KEYS.client)


@pytest.mark.parametrize(
    ("request_", "number", "words"),
    [
        ([], 0, "[id, kind, body]"),
        (["7", "w", b""], 0, "[id, kind, body]"),
        ([7, "x", None], 7, KINDS),
        ([7, ["w"], b""], 7, KINDS),
        ([7, "w", "text"], 7, KINDS),
        ([7, "r", []], 7, KINDS),
        ([7, "m", ["found", []]], 7, KINDS),
        ([7, "m", ["found", [1]]], 7, KINDS),
    ],
)
def test_a_malformed_request_is_answered_and_counted(node: Node, request_: Any, number: int, words: str) -> None:
    answered, status, value = node.ask(request_)
    assert (answered, status) == (number, "bad_request") and words in value["text"]
    assert [(value["text"] in kind, count) for kind, count in node.dropped.counts.items()] == [(True, 1)]


def test_answered_writes_and_reads_are_counted_with_their_time(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    clock, asked = [100.0], list[ClientRequest]()
    monkeypatch.setattr(client_requests, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(client_requests, "node_status", lambda *_: NodeStatus())
    monkeypatch.setattr(node.replica, "propose", lambda request, *_: asked.append(request))
    monkeypatch.setattr(node.replica, "read", lambda request, *_: asked.append(request))
    for kind, body in (("w", b""), ("w", b""), ("w", b""), ("r", ["get", b"k"])):
        node.requests.end_iteration()
        node.requests.handle(node.clients, [b"route", pack([1, kind, body])], 0)
        clock[0] += 1
    node.requests.end_iteration()
    clock[0] += 0.5
    results = [Result(0, 7), Result(0, 8), Result("unknown", {}), Result(0, None)]
    for request, result in zip(asked, results, strict=True):
        node.requests.reply(request, result)
    node.answers.clear()
    _, _, found = node.ask([2, "i", None])
    assert (found["writes"], found["reads"]) == ([2, 4.5 + 3.5], [1, 1.5])
    assert [bucket for bucket in found["write_buckets"] if bucket[1]] == [[4.096, 1], [8.192, 1]]


def test_new_primary_notifies_clients_that_are_waiting_for_one(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_requests, "node_status", lambda replica, *_: NodeStatus(role=replica.role))
    for number, body, now_ms in ((1, 1, 0), (2, None, 100), (3, 1, 100)):
        node.requests.handle(node.clients, [b"route", pack([number, "i", body])], now_ms)
    node.requests.end_iteration()
    node.requests.notify_primary_waiters(110)
    assert [(number, found["role"]) for number, _, found in node.answers] == [(n, "backup") for n in (1, 2, 3)]
    node.answers.clear()
    monkeypatch.setattr(Replica, "role", "primary")
    monkeypatch.setattr(Replica, "serves_clients", True)
    node.requests.handle(node.clients, [b"route", pack([4, "i", 1])], 160)
    node.requests.notify_primary_waiters(160)
    node.requests.notify_primary_waiters(170)
    assert [(number, found["role"]) for number, _, found in node.answers] == [(4, "primary"), (3, "primary")]


def test_undeliverable_reply_is_counted(node: Node) -> None:
    node.reads = False
    node.requests.reply(ClientRequest(node.clients, [b"route"], 1), Result(0, None))
    assert [*node.dropped.counts.values()] == [1]


def test_a_watcher_that_has_disconnected_causes_no_warning(node):
    node.reads = False
    node.requests.reply(ClientRequest(node.clients, [b"route"], 1, "e"), Result(0, ["c", 1, []]))
    assert not node.dropped.counts


def test_unread_replies_of_other_clients_do_not_keep_changes_from_a_gateway(node):
    backlog = node.reply_backlog
    backlog.reserve(backlog.reader(node.clients, b"other"), backlog.bytes_max)
    own = backlog.reader(node.clients, b"route")
    for caller, own_bytes in ((callers.ROOT, 0), (callers.GATEWAY, 0), (callers.GATEWAY, backlog.bytes_max)):
        backlog.reserve(own, own_bytes)
        request = ClientRequest(node.clients, [b"route"], 1, "e", reader=own, caller=caller)
        node.requests.reply(request, Result(0, ["c", 2, [[b"k", bytes(100_000)]]]))
    assert [status for _, status, _ in node.answers] == ["busy", 0, "busy"]


def daemon_with_100_requests(node: Node, beats: list[int]) -> Daemon:
    requests = [[b"route", pack([number, "s", ["get", b"k"]])] for number in range(100)]
    sockets = {"clients": node.clients, "local_clients": node.local_clients, "receive": lambda socket, unread: requests}
    sockets |= {"gateway": SimpleNamespace(by_descriptor={}), "monitor": SimpleNamespace(descriptor=None)}
    daemon = Daemon.__new__(Daemon)
    vars(daemon).update(
        _pipe=SimpleNamespace(fileno=lambda: -1, feed_watchdog=beats.append),
        _transport=SimpleNamespace(published=None, peers=None, agent=None, reply_backlog=None, **sockets),
        replica=node.replica,
        _client_requests=node.requests,
        _control_sources=set(),
        _needs_upkeep=False,
        _witness=SimpleNamespace(descriptors=()),
        _handled=0,
        _clock=Clock(),
        _keepalive=Keepalive(),
    )
    return daemon


def test_handling_many_requests_feeds_the_watchdog(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The daemon feeds the watchdog between requests, and between replies."""
    monkeypatch.setattr(daemon_module, "monotonic_ms", lambda: 0)
    beats: list[int] = []
    daemon = daemon_with_100_requests(node, beats)
    daemon._receive({node.clients}, 0)
    assert len(beats) >= 5
    beats.clear()
    for request, result in node.replica.ready(0).replies:
        daemon.reply(request, result)
    assert len(node.answers) == 100 and len(beats) >= 5


def test_slow_requests_are_received_over_several_iterations(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    replies = node.replica.local.outbox.ready.replies
    monkeypatch.setattr(daemon_module, "monotonic_ms", lambda: len(replies) * daemon_module.RECEIVE_MS_MAX // 10)
    daemon_with_100_requests(node, [])._receive({node.clients}, 0)
    assert len(replies) == 10


def test_no_further_request_is_read_once_the_queue_of_an_open_save_is_full(node: Node) -> None:
    node.replica.waiting.add(lambda now_ms: None, WAITING_BYTES_MAX)
    daemon_with_100_requests(node, [])._receive({node.clients}, 0)
    assert len(node.replica.local.outbox.ready.replies) == 1


def test_a_result_that_watches_share_is_encoded_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    monkeypatch.setattr(client_requests, "pack", lambda value: sizes.append(len(pack(value))) or pack(value))
    results = [Result(0, ["c", 9, [[key, None, 9]] * 1_000]) for key in (b"a", b"b")]
    for number in range(300):
        node.requests.reply(ClientRequest(node.clients, [b"route"], number, "e"), results[number % 2])
    assert node.answers == [[number, 0, results[number % 2].value] for number in range(300)]
    assert sum(size > 1_000 for size in sizes) == 2
    node.requests.end_iteration()
    assert not node.requests._packed_results
