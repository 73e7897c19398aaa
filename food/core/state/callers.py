"""The identity behind a request: the sender that the daemon authenticated, and the user that it acts for."""

from __future__ import annotations

import msgpack

CALLER_MARKER = 0xC1  # no msgpack value begins with this byte, so no client's command does
NAME_BYTES_MAX = 128
# Senders besides the public keys of users. A session belongs to its sender.
NODE = b"node"  # root on a node, or a gateway
SHARED = b"shared"  # whoever has the clients' shared key, or is in the group of client.sock
STRANGER = b"stranger"  # has no key, or sent an invalid proof


class Caller(bytes):
    """An encoded caller identity, which the primary prepends to each command from log version 4 on."""

    __slots__ = ()

    @classmethod
    def of(cls, sender: bytes, user: str | None = None, generation: int = 0) -> Caller:
        """Encode the authenticated sender of a request and the user that it acts for.

        Only the sender NODE (root on a node, or a gateway) names a user: "" for an unauthenticated client, None for
        itself. `generation` is the version of the user's password at login; 0 matches any, and means that a
        certificate identified the user.
        """
        assert sender == NODE or user is None
        return cls(_pack([sender, user, generation]))


def _pack(fields: list[object]) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return bytes((CALLER_MARKER, len(packed))) + packed


ROOT = Caller.of(NODE)
GATEWAY = Caller.of(NODE, None, 1)  # like ROOT, but its watches are also notified when users or roles change
ANONYMOUS = Caller.of(STRANGER)
UNKNOWN = Caller.of(b"")  # not authenticated. Logs of 0.10.0 and older hold it where no users existed yet


def with_boot(caller: bytes, boot: bytes) -> bytes:
    """Add the boot token of the client's machine, if there is one, to a caller identity. That needs log version 6."""
    return _pack([*parse_caller(caller), boot]) if boot else caller


def parse_caller(caller: bytes) -> tuple[bytes, str | None, int]:
    """Decode a request's caller identity into (authenticated sender, user name, password version at login)."""
    sender, user, generation, *_ = msgpack.unpackb(caller[2:])
    return sender, user, generation


def parse_boot(caller: bytes) -> bytes:
    """Return the boot token in a caller identity, or b"" if it has none."""
    _sender, _user, _generation, *boot = msgpack.unpackb(caller[2:])
    return b"".join(boot)


def split_caller(entry: bytes) -> tuple[bytes, bytes]:
    """Split a log entry into its prefix, which identifies who sent the command, and the command itself.

    The prefix is empty in entries from before log version 4, and in those that the primary itself creates.
    """
    prefix_bytes = 2 + entry[1] if entry[0] == CALLER_MARKER else 0
    return entry[:prefix_bytes], entry[prefix_bytes:]
