"""Tests that foodctl bench measures, counts errors, and leaves neither keys nor sessions behind."""

import signal
import time
from itertools import count
from types import SimpleNamespace

import pytest
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S

from food.foodctl import bench
from food.foodctl.client_pool import ClientPool, PooledConnection


@pytest.fixture(autouse=True)
def counted_bench(cluster, monkeypatch) -> None:
    """Make the benchmark's clock count requests, so that a stage of 0.003 s lasts exactly 300 of them."""
    began = time.monotonic()
    clock = SimpleNamespace(monotonic=lambda: began + len(cluster.requests) / 1e5, process_time=time.process_time)
    monkeypatch.setattr(bench, "time", clock)
    monkeypatch.setattr(bench, "CLEAN_WAIT_S", HANG_TIMEOUT_S)


@only_long
@pytest.mark.parametrize("reads", [False, True])
def test_bench_measures_and_cleans_up(foodctl, cluster, reads: bool) -> None:
    words = ["bench", "--clients", "1,20", "--seconds", "0.003", *["--reads"][: int(reads)]]
    result = foodctl(*words)
    assert result.code == 0
    lines = result.out.splitlines()
    assert " ".join(lines[0].split()) == f"CLIENTS {'READS' if reads else 'WRITES'}/S P50 MS P99 MS WORST ERRORS"
    assert [line.split()[0] for line in lines[1:]] == ["1", "20"]
    assert cluster.state.rows == {}
    assert cluster.state.sessions == {}
    figures = foodctl(*words, "--output", "json").json()
    assert [stage["clients"] for stage in figures] == [1, 20]
    assert all(stage["per_second"] > 100 and 0 < stage["p50_ms"] <= stage["p99_ms"] for stage in figures)
    assert all(stage["errors"] == 0 for stage in figures)


def test_bench_counts_errors_and_says_which(foodctl, cluster):
    cluster.faults.extend(["ok"] * 50 + ["bad_request"])
    result = foodctl("bench", "--clients", "1", "--seconds", "0.003")
    assert result.out.splitlines()[1].split()[-1] == "1"
    assert "the test wants bad_request" in result.err


@pytest.mark.usefixtures("ctrl_c_works")
@pytest.mark.parametrize("replies", [0, 250], ids=["during the first puts", "in the middle of a round"])
def test_bench_cleans_up_after_ctrl_c(foodctl, cluster, monkeypatch, replies):
    """Regression: Ctrl-C lost the other replies, and those clients' keys were left behind."""
    drain, drained_with_keys = ClientPool._drain, count()

    def interrupt(pool: ClientPool, connection: PooledConnection) -> None:
        if cluster.state.rows and next(drained_with_keys) == replies:
            signal.raise_signal(signal.SIGINT)
        drain(pool, connection)

    monkeypatch.setattr(ClientPool, "_drain", interrupt)
    foodctl("bench", "--clients", "20", "--seconds", "0.1", code=130)
    assert (cluster.state.rows, cluster.state.sessions) == ({}, {})


def test_bench_cleans_up_if_only_some_first_puts_fail(foodctl, cluster):
    cluster.faults.extend(["ok"] * 7 + ["bad_request"])  # four sessions and three puts succeed
    result = foodctl("bench", "--clients", "4", "--seconds", "0.003")
    assert result.code == 6 and "the test wants bad_request" in result.err
    assert (cluster.state.rows, cluster.state.sessions) == ({}, {})


def test_bench_without_a_cluster(foodctl):
    result = foodctl("--endpoints", "127.0.0.1:1", "--timeout", "0.05", "bench", "--clients", "2")
    assert result.code == 3
    assert "put bench/" in result.err
