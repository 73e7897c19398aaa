"""Run a process without the cycle collector, and report the memory that reference counting has not freed."""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import threading
import tracemalloc
import weakref
from collections import Counter
from pathlib import Path
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import NamedTuple

from food.shared.wire import codec


class Report(NamedTuple):
    allocated_bytes: int  # before the garbage was collected; 0 unless tracemalloc runs
    garbage: dict[str, int]  # objects that only the cycle collector could free, by type or function
    largest: list[str]  # the lines that allocated most, if asked for


def measure(command: str = "measure") -> Report:
    """Measure this process, then free its garbage so that the next report starts clean."""
    codec._idle_packers.clear()  # a bounded pool, whose buffers are as large as a leaked value
    allocated_bytes, _ = tracemalloc.get_traced_memory()
    gc.set_debug(gc.DEBUG_SAVEALL)
    generators = _collect_and_name_generators()
    gc.set_debug(0)
    garbage = Counter([*generators, *map(_label, _without_leaves(gc.garbage))])
    if gc.garbage:
        gc.garbage.clear()
        gc.collect()
    largest = tracemalloc.take_snapshot().statistics("lineno")[:4] if command == "explain" else []
    return Report(allocated_bytes, dict(garbage), [*map(str, largest)])


def _collect_and_name_generators() -> list[str]:
    """Run the collector, and return the names of the generators and coroutines among the garbage.

    The collector closes those first. That breaks their cycles, which therefore never reach `gc.garbage`.
    """
    names: dict[weakref.ref[object], str] = {}
    collected: list[str] = []
    collector = None

    def on_freed(reference: weakref.ref[object]) -> None:
        if threading.get_ident() == collector:  # other threads free theirs by reference counting
            collected.append(names[reference])

    kinds = GeneratorType, CoroutineType, AsyncGeneratorType
    names.update({weakref.ref(one, on_freed): one.__qualname__ for one in gc.get_objects() if type(one) in kinds})
    collector = threading.get_ident()
    gc.collect()
    names.clear()
    return collected


def _without_leaves(garbage: list[object]) -> list[object]:
    """Omit the objects that lead to no cycle, so that a failure shows its cause."""
    while True:
        ids = set(map(id, garbage))
        kept = [found for found in garbage if not ids.isdisjoint(map(id, gc.get_referents(found)))]
        if len(kept) == len(garbage):
            return kept or gc.garbage
        garbage = kept


def _label(found: object) -> str:
    if isinstance(found, FrameType):
        return f"frame of {found.f_code.co_qualname}"
    return f"{type(found).__module__}.{type(found).__qualname__}"


def probed(module: str, setup: str = "pass") -> list[str]:
    """Return Python's arguments for running the module with a probe, after the statements in `setup`."""
    tests = str(Path(__file__).parents[2])
    imports = f"import sys; sys.path.append({tests!r}); from processes.gateway import memory_probe"
    return ["-c", f"{imports}; {setup}; memory_probe.run({module!r})"]


def run(module: str) -> None:
    gc.disable()
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(_address(os.getpid()))
    listener.listen()
    threading.Thread(target=_serve, args=(listener,), daemon=True).start()
    runpy.run_module(module, run_name="__main__")


def _address(pid: int) -> str:
    return f"\0food-memory-probe-{pid}"


def _serve(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            command = connection.recv(100).decode()
            if command in ("reset", "trace"):
                gc.collect()
                gc.freeze()  # later reports skip the modules, which makes them fast
            if command == "trace":
                tracemalloc.start()
            connection.sendall(json.dumps(measure(command)).encode())


def query(pid: int, command: str = "measure") -> Report:
    """Return a probed process's report.

    "reset" first discards its garbage, "trace" also starts counting bytes, and "explain" fills in `largest`.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(_address(pid))
        connection.sendall(command.encode())
        with connection.makefile("rb") as reply:
            return Report(*json.load(reply))
