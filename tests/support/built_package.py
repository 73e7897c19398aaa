"""food's packages, built from a source tree."""

from __future__ import annotations

import subprocess
from pathlib import Path

from support.paths import ROOT


def build(folder: Path, *options: str, tree: Path = ROOT) -> Path:
    """Build the packages in `folder`, and return the path of the one for nodes, or of the .changes file."""
    done = subprocess.run([tree / "deploy/package", *options, folder], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.splitlines()[0])
