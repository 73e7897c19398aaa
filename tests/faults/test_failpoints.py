"""Real agents, guardians and daemons die or fail at every point of the table in failpoints.py, under load.

No acknowledged write is lost or applied twice, and no read is stale. No other process dies, the next start succeeds, no
process, lock or score is left, and the three nodes have equal states. FOOD_LONG=yes takes all points of the table;
`tests/faults/failpoints` reaches them many times and at random calls.
"""

from __future__ import annotations

import importlib
import os
import runpy
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
from faults.failpoints import BY_NAME, EXTERNAL, POINTS, Point, arm
from support.clone import Clone, launched
from support.external_node import ExternalNode
from support.paths import AGENT
from support.waiting import eventually

from food.guardian import locks

LONG = os.environ.get("FOOD_LONG") == "yes"  # tests/run --long


def chosen(points: list[Point]) -> list[Point]:
    return [point for point in points if point.brief or LONG]


class Clones:
    """One clone for all points, and a new one after a failure."""

    def __init__(self) -> None:
        self._clone: Clone | None = None

    def get(self) -> Clone:
        if self._clone and self._clone.broken:
            self.close()
        if self._clone is None:
            self._clone = Clone().__enter__()
        return self._clone

    def close(self) -> None:
        if self._clone:
            self._clone.__exit__(None, None, None)
            self._clone = None


@pytest.fixture(scope="module")
def clones() -> Iterator[Clones]:
    found = Clones()
    yield found
    found.close()


def test_every_point_is_a_function_that_ships() -> None:
    agent = SimpleNamespace(**runpy.run_path(str(AGENT)))
    missing = [point.name for point in BY_NAME.values() if not _there(point, agent)]
    assert not missing, f"moved or renamed: {missing}"


def _there(point: Point, agent: object) -> bool:
    module, path = point.target.split(":")
    owner = agent if module == "agent" else importlib.import_module(module)
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return callable(owner)


@pytest.mark.parametrize("point", chosen(POINTS), ids=lambda point: point.name)
def test_a_point(clones: Clones, point: Point) -> None:
    clones.get().run(point)


def test_at_the_end_everything_is_there_and_nothing_is_left(clones: Clones) -> None:
    clones.get().finish()


# --- Started outside Pacemaker ---


@pytest.fixture(scope="module")
def unit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExternalNode]:
    """One node whose daemon was started by a unit, adopted and promoted."""
    found = ExternalNode(tmp_path_factory.mktemp("unit"))
    found.program = launched(found)
    found.enable()
    found.promoted()
    yield found
    found.close()


@pytest.mark.parametrize("point", chosen(EXTERNAL), ids=lambda point: point.name)
def test_a_point_outside_pacemaker(unit: ExternalNode, point: Point) -> None:
    """Something dies while a daemon is adopted or released, or while a new guardian clears up. The next start works.
    No data is lost."""
    with unit.client() as client:
        client.put(b"before", point.name.encode())
    if point.provoke == "adopt":
        assert unit("stop") == 0
    arm(unit.directory, (point, 1))
    if point.provoke == "succeed":
        unit.kill(locks.GUARDIAN_LOCK)
    else:
        unit("start" if point.provoke == "adopt" else "stop")
    eventually(f"{point.name} is passed", (unit.directory / "hit").exists)
    assert unit("stop") == 0, unit.errors
    assert unit.tools.score is None, "a score is left"
    unit.promoted()
    with unit.client() as client:
        row = client.get(b"before")
        assert row and row.value == point.name.encode()
