"""Claims: how a client says for whom it asks, where its connection alone does not tell.

A claim is a frame in front of the request: MAGIC, a proof, and one of the values below. An older food takes it for a
part of the route, and sends it back. So a gateway can always send one, and is never mistaken for its own key.

The proof is derived from the cluster's secret. A daemon gives it to root and to its own user on client.sock, where
those two need none. Without it a claim counts as nobody's, unless it is a key or comes with a user's.
"""

from __future__ import annotations

import msgpack

MAGIC = b"\xc1food"
PROOF_BYTES = 16
NAME_BYTES_MAX = 128


def _packed(value: object) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


def for_user(name: str, generation: int = 0) -> bytes:
    """`generation` is the user's at the login; 0 if a certificate has named the user."""
    return _packed([name, generation]) if len(name.encode(errors="replace")) <= NAME_BYTES_MAX else NOBODY


def for_key(secret: bytes) -> bytes:
    """For client.sock, which has no CURVE: a client with a key file is the same user at every node."""
    return _packed(secret)


ROOT = _packed(None)
GATEWAY = _packed([])  # as ROOT, and its watches are told when the users have changed
NOBODY = _packed(["", 0])  # a gateway's client that has not said who it is


def frame(credential: bytes, proof: bytes = b"") -> bytes:
    return MAGIC + proof.ljust(PROOF_BYTES, b"\0") + credential
