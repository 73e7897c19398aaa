"""The user on whose behalf the current task sends requests to the daemons.

Each call runs in its own task, and child tasks inherit the context variable. So no part of a call, such as a later page
of a range, can lose its user. The default is the anonymous user, NOBODY.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from food.shared.wire import credentials


class Caller(NamedTuple):
    credential: bytes
    name: str = ""  # the user name; valid only if the daemons accept the credential
    expired: bytes = b""  # the credential of an authentic but expired token
    key_hash: bytes = b""  # of a certificate from the cluster's own CA, which then is the only credential


NOBODY, GATEWAY = Caller(credentials.NOBODY), Caller(credentials.GATEWAY)
CALLER = ContextVar("caller", default=NOBODY)
IS_LOCAL = ContextVar("is_local", default=False)  # the current call's client connected through loopback
HOST = ContextVar("host", default="")  # of the current call's client, if the daemons can record it


@contextmanager
def acting_as(caller: Caller) -> Iterator[None]:
    """Send the requests within the block on behalf of `caller`.

    The caller GATEWAY (the gateway's own identity) has every permission. Use it only for data that the client never
    sees, or for work already authorized.
    """
    before = CALLER.set(caller)
    try:
        yield
    finally:
        CALLER.reset(before)
