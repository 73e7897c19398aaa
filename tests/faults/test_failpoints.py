"""Crash or fail real agents, guardians and daemons at every failpoint in failpoints.py, under load.

No acknowledged write may be lost or applied twice, and no read may be stale. No other process dies, the next start
succeeds, no process, lock or score is left behind, and all nodes have the same state. With the takeover, writes
resume before Pacemaker acts.

The plain run covers each way to fail and each process. The long run covers each kind of failpoint (see `kind`), and the
release run all of them. `tests/faults/failpoints` triggers them repeatedly, at random calls. The plain run uses
three nodes with the takeover; in the others, the seed draws a setup for each failpoint.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from random import Random

import pytest
from faults.clone import Clone, enable_failpoints
from faults.failpoints import BY_NAME, EXTERNAL, POINTS, Point, arm, load_agent
from faults.provocations import setups_for
from support.external_node import ExternalNode
from support.long import SEED
from support.marks import only_long, only_release
from support.setups import SETUPS, TAKEOVER_PAIR, TAKEOVER_THREE, Setup
from support.waiting import eventually

from food.guardian import locks

PLAIN = {
    "daemon-commit-after-die",
    "guardian-delete-score-after-die",
    "agent-promoting-before-late",
    "daemon-acknowledge-after-both",
    "daemon-backup-commit-before-all",
    "daemon-commit-before-sqlite-SQLITE_IOERR",
    "daemon-lose-publish-before-skip",
}
# These represent their kinds in the long run. Any other kind is represented by its last failpoint.
LONG = {
    "daemon-promise-before-die",
    "daemon-cut-tail-after-die",
    "daemon-stage-before-die",
    "daemon-publish-before-die",
    "daemon-life-after-die",
    "daemon-promoted-after-die",
    "daemon-set-aside-before-die",
    "daemon-members-row-after-die",
    "guardian-adopt-before-die",
    "guardian-detach-before-die",
    "guardian-stop-score-before-die",
    "guardian-take-over-after-die",
    "guardian-forget-after-die",
    "agent-terminate-after-die",
    "foodctl-members-before-die",
}


def kind(point: Point) -> object:
    """Return what the failpoints of one kind share: which process is killed, in which way, during which operation.

    Each call that fails is a kind of its own, because it has its own error handling.
    """
    is_kill = point.mode in ("die", "late", "both", "all", "parent")
    return (point.process, point.mode, point.provoke) if is_kill else point.name


def chosen(points: list[Point]) -> list[object]:
    """Return the failpoints as parameters, each with the mark of its depth."""
    named = {kind(point) for point in points if point.name in PLAIN | LONG}
    long = LONG | set({kind(point): point.name for point in points if kind(point) not in named}.values())

    def depth(name: str) -> object:
        return () if name in PLAIN else only_long if name in long else only_release

    return [pytest.param(point, id=point.name, marks=depth(point.name)) for point in points]


def with_setups(points: list[Point]) -> list[object]:
    """Return the parameters (setup, failpoint), grouped by setup."""
    cases: dict[Setup, list[tuple[Point, object]]] = {setup: [] for setup in SETUPS.values()}
    for point, parameter in zip(points, chosen(points), strict=True):
        if point.name in PLAIN:
            cases[TAKEOVER_PAIR].append((point, only_long))
            cases[TAKEOVER_THREE].append((point, ()))  # a pair takes longer to rejoin
        else:
            cases[Random(f"{SEED}/{point.name}").choice(setups_for(point))].append((point, parameter.marks))
    return [
        pytest.param(setup, point, id=f"{setup.name}-{point.name}", marks=marks)
        for setup, found in cases.items()
        for point, marks in found
    ]


class Clones:
    """Shares one clone among the failpoints of a setup, and replaces it after a failure."""

    def __init__(self) -> None:
        self._clone: Clone | None = None

    def get(self, setup: Setup) -> Clone:
        if self._clone and (self._clone.broken or self._clone.setup != setup):
            self.finish()
        if self._clone is None:
            self._clone = Clone(setup).__enter__()
        return self._clone

    def finish(self) -> None:
        """Assert that the clone has lost no data and leaves nothing behind, unless a test has already failed on it."""
        try:
            if self._clone and not self._clone.broken:
                self._clone.finish()
        finally:
            self.close()

    def close(self) -> None:
        if self._clone:
            self._clone.__exit__(None, None, None)
            self._clone = None


@pytest.fixture(scope="module")
def clones() -> Iterator[Clones]:
    found = Clones()
    yield found
    found.finish()


def test_every_failpoint_targets_an_existing_function() -> None:
    agent = load_agent()
    missing = [point.name for point in BY_NAME.values() if not _there(point, agent)]
    assert not missing, f"moved or renamed: {missing}"
    assert BY_NAME.keys() >= PLAIN | LONG


def _there(point: Point, agent: object) -> bool:
    module, path = point.target.split(":")
    owner = agent if module == "agent" else importlib.import_module(module)
    for name in path.split("."):
        owner = getattr(owner, name, None)
    return callable(owner)


@pytest.mark.parametrize(("setup", "point"), with_setups(POINTS))
def test_cluster_recovers_from_failpoint(clones: Clones, setup: Setup, point: Point) -> None:
    clones.get(setup).run(point)


# --- Started outside Pacemaker ---


@pytest.fixture(scope="module")
def unit(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ExternalNode]:
    """Provide one node whose daemon was started by a unit, then adopted and promoted."""
    found = ExternalNode(tmp_path_factory.mktemp("unit"))
    enable_failpoints(found)
    found.enable()
    found.promoted()
    yield found
    found.close()


@pytest.mark.parametrize("point", chosen(EXTERNAL))
def test_external_daemon_recovers_from_failpoint(unit: ExternalNode, point: Point) -> None:
    """A process dies while a daemon is adopted or released, or while a new guardian cleans up.

    The next start must succeed, and no data may be lost.
    """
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
    assert unit.cli.score is None, "a score is left"
    unit.promoted()
    with unit.client() as client:
        row = client.get(b"before")
        assert row and row.value == point.name.encode()
