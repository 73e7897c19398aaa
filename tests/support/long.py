"""The depth of this test run: FOOD_LONG is `no`, `yes` (tests/run --long) or `release` (tests/run --release).

This is separate from marks.py, because tests/cluster/soak runs without pytest.
"""

from __future__ import annotations

import os
import subprocess
from typing import TypeVar

from support.paths import ROOT

T = TypeVar("T")

DEPTHS = ("no", "yes", "release")
DEPTH = os.environ.get("FOOD_LONG", "no")
if DEPTH not in DEPTHS:
    raise SystemExit(f"FOOD_LONG={DEPTH}: use one of {', '.join(DEPTHS)}")
LONG = DEPTH != "no"
RELEASE = DEPTH == "release"


def size(plain: T, long: T, release: T) -> T:
    """Return the argument that matches this run's depth."""
    return (plain, long, release)[DEPTHS.index(DEPTH)]


def commit_seed() -> int:
    """Return the first six hex digits of the current commit as a number, or 0 outside a repository."""
    try:
        done = subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(done.stdout[:6], 16)


# The plain run and --long use a fixed seed, so that they run the same cases every time, and a failure comes from the
# change at hand. --release varies it by commit.
SEED = int(os.environ.get("FOOD_SEED") or (commit_seed() if RELEASE else 0))
