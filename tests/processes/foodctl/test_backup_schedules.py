"""Seeded nights of backups on real file systems. backup_schedules.py has the events and invariants."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from support.long import RELEASE, SEED
from support.marks import only_long
from support.paths import ROOT
from support.scratch import HANGS_S, NAMESPACES

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount")

TOUR_SEED = 17  # a clone that is not called food, no --id, and a share that is not in /etc/fstab
# With SEED 0, the nine and the tour have every layout, place, form of address and kind of wrong name or usage.
SEEDS = [SEED + offset for offset in (range(25) if RELEASE else (0, 1, 2, 3, 7, 9, 10, 12, 14))]
SEEDS_PER_TEST = 50


@only_long
def test_one_night_of_each_kind() -> None:
    generate("--tour", TOUR_SEED)


@only_long
@pytest.mark.parametrize("offset", range(0, len(SEEDS), SEEDS_PER_TEST))
def test_a_backup_is_made_or_check_warns_and_the_store_keeps_its_disk(offset: int) -> None:
    generate(*SEEDS[offset : offset + SEEDS_PER_TEST])


def generate(*arguments: object) -> None:
    script = f'ip link set lo up && exec "$0" -m processes.foodctl.backup_schedules {" ".join(map(str, arguments))}'
    done = subprocess.run(
        [*NAMESPACES, "--net", "sh", "-c", script, sys.executable],
        env=os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"},
        capture_output=True,
        text=True,
        check=False,
        timeout=HANGS_S,
    )
    print(done.stdout)
    assert done.returncode == 0, done.stderr
