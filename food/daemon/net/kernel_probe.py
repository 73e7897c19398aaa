"""Carries out the core's probes of a silent peer, which are bare TCP connections (food/core/failover/probe.py)."""

from __future__ import annotations

import errno
import select
import socket
from collections import deque
from collections.abc import Set

from food.core.failover.probe import UNANSWERED_MAX, PeerProbe
from food.daemon.net.transport import Transport

PENDING_MAX = 2 * UNANSWERED_MAX  # probes; an older one is given up


class KernelProbe:
    """The probes in progress. Each has one socket for each of the peer's addresses. No method blocks."""

    def __init__(self, probe: PeerProbe, transport: Transport):
        self._probe = probe
        self._transport = transport
        self._epoll = select.epoll()
        self._descriptor = self._epoll.fileno()  # readable when a probe has ended
        transport.add_to_wait_set(self._descriptor)
        self._node = ""
        self._pending: deque[list[socket.socket]] = deque()
        self._refused: set[socket.socket] = set()
        self._connection_count = 0  # from peers, as of the last call of `advance`
        self.due_ms = 0  # the loop must not sleep past this time

    def is_due(self, ready: Set[object], now_ms: int) -> bool:
        """Return whether `advance` has work. Calling it more often moves `due_ms` on, and so saves a wakeup."""
        has_count_changed = self._transport.peer_connection_count != self._connection_count
        return now_ms >= self.due_ms or self._descriptor in ready or has_count_changed

    def advance(self, now_ms: int) -> bool:
        """Pass the core what has happened, and start its next probe. Return whether the core needs a tick at once."""
        probe = self._probe
        if self._transport.peer_connection_count < self._connection_count:
            probe.on_connection_closed(now_ms)
        self._connection_count = self._transport.peer_connection_count
        is_refused = bool(self._pending) and self._take_results()
        self.due_ms = probe.due_ms(now_ms)
        if now_ms < self.due_ms:
            return is_refused
        node = probe.start_due_probe(now_ms)
        self.due_ms = probe.due_ms(now_ms)
        if node:
            self._connect(node)
        return is_refused or bool(node)

    def _connect(self, node: str) -> None:
        self._give_up(keep=PENDING_MAX - 1 if node == self._node else 0)
        self._node = node
        self._pending.append([])
        try:
            for address in self._transport.log_addresses(node):
                one = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
                self._pending[-1].append(one)
                one.setblocking(False)
                if one.connect_ex(address) in (0, errno.EINPROGRESS):  # otherwise there is no route, so no answer
                    self._epoll.register(one, select.EPOLLOUT | select.EPOLLONESHOT)
        except OSError:  # this node's shortage of descriptors or memory must not count against the peer
            self._probe.on_accepted(node)

    def _take_results(self) -> bool:
        """Report the probes that have ended, and return whether one was refused."""
        ended = dict(self._epoll.poll(0))
        is_refused = False
        for sockets in self._pending:
            for one in (one for one in sockets if one.fileno() in ended):
                error = one.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                if error == 0:
                    self._probe.on_accepted(self._node)
                elif error == errno.ECONNREFUSED:
                    self._refused.add(one)
                    # A firewall may refuse on one link, while the answer on another is still on its way.
                    is_refused = is_refused or self._refused.issuperset(sockets)
        if is_refused:
            self._probe.on_refused(self._node)
        if self._probe.peer is None:
            self._give_up(keep=0)
        return is_refused

    def _give_up(self, keep: int) -> None:
        """Close all but the newest `keep` probes."""
        while len(self._pending) > keep:
            for one in self._pending.popleft():
                self._refused.discard(one)
                one.close()

    def close(self) -> None:
        self._give_up(keep=0)
        self._epoll.close()
