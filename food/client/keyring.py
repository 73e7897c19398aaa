"""Gets the keys with which a client connects over TCP.

They come from a key file, if one is named (`key_file` or FOOD_KEY_FILE). Otherwise the client asks the food on this
machine through its client.sock. Only root and the group food can open that socket.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress

import zmq

from food.client.discovery import zmq_address
from food.client.endpoints import is_listening
from food.client.errors import Unavailable
from food.client.key_file import read_key_file
from food.shared.codec import InvalidFrame, pack, unpack
from food.shared.credentials import PROOF_BYTES
from food.shared.encryption_keys import KEY_BYTES, ClientKeys, KeyUnusable

LOCAL_WAIT_MS, LOCAL_WAIT_MS_MAX = 500, 4_000  # for the answer of this machine's daemon; doubles until one comes
RENEW_EVERY_S = 1.0
REPLY_BYTES_MAX = 4096


class Keyring:
    """Keeps the keys, and looks for new ones after a failed handshake: the cluster's secret may have been changed.

    All threads of a client share it: later, the process may no longer be allowed to read the key file. Each thread
    passes its own ZeroMQ context: if there are too few file descriptors for a new one, libzmq aborts the process.
    """

    def __init__(self, key_file: str | None, local_socket: Callable[[], str]):
        """`local_socket` finds the client.sock to ask if there is no key file; it may raise Unavailable.

        Raises KeyUnusable if a key file is named that cannot be used.
        """
        self._path = key_file or os.environ.get("FOOD_KEY_FILE") or None
        self._local_socket = local_socket
        self._keys = read_key_file(self._path) if self._path else None
        self.loaded = self._path is not None
        self._renewed_at = 0.0
        self._wait_ms = LOCAL_WAIT_MS

    @property
    def from_file(self) -> ClientKeys | None:
        return self._keys if self._path else None

    def keys(self, context: zmq.Context[zmq.Socket[bytes]]) -> ClientKeys | None:
        """None if there are none: then the client connects in plaintext."""
        if not self.loaded:
            self._keys = self._load(context)
            self.loaded = True
        return self._keys

    def renew(self, now: float, context: zmq.Context[zmq.Socket[bytes]]) -> bool:
        """Call it after a failed handshake. Returns whether the keys have changed."""
        if now - self._renewed_at < RENEW_EVERY_S:
            return False
        self._renewed_at = now
        before = self._keys
        with suppress(zmq.ZMQError):  # for example, this process has no file descriptor left
            self._keys = self._load(context)
        return self._keys != before

    def _load(self, context: zmq.Context[zmq.Socket[bytes]]) -> ClientKeys | None:
        try:
            keys = (
                read_key_file(self._path) if self._path else request_keys(context, self._local_socket(), self._wait_ms)
            )
        except (KeyUnusable, Unavailable):  # somebody may be replacing the file just now, or the daemon is restarting
            self._wait_ms = min(2 * self._wait_ms, LOCAL_WAIT_MS_MAX)
            return self._keys
        self._wait_ms = LOCAL_WAIT_MS
        return keys


def request_keys(context: zmq.Context[zmq.Socket[bytes]], endpoint: str, wait_ms: int = 0) -> ClientKeys | None:
    """Asks the daemon behind a client.sock for the clients' keys. None: it runs in plaintext. Raises Unavailable."""
    place = zmq_address(endpoint)
    if not is_listening(place.removeprefix("ipc://")):
        raise Unavailable(f"nobody listens on {endpoint}")
    with context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
        socket.connect(place)
        socket.send(pack([1, "k", None]))
        if not socket.poll(wait_ms or LOCAL_WAIT_MS):
            raise Unavailable(f"food at {endpoint} does not answer")
        try:
            return parse_keys_reply(socket.recv())
        except InvalidFrame:
            raise Unavailable(f"food at {endpoint} gives no key: is it of another version?") from None


def parse_keys_reply(frame: bytes) -> ClientKeys | None:
    """Reads the daemon's answer to `request_keys`. Raises InvalidFrame."""
    match unpack(frame, REPLY_BYTES_MAX):
        case [1, 0, None]:
            return None
        case [1, 0, {"server": bytes(server), "secret": bytes(secret), **more}] if (
            len(server) == len(secret) == KEY_BYTES
        ):
            proof = more.get("proof")
            return ClientKeys(server, secret, proof if type(proof) is bytes and len(proof) == PROOF_BYTES else b"")
    raise InvalidFrame("an answer without a key")
