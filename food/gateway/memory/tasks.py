"""End a call's tasks so that their memory is freed as soon as the call's budget is released."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any, TypeVar

Result = TypeVar("Result")


async def gather_or_cancel(coroutines: Iterable[Coroutine[Any, Any, Result]]) -> list[Result]:
    """Run the coroutines concurrently, and cancel the others if one fails.

    With asyncio.gather alone they would outlive the call, and go on reading outside every budget.
    """
    tasks = [*map(asyncio.create_task, coroutines)]
    try:
        return await asyncio.gather(*tasks)
    finally:
        while tasks:  # this also empties the list: a failed task's traceback holds this frame
            tasks.pop().cancel()


def cancel_and_free(task: asyncio.Task[Any]) -> None:
    """Cancel a task that nobody awaits, and discard its traceback once it has ended.

    A cancelled task keeps its CancelledError, and through the traceback the local variables of all its frames. If one
    of those leads back to the task, as an asyncio.Timeout does, the call's data would wait for the cycle collector.
    """
    task.cancel()
    task.add_done_callback(_discard_traceback)


def _discard_traceback(task: asyncio.Task[Any]) -> None:
    if task.cancelled():
        try:
            task.result()
        except asyncio.CancelledError as error:
            error.__traceback__ = error.__context__ = None
