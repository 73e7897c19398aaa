"""Find the points at which a piece of client code can be interrupted, and act at a chosen one.

Python runs signal handlers when it enters a function, when a C function returns, and when it jumps backwards. The
points here are those, and the start of each line of food's code. A point is identified by its call stack and not by a
count, because the number of polls varies between runs.
"""

from __future__ import annotations

import dis
import linecache
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from types import CodeType, FrameType
from typing import Any, NamedTuple

from support.paths import ROOT

FOOD, TESTS = str(ROOT / "food"), str(ROOT / "tests")
# No signal handler runs before these instructions, and Python leaves them out of its `try` blocks.
UNINTERRUPTIBLE = {dis.opmap[name] for name in ("NOP", "PUSH_EXC_INFO", "POP_EXCEPT", "RERAISE")}
LEAVES_WITH = {dis.opmap[name] for name in ("LOAD_CONST", "SWAP", "POP_TOP")}  # on a line that starts with `with`
RESUME = dis.opmap["RESUME"]


class Point(NamedTuple):
    event: str  # call, line or c_return
    stack: tuple[tuple[CodeType, int, int], ...]  # code, line and instruction: the current frame, then food's frames
    has_any_caller: bool = False

    def from_any_caller(self) -> Point:
        """Return a target that matches this place in the code, whichever call leads there first."""
        return Point(self.event, self.stack[:1], True)

    def __str__(self) -> str:
        places = (f"{code.co_filename.removeprefix(str(ROOT))}:{line} {code.co_name}" for code, line, _ in self.stack)
        return f"{self.event} at {' < '.join(places)}"


async def bystander(work: Callable[[], Awaitable[object]]) -> None:
    """Await `work()`, which runs in the traced thread but has no points."""
    await work()


def _point(frame: FrameType, event: str) -> Point | None:
    """Return the point for a trace event, or None if it is not in food's code or in what that calls."""
    code = frame.f_code
    instruction, argument = code.co_code[frame.f_lasti : frame.f_lasti + 2]
    if event == "call" and (instruction != RESUME or argument & 3 > 1):  # an `await` resumes, or an exception arrives
        return None
    if event != "call" and not code.co_filename.startswith(FOOD):
        return None
    if event == "line":
        starts_with = linecache.getline(code.co_filename, frame.f_lineno).lstrip().startswith(("with ", "async with "))
        if instruction in UNINTERRUPTIBLE or (starts_with and instruction in LEAVES_WITH):
            return None
    stack, outer = [], frame
    while outer and not outer.f_code.co_filename.startswith(TESTS):
        if outer is frame or outer.f_code.co_filename.startswith(FOOD):
            stack.append((outer.f_code, outer.f_lineno, outer.f_lasti))
        outer = outer.f_back
    if outer and outer.f_code.co_name == bystander.__name__:
        return None
    return Point(event, tuple(stack)) if stack and stack[-1][0].co_filename.startswith(FOOD) else None


class Tracer:
    """A recorder of the points that this thread passes. At `target`, it stops recording and calls `act`."""

    def __init__(self, target: Point | None, act: Callable[[], None]):
        self.points: dict[Point, None] = {}
        self.has_acted = False
        self._target, self._act = target, act
        self._target_code = target and target.stack[0][0]
        self._is_paused = False

    @contextmanager
    def running(self) -> Iterator[None]:
        trace, profile = sys.gettrace(), sys.getprofile()
        sys.settrace(self._on_event)
        sys.setprofile(self._on_profile_event)
        try:
            yield
        finally:
            sys.settrace(trace)
            sys.setprofile(profile)

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def _on_profile_event(self, frame: FrameType, event: str, _: Any) -> None:
        if event == "c_return":
            self._on_event(frame, event, None)

    def _on_event(self, frame: FrameType, event: str, _: Any) -> Any:
        if self.has_acted or self._is_paused or self._target_code not in (None, frame.f_code):
            return None
        if event in ("call", "line", "c_return") and (point := _point(frame, event)):
            self.points[point] = None
            if self._target in (point, point.from_any_caller()):
                self.has_acted = True
                self._act()
        return self._on_event if frame.f_code.co_filename.startswith(FOOD) else None
