"""Let food's code in this process take a file for the live CIB. It ignores or refuses an inherited CIB_file."""

from __future__ import annotations

from pathlib import Path

import pytest

from food.pacemaker import cli


def use_cib_file(monkeypatch: pytest.MonkeyPatch, path: Path | str) -> None:
    environment = cli.environment
    monkeypatch.setattr(cli, "environment", lambda: environment() | {"CIB_file": str(path)})
