"""Identifies the caller of a request from its connection's key (or its uid on client.sock) and its credential.

The routing ID is never used, because a client can choose it.
"""

from __future__ import annotations

import os
from hmac import compare_digest

import zmq

from food.core.state import callers
from food.core.state.callers import Caller
from food.core.state.users import PUBLIC_KEY_BYTES
from food.shared.security.curve import public_key_of
from food.shared.security.encryption_keys import KEY_BYTES, SALT, DaemonKeys, hkdf
from food.shared.wire import credentials
from food.shared.wire.codec import InvalidFrame, unpack
from food.shared.wire.unpack import is_uint63

KNOWN_MAX = 10_000
CREDENTIAL_BYTES_MAX = 255
ROOT_ADDRESS = "localhost:0::"  # as ZeroMQ describes a local peer


class RelayedCaller(Caller):
    """A caller whose request a gateway has passed on, with the address that the gateway has seen."""

    host = ""


class Identities:
    """Determines which user sent each client request, and caches the results.

    Create a new instance when the daemon's encryption keys change.
    """

    def __init__(self, keys: DaemonKeys | None):
        self.keys = keys
        self.proof = hkdf(keys.node, SALT, b"food 1 proof", credentials.PROOF_BYTES) if keys else b""
        self._cluster_identities = (
            {public_key_of(keys.node): callers.NODE, public_key_of(keys.client): callers.SHARED} if keys else {}
        )
        self._known: dict[tuple[bool, str, bytes], Caller] = {}

    def caller(self, local: bool, origin: zmq.Frame | None, credential: bytes) -> Caller:
        """Return the identity on whose behalf a request is made, which is anonymous if it cannot be established.

        `local` says whether the request came over a Unix socket. `origin` is one of its ZeroMQ frames, which identifies
        the connection, or None on gateway.sock. `credential` is the optional frame in which the client names a user, or
        empty.
        """
        sender = local, ROOT_ADDRESS if origin is None else self._peer(local, origin), credential
        caller = self._known.get(sender)
        if caller is None:
            if len(self._known) >= KNOWN_MAX:
                self._known.clear()
            caller = self._known[sender] = self._resolve(*sender)
        return caller

    def is_trusted(self, origin: zmq.Frame) -> bool:
        """Return whether a request on client.sock comes from root or from the daemon's own user."""
        return _is_root_or_own_uid(self._peer(True, origin))

    def address(self, origin: zmq.Frame) -> str:
        """Return the address of the client on whose TCP connection a frame has arrived, or "" if it is unknown."""
        try:
            return str(origin.get("Peer-Address")).removeprefix("::ffff:")
        except zmq.ZMQError:
            return ""

    def _peer(self, local: bool, origin: zmq.Frame) -> str:
        """Return a local client's Peer-Address or a TCP client's User-Id (its public key), or "" if unavailable.

        ZeroMQ sets both before it accepts a client's own properties. Without keys, nothing sets User-Id, so it is
        ignored.
        """
        try:
            return str(origin.get("Peer-Address" if local else "User-Id")) if local or self.keys else ""
        except zmq.ZMQError:
            return ""

    def _resolve(self, local: bool, peer: str, credential: bytes) -> Caller:
        """Determine the caller from the credential if that is valid here, or else from the connection's `peer`.

        `peer` has the uid of a `local` (Unix socket) client, or is a TCP client's public key in hex. A credential may
        name any user if it comes from root or the daemon's uid, or has `proof`, a secret derived from the node key.
        """
        trusted = local and _is_root_or_own_uid(peer)
        if credential:
            proof = credential[len(credentials.MAGIC) :][: credentials.PROOF_BYTES]
            claim = _decode_credential(credential)
            if type(claim) is bytes and len(claim) == KEY_BYTES and local:  # a user's secret key
                return self._caller_for_key(public_key_of(claim))
            if trusted or compare_digest(proof, self.proof or b"none"):
                return _caller_from_credential(claim)
            # A gateway must never fall back to its own key's identity. A user's key must, or sending a credential would
            # undo the key's revocation.
            if local or not peer or bytes.fromhex(peer) in self._cluster_identities:
                return callers.ANONYMOUS
        if local:
            return callers.ROOT if trusted else Caller.of(callers.SHARED)
        return self._caller_for_key(bytes.fromhex(peer)) if peer else callers.ANONYMOUS

    def _caller_for_key(self, public: bytes) -> Caller:
        return Caller.of(self._cluster_identities.get(public, public))


def _is_root_or_own_uid(address: str) -> bool:
    """Return whether a local peer address belongs to root or to the daemon's user, who can edit the store anyway."""
    match address.split(":"):
        case ["localhost", uid, _, _]:
            return uid in ("0", str(os.geteuid()))
    return False


def _decode_credential(credential: bytes) -> object:
    try:
        return unpack(credential[len(credentials.MAGIC) + credentials.PROOF_BYTES :], CREDENTIAL_BYTES_MAX, 2)
    except InvalidFrame:
        return False


def _caller_from_credential(claim: object) -> Caller:
    match claim:
        case [bytes(credential), str(host)]:
            caller = RelayedCaller(_caller_from_credential(_decode_credential(credentials.frame(credential))))
            caller.host = host
            return caller
        case None:
            return callers.ROOT
        case []:
            return callers.GATEWAY
        case [bytes(key_hash)] if len(key_hash) == PUBLIC_KEY_BYTES:
            return Caller.of(callers.NODE, key_hash)
        case [str(name), int(generation)] if is_uint63(generation) and len(name.encode()) <= callers.NAME_BYTES_MAX:
            return Caller.of(callers.NODE, name, generation)
    return callers.ANONYMOUS
