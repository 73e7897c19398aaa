"""Who asks: the sender, whom the daemon has recognised, and the user whom a node's own program speaks for."""

from __future__ import annotations

import msgpack

CALLER_MARKER = 0xC1  # no msgpack value begins with this byte, so no client's command does
NAME_BYTES_MAX = 128
# Senders besides the public keys of users. A session belongs to its sender.
NODE = b"node"  # root on a node, or a gateway
SHARED = b"shared"  # whoever has the clients' shared key, or is in the group of client.sock
STRANGER = b"stranger"  # without any key, or with a wrong proof


class Caller(bytes):
    """In the form in which the primary puts it in front of a command, from log version 4 on."""

    __slots__ = ()

    @classmethod
    def of(cls, sender: bytes, user: str | None = None, generation: int = 0) -> Caller:
        """Only NODE names a user: "" for a client that has not said who it is, None for itself.

        `generation` is the user's at the login. 0 is any one: a certificate has named the user.
        """
        assert sender == NODE or user is None
        packed = msgpack.packb([sender, user, generation])
        return cls(bytes((CALLER_MARKER, len(packed))) + packed)


ROOT = Caller.of(NODE)
GATEWAY = Caller.of(NODE, None, 1)  # as ROOT, and its watches are told when the users have changed
ANONYMOUS = Caller.of(STRANGER)
UNKNOWN = Caller.of(b"")  # the daemon has not looked, because nobody had made a user when the request came


def parse_caller(caller: bytes) -> tuple[bytes, str | None, int]:
    """The arguments of `Caller.of`."""
    sender, user, generation = msgpack.unpackb(caller[2:])
    return sender, user, generation


def split_caller(entry: bytes) -> tuple[bytes, bytes]:
    """The caller and the command. There is no caller in older entries, and in those of the primary itself."""
    at = 2 + entry[1] if entry[0] == CALLER_MARKER else 0
    return entry[:at], entry[at:]
