"""Save and restore worlds, without knowing what the core's objects contain."""

from __future__ import annotations

import io
import pickle
import sys
from enum import Enum
from functools import partial
from types import CellType, CodeType, FunctionType, GeneratorType
from typing import Any, NamedTuple

import msgpack

from search.actions import Action, perform
from search.world import World


class Checkpoint(NamedTuple):
    """A pickled world, and the actions that lead from it to the saved one."""

    pickled: bytes
    shared: list[Any]  # immutable objects, which the pickle refers to by position because that is much faster
    later_actions: tuple[Action, ...] = ()

    def restore(self) -> World:
        world = _Unpickler(self).load()
        for step in self.later_actions:
            perform(world, step)
        return world

    def followed_by(self, *actions: Action) -> Checkpoint:
        return Checkpoint(self.pickled, self.shared, self.later_actions + actions)

    def compacted(self, world: World) -> Checkpoint:
        """Return a checkpoint without later actions if possible. `world` must equal what this one restores."""
        try:
            return save(world) if self.later_actions else self
        except _RunningGenerator:
            return self


def save(world: World) -> Checkpoint:
    file = io.BytesIO()
    pickler = _Pickler(file)
    pickler.dump(world)
    return Checkpoint(file.getvalue(), pickler.shared)


class _RunningGenerator(Exception):
    """The world cannot be pickled for now, for example because a snapshot is being sent."""


def _shared_object(position: int) -> Any:
    raise NotImplementedError("_Unpickler replaces this function")


def _new_closure(code: CodeType, module: str, defaults: tuple[Any, ...] | None) -> FunctionType:
    cells = tuple(CellType() for _ in code.co_freevars)
    return FunctionType(code, vars(sys.modules[module]), None, defaults, cells)


def _fill_closure(function: FunctionType, contents: list[Any]) -> None:
    for cell, content in zip(function.__closure__, contents, strict=True):
        cell.cell_contents = content


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self.shared: list[Any] = []

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, tuple):
            try:
                hash(value)
            except TypeError:  # it holds something mutable
                return NotImplemented
        elif isinstance(value, FunctionType):
            if value is _shared_object:
                return NotImplemented
            if value.__closure__:
                contents = [cell.cell_contents for cell in value.__closure__]
                arguments = value.__code__, value.__module__, value.__defaults__
                return _new_closure, arguments, contents, None, None, _fill_closure
        elif isinstance(value, GeneratorType):
            if value.gi_frame:
                raise _RunningGenerator
            return iter, ((),)
        elif isinstance(value, msgpack.Packer):
            return partial(msgpack.Packer, autoreset=False), ()  # it is empty between two actions
        elif not isinstance(value, (type, Enum, CodeType)):
            return NotImplemented
        self.shared.append(value)
        return _shared_object, (len(self.shared) - 1,)


class _Unpickler(pickle.Unpickler):
    def __init__(self, checkpoint: Checkpoint) -> None:
        super().__init__(io.BytesIO(checkpoint.pickled))
        self._shared = checkpoint.shared

    def find_class(self, module: str, name: str) -> Any:
        return self._shared.__getitem__ if name == _shared_object.__name__ else super().find_class(module, name)
