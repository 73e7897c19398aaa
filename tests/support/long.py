"""How deep this run goes: FOOD_LONG is `no`, `yes` (tests/run --long) or `release` (tests/run --release).

Apart from marks.py, because tests/cluster/soak has no pytest.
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
    """The one for this run."""
    return (plain, long, release)[DEPTHS.index(DEPTH)]


def commit_seed() -> int:
    """The commit's first six digits; 0 outside a repository."""
    try:
        done = subprocess.run(["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(done.stdout[:6], 16)


# The plain run always tries the same, so that it fails for the change at hand. The others try something new each time.
SEED = int(os.environ.get("FOOD_SEED") or (commit_seed() if LONG else 0))
