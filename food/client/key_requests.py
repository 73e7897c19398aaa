"""Request the clients' encryption keys from a daemon on this machine, through its client.sock."""

from __future__ import annotations

import os
import time
from typing import NamedTuple

import zmq

from food.client.discovery import zmq_address
from food.client.endpoints import is_listening
from food.client.errors import Unavailable
from food.client.waiting import is_patched_by_gevent
from food.shared.security.encryption_keys import KEY_BYTES, ClientKeys
from food.shared.wire.codec import InvalidFrame, pack, unpack
from food.shared.wire.credentials import PROOF_BYTES

LOCAL_WAIT_MS, LOCAL_WAIT_MS_MAX = 2_000, 4_000  # for the daemon's reply, which a slow sync can delay
FIRST_WAIT_MS = 20  # the only wait that blocks a client; a healthy daemon replies sooner
REPLY_BYTES_MAX = 4096

SocketFile = tuple[int, int]  # inode and change time. They differ for each daemon that has listened at a path


class KeysPending(Exception):
    """The daemon has not replied yet."""


class KeysReply(NamedTuple):
    keys: ClientKeys | None  # None if the daemon runs in plaintext
    socket_file: SocketFile | None  # at the time of the request


class _OpenRequest(NamedTuple):
    socket: zmq.Socket[bytes]
    socket_file: SocketFile | None
    sent_at: float


class KeyRequests:
    """One thread's requests for keys. They stay open between calls, so a frozen daemon blocks no other connection."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]]):
        self._context = context
        self._open: dict[str, _OpenRequest] = {}  # by endpoint

    def take_reply(self, endpoint: str) -> KeysReply:
        """Return the reply of the daemon at a client.sock, after sending a request if none is open.

        Raise KeysPending if the caller should try again soon, and Unavailable if the request has failed.
        """
        request = self._open.pop(endpoint, None)
        wait_ms = 0
        if request is None or request.socket.closed:
            socket_file = identify_socket(endpoint)
            request = _OpenRequest(_send_request(self._context, endpoint), socket_file, time.monotonic())
            wait_ms = 0 if is_patched_by_gevent("select") else FIRST_WAIT_MS  # this wait would stall all greenlets
        may_still_reply = (
            time.monotonic() < request.sent_at + LOCAL_WAIT_MS_MAX / 1000
            and identify_socket(endpoint) == request.socket_file
        )
        if may_still_reply and not request.socket.poll(wait_ms):
            self._open[endpoint] = request
            raise KeysPending
        with request.socket:
            return KeysReply(_receive_reply(request.socket, endpoint, 0), request.socket_file)


def identify_socket(endpoint: str) -> SocketFile | None:
    """Return the identity of the file at a Unix socket's path, or None if this process finds no such file."""
    try:
        status = os.stat(endpoint.removeprefix("ipc://"))
    except OSError:
        return None
    return status.st_ino, status.st_ctime_ns


def request_keys(context: zmq.Context[zmq.Socket[bytes]], endpoint: str, wait_ms: int) -> ClientKeys | None:
    """Request the client encryption keys from the daemon at a client.sock, and wait for them.

    Return None if the daemon runs in plaintext. Raise Unavailable if it sends no valid reply in time.
    """
    with _send_request(context, endpoint) as socket:
        return _receive_reply(socket, endpoint, wait_ms)


def _send_request(context: zmq.Context[zmq.Socket[bytes]], endpoint: str) -> zmq.Socket[bytes]:
    address = zmq_address(endpoint)
    if not is_listening(address.removeprefix("ipc://")):
        raise Unavailable(f"cannot fetch the encryption keys: no daemon listens on {endpoint}")
    socket = context.socket(zmq.DEALER)
    socket.setsockopt(zmq.LINGER, 0)
    socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
    socket.connect(address)
    socket.send(pack([1, "k", None]))
    return socket


def _receive_reply(socket: zmq.Socket[bytes], endpoint: str, wait_ms: int) -> ClientKeys | None:
    if not socket.poll(wait_ms):
        raise Unavailable(f"cannot fetch the encryption keys: the daemon at {endpoint} does not reply")
    try:
        return parse_keys_reply(socket.recv())
    except InvalidFrame:
        raise Unavailable(
            f"food at {endpoint} sent an invalid reply to the request for encryption keys:"
            " check that the versions match"
        ) from None


def parse_keys_reply(frame: bytes) -> ClientKeys | None:
    """Parse the daemon's reply to a request for the encryption keys. Return None if the cluster uses plaintext.

    Raise InvalidFrame if the reply is malformed.
    """
    match unpack(frame, REPLY_BYTES_MAX):
        case [1, 0, None]:
            return None
        case [1, 0, {"server": bytes(server), "secret": bytes(secret), **more}] if (
            len(server) == len(secret) == KEY_BYTES
        ):
            proof = more.get("proof")
            return ClientKeys(server, secret, proof if type(proof) is bytes and len(proof) == PROOF_BYTES else b"")
    raise InvalidFrame("the daemon's reply to the request for encryption keys contains no valid keys")
