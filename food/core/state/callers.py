"""The identity behind a request: the sender that the daemon authenticated, and the user that it acts for."""

from __future__ import annotations

from typing import NamedTuple

import msgpack

CALLER_MARKER = 0xC1  # no msgpack value begins with this byte, so no client's command does
NAME_BYTES_MAX = 128
HOST_CHARS_MAX = 64  # with the longest name, a stamped identity still fits into 255 bytes
# Senders besides the public keys of users. A session belongs to its sender.
NODE = b"node"  # root on a node, or a gateway
SHARED = b"shared"  # whoever has the clients' shared key, or is in the group of client.sock
STRANGER = b"stranger"  # has no key, or sent an invalid proof


class Caller(bytes):
    """An encoded caller identity, which the primary prepends to each command from log version 4 on."""

    __slots__ = ()

    @classmethod
    def of(cls, sender: bytes, user: str | bytes | None = None, generation: int = 0) -> Caller:
        """Encode the authenticated sender of a request and the user that it acts for.

        Only the sender NODE (root on a node, or a gateway) names a user: "" for an unauthenticated client, None for
        itself. `generation` is the version of the user's password at login; 0 matches any, and means that a
        certificate identified the user. A certificate from the cluster's own CA names no user: `user` is then the hash
        of its public key, which needs log version 10.
        """
        assert sender == NODE or user is None
        return cls(_pack([sender, user, generation]))


class Stamp(NamedTuple):
    """When and by whom an administrative act was requested (audit.py)."""

    at_ms: int
    epoch: int
    user: str
    host: str


def _pack(fields: list[object]) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return bytes((CALLER_MARKER, len(packed))) + packed


ROOT = Caller.of(NODE)
GATEWAY = Caller.of(NODE, None, 1)  # like ROOT, but its watches are also notified when users or roles change
ANONYMOUS = Caller.of(STRANGER)
UNKNOWN = Caller.of(b"")  # not authenticated. Logs of 0.10.0 and older hold it where no users existed yet
_CERTIFICATE_PREFIX = Caller.of(NODE, bytes(32))[:-33]  # all before the hash and the generation


def has_certificate(caller: bytes) -> bool:
    """Return whether a caller, without a boot token or a stamp, has a certificate from the cluster's own CA."""
    return caller.startswith(_CERTIFICATE_PREFIX)


def with_boot(caller: bytes, boot: bytes) -> bytes:
    """Add the boot token of the client's machine, if there is one, to a caller identity. That needs log version 6."""
    return _pack([*parse_caller(caller), boot]) if boot else caller


def with_stamp(caller: bytes, at_ms: int, epoch: int, host: str) -> bytes:
    """Add the Unix time, the epoch and the client's host to a caller identity. That needs log version 10."""
    plain_host = "".join(char if " " <= char <= "~" else "?" for char in host[:HOST_CHARS_MAX])
    return _pack([*parse_caller(caller), parse_boot(caller), at_ms, epoch, plain_host])


def split_stamp(caller: bytes) -> tuple[bytes, tuple[int, int, str] | None]:
    """Return a caller identity without what `with_stamp` has added, and that, if it has it."""
    match msgpack.unpackb(caller[2:]):
        case [sender, user, generation, boot, at_ms, epoch, host]:
            return with_boot(_pack([sender, user, generation]), boot), (at_ms, epoch, host)
    return caller, None


def parse_caller(caller: bytes) -> tuple[bytes, str | bytes | None, int]:
    """Decode a request's caller identity into the arguments of `Caller.of`."""
    sender, user, generation, *_ = msgpack.unpackb(caller[2:])
    return sender, user, generation


def parse_boot(caller: bytes) -> bytes:
    """Return the boot token in a caller identity, or b"" if it has none."""
    _sender, _user, _generation, *boot = msgpack.unpackb(caller[2:])
    return b"".join(boot[:1])


def split_caller(entry: bytes) -> tuple[bytes, bytes]:
    """Split a log entry into its prefix, which identifies who sent the command, and the command itself.

    The prefix is empty in entries from before log version 4, and in those that the primary itself creates.
    """
    prefix_bytes = 2 + entry[1] if entry[0] == CALLER_MARKER else 0
    return entry[:prefix_bytes], entry[prefix_bytes:]
