"""The soak test's etcd load and its judge, on real daemons and gateways without Pacemaker.

The plain run has a short version. With FOOD_LONG=yes, these tests also show that the judge catches broken gateways.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.checked_watch import WatchError
from support.daemons import Cluster, promote_best, serving
from support.etcd_judge import HistoryError, judge
from support.gateways import Gateway, gateway_of, gateways
from support.load_process import EtcdLoadProcess
from support.long import SEED, size
from support.marks import alone_if_long, only_long

pytestmark = alone_if_long

OPTIONS = "--rate", 400, "--seed", SEED
BROKEN_GATEWAY = str(Path(__file__).with_name("broken_gateway.py"))


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with serving(3) as started:
        yield started


@only_long
@pytest.mark.parametrize(
    ("defect", "violation"),
    [
        ("stale_read", HistoryError.STALE),
        ("dropped_event", HistoryError.LOST_WRITE),
        ("wrong_prev_kv", WatchError.PREVIOUS_VALUE),
        ("early_progress", WatchError.EARLY_PROGRESS),
    ],
)
def test_the_judge_catches_a_broken_gateway(cluster: Cluster, tmp_path: Path, defect: str, violation: str) -> None:
    with (
        gateway_of(cluster["n2"], program=(BROKEN_GATEWAY, defect)) as gateway,
        EtcdLoadProcess(tmp_path / f"{defect}.pickle", [gateway.endpoint], *OPTIONS) as load,
    ):
        load.wait_for_progress(200)
        verdict = judge(load.end())
    assert violation in verdict.violations, str(verdict)


def test_every_reply_and_event_is_right_while_gateways_and_the_primary_fail(cluster: Cluster, tmp_path: Path) -> None:
    calls = size(40, 400, 2_000)  # at each node, between two faults
    with (
        gateways(cluster) as nodes,
        EtcdLoadProcess(tmp_path / "faults.pickle", [one.endpoint for one in nodes.values()], *OPTIONS) as load,
    ):
        load.wait_for_progress(calls)
        nodes["n3"].process.send_signal(signal.SIGSTOP)
        nodes["n2"].close()
        with closing(Gateway.beside(cluster["n2"])):
            cluster["n1"].kill()
            promote_best(cluster)
            nodes["n3"].process.send_signal(signal.SIGCONT)
            cluster["n1"].start()
            load.wait_for_progress(calls)
            verdict = judge(load.end())
    print(verdict)
    assert verdict.clean and verdict.counts["calls of unknown outcome"], str(verdict)
