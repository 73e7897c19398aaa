"""Large tables of cases, of which the plain run takes one row for each kind."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from support.marks import only_long


def one_of_each_kind(rows: Iterable[Any], name: Callable[[Any], str], *plain: str) -> list[Any]:
    """Return pytest parameters with their names as IDs. Rows not named in `plain` are marked only_long."""
    named = [(name(row), row) for row in rows]
    assert not (unknown := {*plain} - {text for text, _ in named}), f"no such rows: {unknown}"
    return [pytest.param(row, id=text, marks=() if text in plain else only_long) for text, row in named]
