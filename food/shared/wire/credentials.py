"""Credentials, with which a client names the user that it acts for when its connection does not identify one.

A credential is a frame before the request: MAGIC, a proof, and one of the values below. A gateway always sends one, so
its clients never get the rights of its own key.

The proof is derived from the cluster's secret. A daemon gives it to root and to its own user on client.sock, where
those two need none. Without the proof, a credential is anonymous, unless it is a key or comes with a user's key.
"""

from __future__ import annotations

from food.shared.wire.codec import pack

MAGIC = b"\xc1food"
PROOF_BYTES = 16
NAME_BYTES_MAX = 128
HOST_CHARS_MAX = 64


def for_user(name: str, generation: int = 0) -> bytes:
    """Return the credential with which a gateway tells the daemon that a request is made for user `name`.

    `generation` is the version of the user's account at login, which lets the daemon reject outdated logins. It is 0 if
    a certificate identified the user. A name that is too long gives the credential of an unauthenticated client.
    """
    return pack([name, generation]) if len(name.encode(errors="replace")) <= NAME_BYTES_MAX else NOBODY


def for_certificate(key_hash: bytes) -> bytes:
    """Return the credential of a gateway's client with a certificate from the cluster's own CA.

    That needs log version 10. A daemon of 0.11 takes it for anonymous, which has all rights without authentication.
    """
    return pack([key_hash])


def for_key(secret: bytes) -> bytes:
    """Return the credential (the message frame that identifies the caller) for a client with the secret key `secret`.

    The frame contains the secret itself. It is for the local socket client.sock, which has no CURVE handshake to
    identify the client. A client with a key file is thus the same user on every node.
    """
    return pack(secret)


def relayed(credential: bytes, host: str) -> bytes:
    """Add the host of a gateway's client to its credential, for the audit trail. That needs log version 10."""
    return pack([credential, host[:HOST_CHARS_MAX]])


ROOT = pack(None)
GATEWAY = pack([])  # like ROOT, but its watches are also notified when users or roles change
NOBODY = pack(["", 0])  # an unauthenticated client of a gateway


def frame(credential: bytes, proof: bytes = b"") -> bytes:
    return MAGIC + proof.ljust(PROOF_BYTES, b"\0") + credential
