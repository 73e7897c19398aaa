"""food's packages, built from a source tree."""

from __future__ import annotations

import subprocess
from pathlib import Path

from support.paths import ROOT


def build(folder: Path, *options: str, tree: Path = ROOT) -> Path:
    """Build a package in `folder`, and return its path."""
    done = subprocess.run([tree / "deploy/package", *options, folder], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.strip())
