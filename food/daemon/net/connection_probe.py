"""Lets a backup node find out whether the primary still accepts new connections.

A firewall or a full connection tracking table can stop those while the open ones go on, so replication shows nothing.
The probe completes its handshake, because the primary would log a bare TCP connection as a refused client.
"""

from __future__ import annotations

from contextlib import suppress

import zmq

from food.conditions.catalog import Code, Condition
from food.daemon.net.transport import Transport

INTERVAL_MS = 10_000  # also the time that each probe has
FAILURES_MAX = 3  # in a row, after which operators are warned


class ConnectionProbe:
    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._node = ""
        self._socket: zmq.Socket[bytes] | None = None  # of the probe in progress
        self._due_ms = 0
        self._failures = 0

    def poll(self, primary: str, now_ms: int) -> Condition | None:
        """Advance the probes of the node `primary`, and return a condition if they keep failing.

        `primary` is "" unless this node hears one, because other conditions report its silence.
        """
        if primary != self._node:
            self._close()
            self._node = primary
            self._failures = 0
            self._due_ms = now_ms + INTERVAL_MS
        if self._socket and self._socket.poll(0, zmq.POLLOUT):
            self._close()
            self._failures = 0
        if primary and now_ms >= self._due_ms:
            self._failures += self._socket is not None
            self._close()
            self._due_ms = now_ms + INTERVAL_MS
            with suppress(zmq.ZMQError):  # this node's shortage of descriptors says nothing about the primary
                self._socket = self._transport.connect_to_client_port(primary)
        return Code.NO_NEW_CONNECTIONS(primary=primary) if self._failures >= FAILURES_MAX else None

    def _close(self) -> None:
        if self._socket:
            self._socket.close()
            self._socket = None
