"""Simulate a future version of food that has one more operation. Run as a program, this is its daemon."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

from food.core.state import commands
from food.core.state.machine import Result, State

NEXT = commands.LOG_VERSION + 1


@contextmanager
def with_replace() -> Iterator[None]:
    """Temporarily add the operation `replace`, which does the same as `put`."""
    original = State._execute_other

    def execute(self: State, index: int, op: str, args: list[Any]) -> Result:
        if op != "replace":
            return original(self, index, op, args)
        self.put(*args)
        return Result(0, self._end_revision())

    with ExitStack() as stack:
        stack.enter_context(patch.dict(commands.OPS, replace=[bytes, bytes]))
        stack.enter_context(patch.dict(commands.MIN_LOG_VERSION, replace=NEXT))
        stack.enter_context(patch.object(State, "_execute_other", execute))
        yield


if __name__ == "__main__":
    from food.daemon import __main__ as program
    from food.daemon import startup

    with with_replace(), patch.object(startup, "LOG_VERSION", NEXT):
        sys.exit(program.main())
