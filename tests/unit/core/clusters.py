"""Copies of the simulator's usual clusters, because setting one up costs more than most tests do.

The originals are set up on import, so a test's patches never affect them. If a patch must also apply to the setup, use
the functions of the same names in simulator/scripted.py.
"""

import io
import pickle
from enum import Enum
from types import CellType, FunctionType

from simulator import scripted

from food.core.state.commands import LOG_VERSION

SHARED = {}  # by ID: the functions and enum members that all copies share


class Pickler(pickle.Pickler):
    """A pickler for use within one process, which also copies closures."""

    def persistent_id(self, value):
        is_lambda = isinstance(value, FunctionType) and "<" in value.__qualname__ and not value.__closure__
        return share(value) if is_lambda or isinstance(value, Enum) else None

    def reducer_override(self, value):
        if not (isinstance(value, FunctionType) and "<" in value.__qualname__):
            return NotImplemented
        contents = [cell.cell_contents for cell in value.__closure__]
        return empty_closure, (share(value),), contents, None, None, fill_closure


class Unpickler(pickle.Unpickler):
    def persistent_load(self, key):
        return SHARED[key]


def share(value):
    SHARED[id(value)] = value
    return id(value)


def empty_closure(key):
    function = SHARED[key]
    cells = tuple(CellType() for _ in function.__closure__)
    return FunctionType(function.__code__, function.__globals__, None, function.__defaults__, cells)


def fill_closure(function, contents):
    for cell, value in zip(function.__closure__, contents, strict=True):
        cell.cell_contents = value


def pickled(sim):
    Pickler(file := io.BytesIO()).dump(sim)
    return file.getvalue()


BOOTSTRAPPED = {(size, LOG_VERSION): pickled(scripted.bootstrapped(size)) for size in (2, 3, 4)}
PAIRED = pickled(scripted.paired())


def bootstrapped(size, log_version=LOG_VERSION):
    """Return a cluster in which n1 is primary in epoch 1 and all logs are equal."""
    original = BOOTSTRAPPED.get((size, log_version))
    return Unpickler(io.BytesIO(original)).load() if original else scripted.bootstrapped(size, log_version)


def paired():
    """Return a paired two-member cluster in which n1 is primary and n2 is its backup."""
    return Unpickler(io.BytesIO(PAIRED)).load()
