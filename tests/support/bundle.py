"""Offline bundles, built from a source tree. Building needs a package index."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from support import wheel

from food import __version__

SYSTEM_VERSION = wheel.python_version(wheel.SYSTEM_PYTHON)
# Shell lines that give a mount namespace an /opt of its own, without any food that this machine may have there.
PRIVATE_OPT = """mkdir -m 755 /run/opt-upper /run/opt-work
mount -n -t overlay -o lowerdir=/opt,upperdir=/run/opt-upper,workdir=/run/opt-work overlay /opt
rm -rf /opt/food"""


def build(folder: Path, python_version: str, arch: str, version: str) -> Path:
    """Build a bundle of this checkout that calls itself `version`, and return its path."""
    source = wheel.copy_source(folder / f"source-{version}-{python_version}-{arch}")
    init = source / "food/__init__.py"
    init.write_text(init.read_text().replace(f'"{__version__}"', f'"{version}"'))
    argv = [sys.executable, source / "deploy/bundle", "--python-version", python_version, "--arch", arch, folder]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    path = folder / f"food-{version}-py{python_version}-{arch}.run"
    assert done.stdout == f"{path}\n"
    return path
