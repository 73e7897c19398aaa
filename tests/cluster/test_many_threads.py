"""One blocking client serves 1,000 threads through a failover, with the usual limit on open files."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from cluster.operations import WAIT_S, Cluster
from cluster.pairs import victim_and_survivor
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

THREADS, TTL_S, FILES_MAX = 1000, 30, 100


def test_threads_and_their_lease_outlast_a_power_loss(
    settled_pair: Cluster, readable_path: Path, figures: Callable[..., None]
) -> None:
    pair, lab = settled_pair, settled_pair.lab
    endpoints = ",".join(f"{lab.address(node)}:{pair.client_port}" for node in pair.hosts)
    env = pair.client_env(readable_path) | {"FOOD_ENDPOINTS": endpoints, "PYTHONPATH": "/usr/local/lib/food"}
    argv = ["python3", shutil.copy(ROOT / "tests/support/many_callers.py", readable_path), "threads"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with lab.popen_client([*map(str, [*argv, THREADS, TTL_S])], env=env, **pipes) as program:
        try:
            assert program.stdout.readline() == "ready\n"
            victim, survivor = victim_and_survivor(pair, "primary")
            lab.kill(victim)
            pair.wait_alone(survivor)
            with pytest.raises(subprocess.TimeoutExpired):  # without renewals, the lease would expire meanwhile
                program.wait(TTL_S)
            report = json.loads(program.communicate(timeout=WAIT_S)[0])
        finally:
            program.kill()
    figures("the longest wait of 1,000 threads", round(report["longest_s"], 1), "s")
    figures("their process's open files", report["files"], "files")
    assert program.returncode == 0 and not report["errors"] and report["held"] and report["files"] < FILES_MAX, report
