"""Obtain a client's encryption keys, and refuse the connections that its target does not allow.

The keys come from the target's key file. Without one, the client requests them from the local daemon through its
client.sock, which only root and the group food can open.

Invariant: over TCP, a client connects in plaintext only if its caller has chosen that, or if the local daemon has said
that it has no keys. A client that names a key uses a Unix socket only if the daemon there has that key's cluster.
"""

from __future__ import annotations

import math
import select
import time
from contextlib import suppress

import zmq

from food.client.discovery import zmq_address
from food.client.endpoints import is_listening, socket_for_keys
from food.client.errors import Unavailable
from food.client.key_file import read_key_file
from food.client.target import Target
from food.client.waiting import is_patched_by_gevent
from food.shared.security.encryption_keys import INSECURE, KEY_BYTES, ClientKeys, KeyUnusable
from food.shared.wire.codec import InvalidFrame, pack, unpack
from food.shared.wire.credentials import PROOF_BYTES

# The timeout for the local daemon's reply, which a slow sync can delay. It doubles after each failure.
LOCAL_WAIT_MS, LOCAL_WAIT_MS_MAX = 2_000, 4_000
RENEW_EVERY_S = 1.0
REPLY_BYTES_MAX = 4096
KEY_HINT = "create a key file with `foodctl client-key` on a node, and pass it with --key-file or FOOD_KEY_FILE"
NO_KEY = (
    f"this client has no key, and sends nothing unencrypted: {KEY_HINT}. If the cluster runs with"
    f" plaintext={INSECURE}, give {INSECURE} in place of the file"
)


class NotAdmitted(Exception):
    """The client may not connect to an endpoint now. `reason` is empty if the daemon there only does not answer."""

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason)
        self.reason = reason


class Keyring:
    """A cache of the client's encryption keys, reloaded after a failed handshake in case the secret was rotated.

    All threads of a client share it, because the process may later lose the permission to read the key file. Each
    thread passes its own ZeroMQ context: libzmq aborts the process if there are too few file descriptors for a new one.
    """

    def __init__(self, target: Target):
        """Read the target's key file, if it has one. Raise KeyUnusable if that cannot be used."""
        self._target = target
        self._path = None if target.key_file == INSECURE else target.key_file
        self.keys = read_key_file(self._path) if self._path else None
        self._is_loaded = target.key_file is not None  # only then does a lack of keys mean plaintext
        self.has_tried = self._is_loaded
        self._verified_sockets: set[str] = set()
        self._paused_until: dict[str, float] = {}  # by socket
        self._renewed_at = 0.0
        self._wait_ms = LOCAL_WAIT_MS

    @property
    def from_file(self) -> ClientKeys | None:
        return self.keys if self._path else None

    def admit(self, endpoint: str, context: zmq.Context[zmq.Socket[bytes]], deadline: float = math.inf) -> None:
        """Raise NotAdmitted unless the client may connect to `endpoint`, which over TCP it must do with `keys`.

        Wait for a local daemon until the monotonic time `deadline` at most.
        """
        if zmq_address(endpoint).startswith("ipc://"):
            self._verify_socket(endpoint, context, deadline)
            return
        if not self._is_loaded:
            self.load(context, deadline)
        if not self._is_loaded:
            raise NotAdmitted(NO_KEY)

    def load(self, context: zmq.Context[zmq.Socket[bytes]], deadline: float = math.inf) -> None:
        """Read the keys from their source, or keep the present ones if that fails."""
        target = self._target
        self.has_tried = True
        with suppress(KeyUnusable, Unavailable):  # the file may be being replaced, or the daemon may be restarting
            if self._path:
                self.keys = read_key_file(self._path)
            elif target.key_file is None:
                self.keys = self._ask(socket_for_keys(target.endpoints, target.node_id), context, deadline)
                self._is_loaded = True

    def renew(self, now: float, context: zmq.Context[zmq.Socket[bytes]], deadline: float = math.inf) -> bool:
        """Reload the keys after a failed handshake, at most once per RENEW_EVERY_S. Return whether they changed."""
        if now - self._renewed_at < RENEW_EVERY_S:
            return False
        self._renewed_at = now
        before = self.keys
        with suppress(zmq.ZMQError):  # for example, this process has no file descriptor left
            self.load(context, deadline)
        return self.keys != before

    def _verify_socket(self, endpoint: str, context: zmq.Context[zmq.Socket[bytes]], deadline: float) -> None:
        """Raise NotAdmitted if the named key is not for the daemon at a Unix socket, where no handshake checks that."""
        if self._target.key_file is None or endpoint in self._verified_sockets:
            return
        try:
            theirs = self._ask(endpoint, context, deadline)
        except Unavailable:
            raise NotAdmitted from None
        if _server_key(theirs) == _server_key(self.keys):
            self._verified_sockets.add(endpoint)
            return
        self.renew(time.monotonic(), context, deadline)  # for the next attempt, in case the secret was rotated
        if not self._path:
            raise NotAdmitted(f"food uses encryption here, but the client was given {INSECURE}: leave out the key file")
        raise NotAdmitted(
            f"key file {self._path} belongs to another cluster, or the cluster's secret has changed: name the key's"
            f" nodes with --endpoints or FOOD_ENDPOINTS, leave out the key file, or {KEY_HINT}"
        )

    def _ask(self, socket: str, context: zmq.Context[zmq.Socket[bytes]], deadline: float) -> ClientKeys | None:
        """Request the keys of the daemon at a client.sock, or raise Unavailable."""
        started = time.monotonic()
        if started < self._paused_until.get(socket, 0.0):
            raise Unavailable(f"the daemon at {socket} has not replied")
        wait_ms = math.ceil(max(0.0, min(self._wait_ms, 1000 * (deadline - started))))
        try:
            keys = request_keys(context, socket, wait_ms)
        except Unavailable:
            self._wait_ms = min(2 * self._wait_ms, LOCAL_WAIT_MS_MAX)
            # The wait blocks the client's other connections, which must get their turn while this daemon hangs.
            now = time.monotonic()
            self._paused_until[socket] = now + min(now - started, RENEW_EVERY_S)
            raise
        self._wait_ms = LOCAL_WAIT_MS
        return keys


def _server_key(keys: ClientKeys | None) -> bytes | None:
    return keys.server if keys else None


def request_keys(context: zmq.Context[zmq.Socket[bytes]], endpoint: str, wait_ms: int) -> ClientKeys | None:
    """Request the client encryption keys from the daemon at a client.sock.

    Return None if the daemon runs in plaintext. Raise Unavailable if it sends no valid reply in time.
    """
    address = zmq_address(endpoint)
    if not is_listening(address.removeprefix("ipc://")):
        raise Unavailable(f"cannot fetch the encryption keys: no daemon listens on {endpoint}")
    with context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        socket.setsockopt(zmq.MAXMSGSIZE, REPLY_BYTES_MAX)
        socket.connect(address)
        socket.send(pack([1, "k", None]))
        if not _wait_for_reply(socket, wait_ms):
            raise Unavailable(f"cannot fetch the encryption keys: the daemon at {endpoint} does not reply")
        try:
            return parse_keys_reply(socket.recv())
        except InvalidFrame:
            raise Unavailable(
                f"food at {endpoint} sent an invalid reply to the request for encryption keys:"
                " check that the versions match"
            ) from None


def _wait_for_reply(socket: zmq.Socket[bytes], wait_ms: int) -> bool:
    """Return whether a message arrives in time. Under gevent, ZeroMQ's own poll would stall all greenlets."""
    if not is_patched_by_gevent("select"):
        return bool(socket.poll(wait_ms))
    deadline = time.monotonic() + wait_ms / 1000
    descriptors = select.poll()
    descriptors.register(int(socket.FD), select.POLLIN)
    while not socket.poll(0):  # this also rearms the socket's edge-triggered descriptor
        remaining_s = deadline - time.monotonic()
        if remaining_s <= 0:
            return False
        descriptors.poll(1000 * remaining_s)
    return True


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
