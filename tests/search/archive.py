"""The worlds that the search has found, one for each fingerprint, and the choice of the next one to continue from."""

from __future__ import annotations

from random import Random
from typing import Any

from search.fingerprint import Fingerprint
from search.runs import Origin

TOURNAMENT_SIZE = 8
RARE_SHARE = 0.6  # of picks that prefer rare cells, and so go deep; the others prefer those near the start


class Cell:
    """The worlds whose fingerprints begin alike. The cell of a whole fingerprint holds one of them."""

    __slots__ = ("by_key", "children", "depth", "origin", "picks", "visits")

    def __init__(self, depth: int) -> None:
        self.by_key: dict[Any, Cell] = {}
        self.children: list[Cell] = []
        self.depth = depth  # of the shortest trace that has reached it
        self.origin: Origin | None = None
        self.picks = self.visits = 0


def _familiarity(cell: Cell) -> int:
    return cell.picks + cell.visits


def _distance(cell: Cell) -> int:
    return (cell.picks + 1) * (cell.depth + 10)


class Archive:
    """A tree with a level for each part of a fingerprint, so that the many fine differences outweigh no coarse one."""

    def __init__(self) -> None:
        self._root = Cell(0)

    def has_durable_state(self, fingerprint: Fingerprint) -> bool:
        cell = self._root.by_key.get(fingerprint.rights)
        return cell is not None and fingerprint.logs in cell.by_key

    def visit(self, fingerprint: Fingerprint, former: Fingerprint, depth: int) -> list[Cell]:
        """Count a change from the fingerprint `former`, and return the new one's cells from coarse to fine."""
        cells, parent, has_changed = [], self._root, False
        for key, former_key in zip(fingerprint, former, strict=True):
            cell = parent.by_key.get(key)
            if cell is None:
                cell = parent.by_key[key] = Cell(depth)
                parent.children.append(cell)
            has_changed = has_changed or key != former_key
            cell.visits += has_changed
            cell.depth = min(cell.depth, depth)
            cells.append(parent := cell)
        return cells

    def pick(self, rng: Random) -> Origin | None:
        """Return a world to continue from, or None if there is none yet."""
        cell, cost = self._root, _familiarity if rng.random() < RARE_SHARE else _distance
        while cell.children:
            cell = min(rng.choices(cell.children, k=TOURNAMENT_SIZE), key=cost)
            cell.picks += 1
        return cell.origin
