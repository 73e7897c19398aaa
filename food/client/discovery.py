"""Find the primary: track what each node reports about itself, and decide where requests go.

This module does no I/O and reads no clock: replies and times are passed in. It knows nothing about requests either, so
many requesters in one process can share a PrimaryFinder.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from food.client.defaults import Defaults
from food.client.failover_hint import NO_NODE_ANSWERS, PRIMARY_AND_ALL_SILENT, failover_hint
from food.client.status import NodeStatus, parse
from food.shared.net.addresses import SOCKET_PATH_LIMIT_BYTES, is_numeric_address, legacy_ipv4_meaning
from food.shared.wire.codec import pack

PROBE_EVERY_S = 0.1  # probe interval while a request waits for a primary
ANNOUNCEMENT_TTL_S = 1.0  # how long a node's announcement that it is primary stays valid
STATUS_FRESH_S = 1.0  # an older status does not explain a timeout
# After this long without a primary, the other members are probed too: before a takeover after a power loss has ended.
OTHERS_AFTER_S = 0.15
LEARNED_MAX = 16  # endpoints learned from nodes, in addition to the configured ones
ENDPOINT_CHARS_MAX = 256

PROBE_BIT = 1 << 62  # marks the ids of probes, so that a socket can carry them beside requests


def zmq_address(endpoint: str) -> str:
    """Convert `host:port` or a socket path to a ZeroMQ address. Raise ValueError if it is malformed."""
    bare = endpoint.removeprefix("ipc://")
    if bare.startswith("/") and bare.isprintable() and len(bare.encode()) <= SOCKET_PATH_LIMIT_BYTES:
        return f"ipc://{bare}"
    bare = endpoint.removeprefix("tcp://")
    host, _, port = bare.rpartition(":")
    if not _is_host(host) or not port.isascii() or not port.isdigit() or not 0 < int(port[:6]) < 65536:
        raise ValueError(
            f"endpoint {endpoint!r}: host:port is expected (the client port is the resource parameter `port` plus 2,"
            " 10001 by "
            "default), or the path of a client.sock"
        )
    parts = host.split(".")
    is_dotted_decimal = len(parts) == 4 and all(map(str.isdigit, parts))
    meaning = legacy_ipv4_meaning(host) if is_dotted_decimal else ""
    if meaning and meaning != ".".join(str(int(part)) for part in parts):
        raise ValueError(f"endpoint {endpoint!r} would connect to {meaning}: write the address without leading zeros")
    return f"tcp://{host}:{port}"


def _is_unix_socket(endpoint: str) -> bool:
    return endpoint.startswith(("/", "ipc://"))


def _is_host(host: str) -> bool:
    """Return whether ZeroMQ accepts `host` as a host name or IP address.

    Checking early keeps `connect` from raising in the middle of a request.
    """
    bracketed = host.startswith("[") and host.endswith("]")
    if ":" in host:
        bare, _, scope = host[1:-1].partition("%")
        return bracketed and is_numeric_address(bare) and scope.isascii() and (scope.isalnum() or not scope)
    return host.isascii() and host[:1].isalnum() and all(c.isalnum() or c in "-._" for c in host)


class PrimaryAnnouncement(NamedTuple):
    """A node's own report that it is primary: its epoch, and when the report arrived."""

    epoch: int
    at: float


class LastSeen(NamedTuple):
    """An endpoint's latest reply or connection failure, described for error messages."""

    at: float
    text: str


class PrimaryFinder:
    """A tracker of the current primary, whose endpoint is `target`.

    Only a node's own announcement proves that it is primary. If another node names a primary, that is only a hint.
    `version` increases whenever the target or its epoch changes; requests that await a reply are then resent.
    """

    def __init__(self, endpoints: Sequence[str], probe_every_s: float = PROBE_EVERY_S):
        if isinstance(endpoints, str):
            raise ValueError(f"endpoints must be a list, not a string: write [{endpoints!r}]")
        if not endpoints:
            raise ValueError("no endpoint given: name at least one node, as host:port")
        for endpoint in endpoints:
            zmq_address(endpoint)
        self.configured = list(dict.fromkeys(endpoints))
        self.learned: dict[str, None] = {}
        self.others: list[str] = []  # the other members' endpoints, as reported by a configured node
        self.defaults = Defaults()
        self.probe_every_s = probe_every_s
        self.target: str | None = None
        self.epoch = -1  # the epoch that the target announced; -1 if the target is only a hint
        self.version = 0
        self.last_responder = 0  # index of the endpoint that last served a stale read or a watch
        self.smoothed_latency_s = 1.0  # moving average of the reply latency; starts high while it is unknown
        self.needs_primary = True  # a request waits for a primary, so probe the nodes
        self.infos: dict[str, dict[str, Any]] = {}  # each endpoint's latest raw probe reply
        self.failed: dict[str, str] = {}  # endpoints that cannot be connected to, and why
        self.silent_ports: dict[str, str] = {}  # by endpoint: a text while it has connected without a handshake, or ""
        self.key_errors: dict[str, str] = {}  # endpoints that the client may not use without another key, and why
        self.closed_at: dict[str, float] = {}  # by endpoint: when its connection was last found closed
        self._statuses: dict[str, tuple[float, NodeStatus]] = {}  # `infos` parsed, each with its time of arrival
        self._announcements: dict[str, PrimaryAnnouncement] = {}
        self._refused: dict[str, float] = {}  # when an endpoint last said that it is not primary
        self._last_seen: dict[str, LastSeen] = {}
        self._next_probe = 0.0
        self._probes = 0
        self._seeking_since: float | None = None  # when the current search for a primary began
        self._lower_since: float | None = None  # since when only epochs below the target's are claimed

    def sibling(self) -> PrimaryFinder:
        """Return a finder for another thread of the same client, which shares the known members and the defaults."""
        finder = PrimaryFinder(self.configured, self.probe_every_s)
        finder.others, finder.defaults = self.others, self.defaults
        return finder

    @property
    def endpoints(self) -> list[str]:
        return [*self.configured, *self.learned]

    @property
    def is_seeking(self) -> bool:
        """Whether the nodes were probed, and no primary has replied since."""
        return self._seeking_since is not None

    def probes(self, now: float) -> list[str]:
        """Return the endpoints to probe now: all of them if a primary is needed and a probe is due, else none."""
        if not self.needs_primary or now < self._next_probe:
            return []
        if self._seeking_since is None:
            self._seeking_since = now
        elif now - self._seeking_since > OTHERS_AFTER_S:
            self.learn_missing_members(now)  # the configured nodes may be down, and a hint would cost another round
        self._next_probe = now + self.probe_every_s
        self.needs_primary = False
        return self.endpoints

    def learn_others(self, now: float) -> None:
        """Add the other members' endpoints, as reported by a configured node, to those that are probed."""
        for endpoint in self.others:
            self._learn(endpoint, now)

    def learn_missing_members(self, now: float) -> None:
        """Add the other members' endpoints, unless the client was given as many endpoints as there are members."""
        if len(self.others) >= len(self.configured):
            self.learn_others(now)

    def probe_frame(self) -> bytes:
        self._probes += 1
        return pack([PROBE_BIT | self._probes, "i", 1])  # 1: reply again on becoming primary

    def on_info(self, endpoint: str, info: Any, now: float) -> None:
        """Record a node's reply to a status probe, and update which endpoint the client treats as the primary."""
        if not isinstance(info, dict):
            return
        self.failed.pop(endpoint, None)
        found = parse(info)
        self._statuses[endpoint] = now, found
        self.defaults.on_status(endpoint, found.failover_s, now)
        named = found.node is not None and found.role is not None
        self._last_seen[endpoint] = LastSeen(
            now, f"{found.node:.60} is {found.role:.20}" if named else "replied without its name or role"
        )
        self.infos[endpoint] = info  # after `_last_seen`, which must have each endpoint of `infos`
        if found.role != "primary":
            self._not_primary(endpoint, now)
            self._hint(found.primary_endpoint, found.primary_node, now)
        elif found.epoch is not None:
            self._refused.pop(endpoint, None)
            self._announcements[endpoint] = PrimaryAnnouncement(found.epoch, now)
            self._seeking_since = None
        if endpoint in self.configured:
            self.others[:] = [m.endpoint for m in found.members if m.endpoint and m.node != found.node]
        self._choose(now)

    def on_served(self, took_s: float) -> None:
        """Record that the primary served a request in `took_s` seconds, and update the smoothed latency."""
        self.smoothed_latency_s += (took_s - self.smoothed_latency_s) / 8
        self._seeking_since = None

    def on_refused(self, endpoint: str, hint: Any, text: str, now: float) -> None:
        """Record that `endpoint` refused a request because it is not the primary, and choose another node to try.

        `hint` is the primary's endpoint, if that node knows it. `text` is kept for error messages.
        """
        self._last_seen[endpoint] = LastSeen(now, text)
        self._not_primary(endpoint, now)
        self._hint(hint, None, now)
        self._choose(now)
        self.needs_primary = self.needs_primary or self.target is None

    def on_silent(self, endpoint: str) -> None:
        """Let the next stale read or watch begin at another node than `endpoint`, which has not replied in time."""
        endpoints = self.endpoints
        if endpoints[self.last_responder] == endpoint:
            self.last_responder = (self.last_responder + 1) % len(endpoints)

    def on_closed(self, endpoint: str, now: float) -> None:
        """Record that the connection to `endpoint` was closed, so that the requests sent on it will get no reply.

        The node stays the target, because only the connection may have failed. But its daemon has probably exited, so
        the next request that waits probes all members at once.
        """
        self.closed_at[endpoint] = now
        if endpoint == self.target:
            self.learn_missing_members(now)
            self._next_probe = now

    def on_failed(self, endpoint: str, text: str, now: float) -> None:
        """Record that connecting to `endpoint` failed with the error `text`. The node may still be the primary."""
        self._last_seen[endpoint] = LastSeen(now, text)
        self.infos.pop(endpoint, None)
        self.failed[endpoint] = text

    def replies_since(self, since: float) -> dict[str, dict[str, Any]]:
        """Return the probe replies that arrived at or after the time `since`, by endpoint."""
        return {e: info for e, info in self.infos.items() if self._last_seen[e].at >= since}

    def confirmed(self, since: float) -> bool:
        """Return whether the presumed primary has itself confirmed that role after the time `since`."""
        announcement = self._announcements.get(self.target or "")
        return announcement is not None and announcement.at > since

    def describe(self, now: float) -> str:
        """Return a summary of each endpoint's last known state, for error messages."""
        parts, silent = [], self._silent_primaries(now)
        for endpoint in self.endpoints:
            seen = self._last_seen.get(endpoint)
            if seen is None:
                parts.append(f"{endpoint}: {self.silent_ports.get(endpoint) or 'no answer'}")
            elif endpoint in silent and endpoint not in self.failed:
                parts.append(f"{endpoint}: was primary {now - seen.at:.1f} s ago, no answer since")
            else:
                age = f" ({now - seen.at:.1f} s ago)" if now - seen.at > 2 * self.probe_every_s else ""
                parts.append(f"{endpoint}{age}: {seen.text}")
        if len(self._announcements) > len(silent):
            parts.append("foodctl status shows why the primary does not serve")
        return "; ".join(parts)

    def explain_timeout(self, now: float) -> str:
        """Return a hint for a request's timeout error if a failover or silent nodes explain it, otherwise "".

        The hint describes the state that the nodes last reported, and the remedy.
        """
        since = now - STATUS_FRESH_S
        if statuses := [status for at, status in self._statuses.values() if at >= since]:
            return failover_hint(statuses)
        # Silence means something only if the nodes were probed all that time, and no connection error explains it.
        probed = self._seeking_since is not None and self._seeking_since <= since <= self._next_probe
        if not probed or all(one in self.failed for one in self.endpoints):
            return ""
        if self._silent_primaries(now):
            return PRIMARY_AND_ALL_SILENT
        is_network_working = all(self.silent_ports.get(one) and one not in self._last_seen for one in self.endpoints)
        return "" if is_network_working else NO_NODE_ANSWERS

    def _silent_primaries(self, now: float) -> list[str]:
        """Return the endpoints whose last status, which is no longer fresh, said that they were primary."""
        return [one for one, announcement in self._announcements.items() if announcement.at < now - STATUS_FRESH_S]

    def _not_primary(self, endpoint: str, now: float) -> None:
        self._announcements.pop(endpoint, None)
        self._refused[endpoint] = now
        if self.target == endpoint:
            self._set_target(None, -1)

    def _hint(self, endpoint: Any, node: str | None, now: float) -> None:
        """Handle another node's report that the primary is `node`, at `endpoint`.

        Add the endpoint to those that are probed, and send requests there if no primary is known.
        """
        node = node or self._node_at(endpoint)
        if node is not None:  # prefer the configured endpoint of the same node: that one can be reached from here
            own = [known for known in self.configured if self.infos.get(known, {}).get("node") == node]
            endpoint = own[0] if own else endpoint
        if not isinstance(endpoint, str) or not self._learn(endpoint, now):
            return
        # Two nodes that name each other must not send the client back and forth without a pause.
        if self.target is None and now - self._refused.get(endpoint, now - 1) > self.probe_every_s:
            self._set_target(endpoint, -1)

    def _node_at(self, endpoint: Any) -> str | None:
        """Return the name of the member that has this endpoint, if any status has shown it."""
        members = (member for _, status in self._statuses.values() for member in status.members)
        return next((member.node for member in members if endpoint and member.endpoint == endpoint), None)

    def _learn(self, endpoint: str, now: float) -> bool:
        """Add an endpoint that a node reported to those that the client probes, and return whether it is valid.

        Beyond LEARNED_MAX such endpoints, the oldest is forgotten.
        """
        if endpoint in self.endpoints:
            return True
        if len(endpoint) > ENDPOINT_CHARS_MAX:
            return False
        try:
            zmq_address(endpoint)
        except ValueError:
            return False
        self.learned[endpoint] = None
        self._next_probe = now  # probe it at once: it may be the only node left
        while len(self.learned) > LEARNED_MAX:
            oldest = next(iter(self.learned))
            del self.learned[oldest]
            self.defaults.forget(oldest)
        return True

    def _choose(self, now: float) -> None:
        """Direct requests to the node that has recently announced itself as primary with the highest epoch.

        An epoch below the current primary's is accepted only after a delay, because it may come from a deposed primary.
        """
        fresh = {
            e: announcement
            for e, announcement in self._announcements.items()
            if now - announcement.at <= ANNOUNCEMENT_TTL_S
        }
        if not fresh:
            return
        epoch = max(announcement.epoch for announcement in fresh.values())
        # Endpoints that claim the same epoch belong to the same node, and its Unix socket is the fastest of them.
        claimants = [e for e, announcement in fresh.items() if announcement.epoch == epoch]
        unix_socket = next(filter(_is_unix_socket, claimants), None)
        if self.target in claimants:
            self._lower_since = None
            self.target = unix_socket or self.target  # no new version: that node has the pending requests already
            if epoch != self.epoch:
                self._set_target(self.target, epoch)
            return
        if epoch < self.epoch:
            # Usually this is a deposed primary that replied before the new one. But a cluster that was bootstrapped
            # again restarts at epoch 1. A newer primary would reply within ANNOUNCEMENT_TTL_S, so wait that long.
            if self._lower_since is None:
                self._lower_since = now
            if now - self._lower_since < ANNOUNCEMENT_TTL_S:
                return
        self._lower_since = None
        self._set_target(unix_socket or claimants[0], epoch)

    def _set_target(self, endpoint: str | None, epoch: int) -> None:
        # If the target was only a hint and now claims the role, requests need not be sent to it again.
        changed = endpoint != self.target or self.epoch >= 0
        self.target, self.epoch = endpoint, epoch
        self.version += changed
