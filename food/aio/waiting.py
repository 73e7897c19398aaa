"""Concurrency primitives for the asyncio client. food/client/waiting.py has the equivalents for threads."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from inspect import isawaitable
from typing import Any, TypeVar

from food.client.errors import BadRequest

T = TypeVar("T")
Work = Callable[[], Coroutine[Any, Any, None]]

RENEWERS = 1  # tasks that renew a lease; whatever blocks one task blocks them all
INTERRUPTIONS = (KeyboardInterrupt, asyncio.CancelledError)  # `asyncio.run` turns Ctrl-C into a cancellation

_tasks: set[asyncio.Task[None]] = set()  # strong references: the event loop keeps only weak ones


class Flag(asyncio.Event):
    """An asyncio event whose `wait` takes a timeout, like that of `threading.Event`."""

    async def wait(self, seconds: float | None = None) -> bool:  # type: ignore[override]  # matches threading.Event
        """Wait up to `seconds` for the flag to be set, and return whether it is set."""
        try:
            async with asyncio.timeout(seconds):
                await super().wait()
        except TimeoutError:
            pass
        return self.is_set()


def call_if_blocking(_: Work) -> None:
    """Do nothing. The blocking client does this work at once, where the asyncio client cannot wait for it."""


def result_of(op: str, name: str, returned: Awaitable[T]) -> Awaitable[T]:
    """Return the pending result of the application's function `name`, which must be a coroutine function."""
    if not isawaitable(returned):
        raise BadRequest(f"{op}: {name} has returned {type(returned).__name__}, not a coroutine: write `async def`")
    return returned


def start(work: Work) -> None:
    """Run the coroutine function `work` in a background task."""
    task = asyncio.create_task(work())
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
