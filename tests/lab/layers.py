"""Finds a directory that can hold the nodes' overlay file systems, by trying to mount one."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from pathlib import Path

from lab import layout
from lab.errors import LabError


def choose_base() -> Path:
    """Return the first of layout.BASES that can be an overlay's upper layer, or raise LabError with the reasons."""
    reasons = []
    for base in layout.BASES:
        reason = _try_overlay(base)
        if not reason:
            return base
        reasons.append(f"{base}: {reason}")
    raise LabError(
        "no directory can hold an overlay file system, which the nodes need over /usr and /etc "
        f"({'; '.join(reasons)}); run as root outside of containers, or in a privileged one, on a kernel with overlay"
    )


def _try_overlay(base: Path) -> str:
    """Try an overlay mount over /etc in a private mount namespace; return the error, or "" on success."""
    try:
        base.mkdir(exist_ok=True)
        trial = Path(tempfile.mkdtemp(prefix=".trial-", dir=base))
    except OSError as error:
        return str(error)
    try:
        for name in ("upper", "work"):
            (trial / name).mkdir()
        options = f"lowerdir=/etc,upperdir={trial}/upper,workdir={trial}/work"
        done = subprocess.run(
            ["unshare", "--mount", "mount", "-n", "-t", "overlay", "-o", options, "overlay", "/etc"],
            capture_output=True,
            text=True,
            check=False,
        )
        return done.stderr.strip() if done.returncode else ""
    finally:
        shutil.rmtree(trial, ignore_errors=True)  # `base` stays: another lab may be starting in it
