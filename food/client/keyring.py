"""Obtain a client's encryption keys, and refuse the connections that its target does not allow.

The keys come from the target's key file. Without one, the client requests them from the local daemon through its
client.sock, which only root and the group food can open.

Invariant: over TCP, a client connects in plaintext only if its caller has chosen that, or if the local daemon has said
that it has no keys. A client that names a key uses a Unix socket only if the daemon there has that key's cluster.
"""

from __future__ import annotations

import time
from contextlib import suppress

import zmq

from food.client.discovery import zmq_address
from food.client.endpoints import clones_on_machine, socket_for_keys
from food.client.errors import Unavailable
from food.client.key_file import read_key_file
from food.client.key_requests import KeyRequests, KeysPending, SocketFile, identify_socket
from food.client.target import Target
from food.shared.security.encryption_keys import INSECURE, ClientKeys, KeyUnusable

RENEW_EVERY_S = 1.0
KEY_HINT = "create a key file with `foodctl client-key` on a node, and pass it with --key-file or FOOD_KEY_FILE"
NO_KEY = (
    f"this client has no key, and sends nothing unencrypted: {KEY_HINT}. If the cluster runs with"
    f" plaintext={INSECURE}, give {INSECURE} in place of the file"
)


class NotAdmitted(Exception):
    """The client may not connect to an endpoint now. `reason` is empty if a local daemon only does not answer.

    With `is_final`, waiting does not help: the client needs another key.
    """

    def __init__(self, reason: str = "", *, is_final: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_final = is_final


class Keyring:
    """A cache of the client's encryption keys, reloaded after a failed handshake in case the secret was rotated.

    All threads of a client share it, because the process may later lose the permission to read the key file. Each
    thread passes its own `KeyRequests`, because ZeroMQ's sockets cannot be shared.
    """

    def __init__(self, target: Target):
        """Read the target's key file, if it has one. Raise KeyUnusable if that cannot be used."""
        self._target = target
        self._path = None if target.key_file == INSECURE else target.key_file
        self.keys = read_key_file(self._path) if self._path else None
        self._is_loaded = target.key_file is not None  # only then does a lack of keys mean plaintext
        self.has_tried = self._is_loaded
        self._verified_sockets: dict[str, SocketFile | None] = {}  # by endpoint
        self._renewed_at = 0.0

    @property
    def from_file(self) -> ClientKeys | None:
        return self.keys if self._path else None

    def must_verify(self, endpoint: str) -> bool:
        """Return whether each daemon at `endpoint` must be compared with the named key, because no handshake does."""
        return self._target.key_file is not None and zmq_address(endpoint).startswith("ipc://")

    def admit(self, endpoint: str, requests: KeyRequests) -> None:
        """Raise NotAdmitted unless the client may connect to `endpoint`, which over TCP it must do with `keys`."""
        if self.must_verify(endpoint):
            self._verify_socket(endpoint, requests)
        if self._is_loaded or zmq_address(endpoint).startswith("ipc://"):
            return
        try:
            self.load(requests)
        except KeysPending:
            raise NotAdmitted("this client has no key yet, because food on this machine has not answered") from None
        if not self._is_loaded:
            raise NotAdmitted(NO_KEY, is_final=not self._may_get_keys_later())

    def load(self, requests: KeyRequests) -> None:
        """Read the keys from their source, or keep the present ones if that fails. Raises KeysPending."""
        target = self._target
        with suppress(KeyUnusable, Unavailable):  # the file may be being replaced, or the daemon may be restarting
            if self._path:
                self.keys = read_key_file(self._path)
            elif target.key_file is None:
                self.keys = requests.take_reply(socket_for_keys(target.endpoints, target.node_id)).keys
                self._is_loaded = True
        self.has_tried = True

    def renew(self, now: float, requests: KeyRequests) -> bool:
        """Reload the keys after a failed handshake, at most once per RENEW_EVERY_S. Return whether they changed."""
        if now - self._renewed_at < RENEW_EVERY_S:
            return False
        before = self.keys
        with suppress(KeysPending, zmq.ZMQError):  # for example, this process has no file descriptor left
            self.load(requests)
            self._renewed_at = now
        return self.keys != before

    def _may_get_keys_later(self) -> bool:
        """Return whether this machine has a daemon that can give out the keys, even if it is down now."""
        try:
            socket_for_keys(self._target.endpoints, self._target.node_id)
        except Unavailable:
            return bool(clones_on_machine())
        return True

    def _verify_socket(self, endpoint: str, requests: KeyRequests) -> None:
        """Raise NotAdmitted unless the named key is for the daemon that listens on a Unix socket now."""
        if self._is_verified(endpoint):
            return
        try:
            reply = requests.take_reply(endpoint)
        except (KeysPending, Unavailable):
            raise NotAdmitted from None
        if _server_key(reply.keys) != _server_key(self.keys):
            self.renew(time.monotonic(), requests)  # in case the secret was rotated
        if _server_key(reply.keys) != _server_key(self.keys):
            raise NotAdmitted(self._describe_mismatch(), is_final=True)
        self._verified_sockets[endpoint] = reply.socket_file
        if not self._is_verified(endpoint):  # the daemon that replied is gone
            raise NotAdmitted

    def _is_verified(self, endpoint: str) -> bool:
        verified = self._verified_sockets.get(endpoint)
        return verified is not None and verified == identify_socket(endpoint)

    def _describe_mismatch(self) -> str:
        if not self._path:
            return f"food uses encryption here, but the client was given {INSECURE}: leave out the key file"
        return (
            f"key file {self._path} belongs to another cluster, or the cluster's secret has changed: name the key's"
            f" nodes with --endpoints or FOOD_ENDPOINTS, leave out the key file, or {KEY_HINT}"
        )


def _server_key(keys: ClientKeys | None) -> bytes | None:
    return keys.server if keys else None
