"""A world together with the actions that led to it, which can be saved, branched, and reported as a failure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from search.actions import Action, perform
from search.checkpoints import Checkpoint
from search.configurations import Configuration

# Most saved worlds are never used, so replaying a few actions for the others is cheaper than pickling each.
REPLAYED_ACTIONS_MAX = 20

Trace = tuple[Any, ...]  # a linked list of (earlier trace, action), or ()


class Failure(Exception):
    """An oracle or an assertion has raised `error` at the last of `actions`."""

    def __init__(self, configuration: Configuration, trace: Trace, error: Exception) -> None:
        super().__init__(f"{configuration.name}: {type(error).__name__}: {error}")
        self.configuration, self.error = configuration, error
        self.actions: list[Action] = []
        while trace:
            trace, step = trace
            self.actions.append(step)
        self.actions.reverse()


@dataclass(slots=True)
class Origin:
    """A saved world, from which any number of runs can continue."""

    checkpoint: Checkpoint
    trace: Trace
    depth: int  # the length of the trace


class Run:
    def __init__(self, configuration: Configuration, origin: Origin) -> None:
        self._configuration = configuration
        self.world = origin.checkpoint.restore()
        self._checkpoint = origin.checkpoint = origin.checkpoint.compacted(self.world)
        self._unsaved: list[Action] = []
        self._trace, self.depth = origin.trace, origin.depth

    def perform(self, step: Action) -> None:
        self._trace, self.depth = (self._trace, step), self.depth + 1
        self._unsaved.append(step)
        try:
            perform(self.world, step)
        except Exception as error:
            raise Failure(self._configuration, self._trace, error) from error

    def origin(self, replayed_max: int = REPLAYED_ACTIONS_MAX) -> Origin:
        """Save the world as it is now."""
        self._checkpoint, self._unsaved = self._checkpoint.followed_by(*self._unsaved), []
        if len(self._checkpoint.later_actions) > replayed_max:
            self._checkpoint = self._checkpoint.compacted(self.world)
        return Origin(self._checkpoint, self._trace, self.depth)

    def branch(self) -> Run:
        """Return an independent copy."""
        return Run(self._configuration, self.origin(replayed_max=0))
