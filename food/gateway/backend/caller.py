"""For whom the running task asks the daemons. Each call has its own task, and the tasks that it starts inherit this.

So no part of a call, such as a later page, can forget its user. The default is nobody.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from food.shared import credentials


class Caller(NamedTuple):
    credential: bytes
    name: str = ""  # the user's, if the daemons accept the claim
    expired: bytes = b""  # the claim of a genuine token that is past its end


NOBODY, GATEWAY = Caller(credentials.NOBODY), Caller(credentials.GATEWAY)
CALLER = ContextVar("caller", default=NOBODY)


@contextmanager
def acting_as(caller: Caller) -> Iterator[None]:
    """GATEWAY may do everything: only for what the client does not get to see, or has been allowed before."""
    before = CALLER.set(caller)
    try:
        yield
    finally:
        CALLER.reset(before)
