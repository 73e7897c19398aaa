"""Merges the logs of Pacemaker and food on all nodes with the operator's actions, in chronological order."""

from __future__ import annotations

import datetime
import re
import time
from collections.abc import Iterator

from cluster.operations import FOOD_LOG, PACEMAKER_LOG
from lab import Lab

NOTABLE = re.compile(
    r"Actions: |will be fenced|\serror:|crit:|Removing resource|Failing resource|Not recording|Result of |but got"
    r"|Requesting local execution|High CPU|Setting (master|fail-count|food-store|food-ended)"
)
PACEMAKER_LINE = re.compile(r"(\w{3} \d\d [\d:]+\.\d+) \S+ +(?:pacemaker-)?(\S+?) *\[\d+\] \(\S+\)\s*(.*)")
FOOD_LINE = re.compile(r"(\S+) food\[\d+\] (.*)")


class Timeline:
    """The events since this object was created."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._began = time.time()
        self._actions: list[tuple[float, str, str]] = []
        paths = (lab.path(node, name) for node in lab.nodes for name in (PACEMAKER_LOG, FOOD_LOG))
        self._offsets = {path: path.stat().st_size for path in paths if path.exists()}

    def log(self, text: str) -> None:
        self._actions.append((time.time(), "", text))

    def lines(self, node: str, log: str = PACEMAKER_LOG) -> list[str]:
        path = self._lab.path(node, log)
        if not path.exists():
            return []
        with path.open("rb") as file:
            file.seek(self._offsets.get(path, 0))
            return file.read().decode(errors="replace").splitlines()

    def found(self, pattern: str) -> set[str]:
        """Return the matches of the pattern's groups in all nodes' Pacemaker logs."""
        return {one for node in self._lab.nodes for one in re.findall(pattern, "\n".join(self.lines(node)))}

    def __str__(self) -> str:
        rows = sorted(
            [*self._actions, *(row for node in self._lab.nodes for row in self._rows(node))], key=lambda r: r[0]
        )
        return "".join(f"{at - self._began:8.3f} {node:2} {text}\n" for at, node, text in rows)

    def _rows(self, node: str) -> Iterator[tuple[float, str, str]]:
        year = datetime.datetime.now().year
        for found in filter(None, map(PACEMAKER_LINE.match, filter(NOTABLE.search, self.lines(node)))):
            if found[2] != "based" and (found[2] != "attrd" or f"[{node}]" in found[3]):  # all nodes log each attribute
                at = datetime.datetime.strptime(f"{year} {found[1]}", "%Y %b %d %H:%M:%S.%f").timestamp()
                yield at, node, f"{found[2]} {' '.join(found[3].split())}"
        for found in filter(None, map(FOOD_LINE.match, self.lines(node, FOOD_LOG))):
            yield datetime.datetime.fromisoformat(found[1]).timestamp(), node, found[2]
