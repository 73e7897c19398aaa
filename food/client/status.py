"""What a node says about itself and the others: its answer to a request of kind "i", as food/daemon/status.py makes it.

Answers come from the network, perhaps from another version of food. A field that is missing or has another type is
None, or empty where that is the natural value, so the rest of the client and foodctl need no such checks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

AT_MS_MAX = 253_402_300_800_000  # the year 10000: no calendar goes beyond


WRITES = "writes"  # the kind of trouble of a primary that acknowledges nothing


class Trouble(NamedTuple):
    """Something that is amiss by a node's food-state. deploy/handbook/monitoring.md lists the kinds."""

    kind: str
    text: str


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """One store, as the answering node sees it. A node whose disk was replaced has two of them for a while."""

    node: str
    store: str  # "": the node has never answered
    voting: bool | None = None
    answers: bool = False
    endpoint: str | None = None  # where the node listens for clients
    role: str | None = None
    epoch: int | None = None
    last: int | None = None  # the index of its last log entry
    lag: int | None = None  # how many entries it lacks
    score: int | None = None
    since_s: float | None = None  # how long it has had its role
    state: str = ""
    away: bool = False  # no member at present, but it becomes one by itself when it returns
    received: Mapping[str, Any] = field(default_factory=dict)  # all fields as they came, for JSON output
    renamed_to: str | None = None  # `node` is its name in the member list, and this is what the node is called now
    advice: str = ""  # only in `NodeStatus.stores`: how to bring a renamed node's new name into the member list
    troubles: tuple[Trouble, ...] = ()

    @property
    def in_sync(self) -> bool:
        return self.answers and self.state in ("in sync", "primary")


class Usage(NamedTuple):
    """How full the store is, in bytes as the quota counts them."""

    size: int
    quota: int
    reason: str  # what sets the quota
    remedy: str  # what makes room
    full: bool  # writes that need room are refused

    @property
    def percent(self) -> int:
        return 100 * self.size // self.quota if self.quota > 0 else 100


class Importing(NamedTuple):
    """An import from an etcd snapshot that is unfinished. Until it is, no key is served."""

    keys: int  # that are there
    announced: int
    giving_up: bool


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node's answer."""

    node: str | None
    role: str | None
    epoch: int | None
    last: int | None
    revision: int | None
    cluster: str | None
    primary_node: str | None  # which node this one takes for the primary, and where that listens for clients
    primary_endpoint: str | None
    version: str | None  # of food; None: of a time before nodes told it
    store: str
    member_list: int  # the number of the member list; 0: the cluster is not founded
    member_list_pending: bool  # that list is not committed yet, and may never be
    why: str | None  # the reason for the node's promotion score
    no_space: str | None
    keys: str | None
    state_hash: str | None  # of all keys and leases; hexadecimal
    refused: Mapping[Any, Any]  # how many connections it has refused lately, by reason
    differing: tuple[str, ...]  # nodes whose state has another content than this node's, at the same entry of the log
    saves: tuple[int, float] | None  # how often this daemon has written to its disk, and the seconds that this took
    writes: tuple[int, float] | None  # the same for the writes of clients that it has answered, and for their reads
    reads: tuple[int, float] | None
    failures: int | None  # how often food has failed on this node since the machine's start
    members: tuple[MemberStatus, ...]
    # By member's node: why its loss would stop writes, or "". Only a primary tells, and not that of a single member.
    failover: Mapping[str, str] = field(default_factory=dict)
    unpromoted: str | None = None  # it is ready, but Pacemaker promotes nobody: why, and what to do
    usage: Usage | None = None
    resident_bytes: int | None = None  # of memory that the daemon's process takes, and how much it may take
    memory_limit_bytes: int | None = None
    # By parameter, in seconds since 1970: from when on a certificate of the etcd port should be renewed, and its end.
    expiries: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    users_on: bool | None = None
    denied: int | None = None  # requests that this process has denied to users
    importing: Importing | None = None

    @property
    def failover_ready(self) -> bool | None:
        """Whether writes would go on after the loss of any one node, as far as food sees. None: it does not tell."""
        return not any(self.failover.values()) if self.failover else None

    @property
    def stores(self) -> list[MemberStatus]:
        """`members` with one row for each store, under its node's present name. A renamed node has two rows there."""
        rows = {(member.node, member.store): member for member in self.members}
        for listed in self.members:
            if listed.renamed_to and (present := rows.get((listed.renamed_to, listed.store))):
                rows.pop((listed.node, listed.store), None)
                advice = present.state.removeprefix(f"{listed.state}; ")
                merged = replace(listed, node=present.node, endpoint=present.endpoint, renamed_to=None, advice=advice)
                rows[present.node, present.store] = merged
        return list(rows.values())

    @property
    def troubles(self) -> dict[str, tuple[Trouble, ...]]:
        """By node: this one's, and those of the nodes that answer it."""
        return {member.node: member.troubles for member in self.stores if member.troubles}

    @property
    def writes_wait(self) -> str:
        """Why the primary that this node is, or follows, acknowledges nothing; "" if it does."""
        return dict(self.troubles.get(self.primary_node or "", ())).get(WRITES, "")

    @property
    def reaches_majority(self) -> bool:
        voting = [member for member in self.members if member.voting]
        return 2 * sum(member.answers for member in voting) > len(voting)

    @property
    def reaches_primary(self) -> bool:
        """Whether this node reaches a majority and a primary. `primary_node` may have died since."""
        return self.reaches_majority and any(member.answers and member.role == "primary" for member in self.members)


def parse(answer: Any) -> NodeStatus:
    fields, own, primary = _map(answer), _map(_map(answer).get("self")), _map(_map(answer).get("primary"))
    rows = fields.get("members")
    return NodeStatus(
        node=_text(fields.get("node")),
        role=_text(fields.get("role")),
        epoch=_epoch(fields.get("epoch")),
        last=_whole(fields.get("last")),
        revision=_whole(fields.get("revision")),
        cluster=_text(fields.get("cluster")),
        primary_node=_text(primary.get("node")),
        primary_endpoint=_text(primary.get("endpoint")),
        version=_text(own.get("version")),
        store=_text(own.get("store")) or "",
        member_list=_whole(own.get("member_list")) or 0,
        member_list_pending=own.get("member_list_pending") is True,
        why=_text(own.get("why")),
        no_space=_text(own.get("no_space")),
        keys=_text(own.get("keys")),
        state_hash=_text(own.get("state_hash")),
        refused=_map(own.get("refused")),
        differing=tuple(row["node"] for row in filter(_names_a_node, _list(rows)) if row.get("differs")),
        saves=_timed(fields.get("saves")),
        writes=_timed(fields.get("writes")),
        reads=_timed(fields.get("reads")),
        failures=_whole(fields.get("failures")),
        users_on=users_on if type(users_on := fields.get("users_on")) is bool else None,
        denied=_whole(fields.get("denied")),
        members=tuple(map(_member, filter(_names_a_node, _list(rows)))),
        failover=_texts(fields.get("failover")),
        unpromoted=_text(own.get("unpromoted")),
        usage=_usage(_whole(fields.get("size")), _map(fields.get("quota"))),
        resident_bytes=_whole(_map(own.get("memory")).get("resident")),
        memory_limit_bytes=_whole(_map(own.get("memory")).get("limit")),
        expiries=_expiries(_map(fields.get("expiries"))),
        importing=_importing(fields.get("import")),
    )


def _importing(told: Any) -> Importing | None:
    match told:
        case {"keys": int(keys), "announced": int(announced), "giving_up": bool(giving_up)}:
            return Importing(keys, announced, giving_up)
    return None


def _expiries(told: dict[Any, Any]) -> dict[str, tuple[int, int]]:
    pairs = {name: both for name, both in told.items() if type(name) is str and isinstance(both, list | tuple)}
    return {
        name: (both[0], both[1])
        for name, both in pairs.items()
        if len(both) == 2 and all(type(one) is int and 0 <= one < AT_MS_MAX // 1000 for one in both)
    }


def _usage(size: int | None, quota: dict[Any, Any]) -> Usage | None:
    limit = _whole(quota.get("bytes"))
    if size is None or limit is None:
        return None
    reason, remedy = (_text(quota.get(name)) or "" for name in ("reason", "remedy"))
    return Usage(size, limit, reason, remedy, quota.get("full") is True)


class Promotion(NamedTuple):
    """A node became primary."""

    epoch: int
    node: str
    former: str  # the primary before; "" if unknown
    why: str  # what had happened to that one
    at_ms: int  # since 1970, by the new primary's clock
    unserved_ms: int  # how long nobody had served; -1 if unknown


def parse_history(answer: Any) -> list[Promotion]:
    """Raises ValueError."""
    match answer:
        case [*rows]:
            return [_promotion(row) for row in rows]
    raise ValueError("a history is a list")


def _promotion(row: Any) -> Promotion:
    match row:
        case [int(epoch), str(node), str(former), str(why), int(at_ms), int(unserved_ms)] if 0 <= at_ms < AT_MS_MAX:
            return Promotion(epoch, node, former, why, at_ms, unserved_ms)
    raise ValueError("a promotion is [epoch, node, former, why, at_ms, unserved_ms]")


def _names_a_node(row: Any) -> bool:
    return isinstance(row, dict) and isinstance(row.get("node"), str)


def _member(row: dict[Any, Any]) -> MemberStatus:
    voting, since_s = row.get("voting"), row.get("since_s")
    return MemberStatus(
        node=row["node"],
        store=_text(row.get("store")) or "",
        voting=voting if isinstance(voting, bool) else None,
        answers=row.get("answers") is True,
        endpoint=_text(row.get("endpoint")),
        role=_text(row.get("role")),
        epoch=_epoch(row.get("epoch")),
        last=_whole(row.get("last")),
        lag=_whole(row.get("lag")),
        score=_whole(row.get("score")),
        since_s=since_s if isinstance(since_s, int | float) else None,
        state=_text(row.get("state")) or "",
        away=row.get("away") is True,
        received=row,
        renamed_to=_text(row.get("renamed_to")),
        troubles=tuple(Trouble(*one) for one in _list(row.get("troubles")) if [*map(type, _list(one))] == [str, str]),
    )


def _map(value: Any) -> dict[Any, Any]:
    return value if isinstance(value, dict) else {}


def _texts(value: Any) -> dict[str, str]:
    return {name: text for name, text in _map(value).items() if isinstance(name, str) and isinstance(text, str)}


def _list(value: Any) -> list[Any]:
    return [*value] if isinstance(value, list | tuple) else []


def _timed(value: Any) -> tuple[int, float] | None:
    match value:
        case [int(number), int(seconds) | float(seconds)]:
            return number, float(seconds)
    return None


def _text(value: Any) -> str | None:
    return value if isinstance(value, str) else None


def _whole(value: Any) -> int | None:
    return value if type(value) is int else None


def _epoch(value: Any) -> int | None:
    """An epoch's number. A node gives its own epoch as [number, store], and a member's as the number alone."""
    return _whole(value[0] if isinstance(value, list) and value else value)


@dataclass(frozen=True)
class Status:
    """What the client learned by asking every node that it knows."""

    leader: str | None  # the primary's endpoint
    answers: Mapping[str, dict[str, Any] | None]  # by endpoint, as they came; None: no answer
    failed: Mapping[str, str] = field(default_factory=dict)  # by endpoint: why the client could not connect

    @cached_property
    def nodes(self) -> dict[str, NodeStatus]:
        """The answers by endpoint, without those that did not come."""
        return {endpoint: parse(answer) for endpoint, answer in self.answers.items() if answer}

    @property
    def primary(self) -> NodeStatus | None:
        return self.nodes.get(self.leader or "")

    @property
    def troubles(self) -> dict[str, tuple[Trouble, ...]]:
        """By node, of all that were asked or answer one that was. Each knows its own best."""
        nodes = self.nodes.values()
        told = {name: troubles for node in nodes for name, troubles in node.troubles.items()}
        told |= {node.node: node.troubles.get(node.node, ()) for node in nodes if node.node}
        return {name: told[name] for name in sorted(told) if told[name]}

    @property
    def best_informed(self) -> NodeStatus | None:
        """The primary, which knows how far every member is; without one, the node with the latest epoch and entry."""
        return self.primary or max(self.nodes.values(), key=_progress, default=None)


def _progress(node: NodeStatus) -> tuple[int, int]:
    return (-1 if node.epoch is None else node.epoch, -1 if node.last is None else node.last)
