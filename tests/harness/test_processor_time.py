"""Test the CPU time limit, and the report of the machine's load when a wait times out."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from support.marks import only_long
from support.paths import ROOT
from support.processor_time import OutOfProcessorTime, ProcessorTime, limited
from support.waiting import eventually

BUSY = r"in these \d+\.\d s the machine's \d+ processors were \d+% busy"


@only_long
def test_a_body_that_computes_for_too_long_is_stopped() -> None:
    with pytest.raises(OutOfProcessorTime), limited(1):
        while True:
            pass


STARTS_ANOTHER = """
import subprocess, sys
from support.processor_time import limited
with limited(1):
    done = subprocess.run([sys.executable, "-c", "while True: pass"], check=False)
print(done.returncode)
"""


@only_long
def test_cpu_limit_also_stops_child_processes() -> None:
    """Use a fresh parent process, because a child's limit includes all the CPU time that its parent has used."""
    argv = [sys.executable, "-c", STARTS_ANOTHER]
    done = subprocess.run(argv, cwd=ROOT / "tests", capture_output=True, text=True, check=True)
    assert int(done.stdout) < 0


CLOCKS_DIFFER = """
import time
from support.processor_time import limited
def compute_until(seconds):
    while time.thread_time() < seconds:
        pass
compute_until(2.3)
time.process_time = lambda: 0.0
with limited(1):
    compute_until(2.4)
"""


@only_long
def test_the_limit_is_not_passed_at_once_if_the_exact_clock_lags_behind_the_kernels_ticks():
    assert subprocess.run([sys.executable, "-c", CLOCKS_DIFFER], cwd=ROOT / "tests", check=False).returncode == 0


def test_timeout_reports_the_machines_load() -> None:
    assert re.match(BUSY, str(ProcessorTime()))
    with pytest.raises(AssertionError, match=rf"it rains: gave up after 0.1 s \({BUSY}"):
        eventually("it rains", lambda: False, 0.1)
