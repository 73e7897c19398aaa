"""A node catches up over 10 Mbit/s with 50 ms of delay each way, while a client writes.

A busy machine also stalls the link, so retransmissions and alarms are only reported here. test_donor.py and
test_throttle.py check them in virtual time.
"""

import os
import re
import time

import pytest
from support.daemons import Cluster, client, seen_by, wait_for_same_state
from support.marks import only_long, only_release
from support.throttled_link import ThrottledLink
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Put
from food.client.retry import VALUE_BYTES_MAX

PORT = 19_340
DELAY_S = 0.05
SHORT_LOG = """import food.core.raft.replica_state as replica_state, runpy
replica_state.KEEP_BYTES, replica_state.FLUSH_MS = {}, 50
runpy.run_module("food.daemon", run_name="__main__")"""
ROUTES = {
    (f"127.0.2.{node}", port): ((f"127.0.1.{node}", port), node == 3) for node in (1, 2, 3) for port in (PORT, PORT + 1)
}


@pytest.mark.parametrize(
    ("by", "keys", "value_bytes"),
    [
        pytest.param("snapshot", 60, 50_000, marks=only_long),
        pytest.param("snapshot", 10_000, 1_000, marks=only_release),
        pytest.param("snapshot", 8, VALUE_BYTES_MAX, marks=only_release),
        pytest.param("log", 8, VALUE_BYTES_MAX, marks=only_release),
    ],
)
def test_catch_up_over_a_slow_link_completes(by, keys, value_bytes, tmp_path):
    program = "-c", SHORT_LOG.format(0 if by == "snapshot" else 2**26)
    cluster = Cluster(3, PORT, program, {"FOOD_LOG_DIRECTORY": str(tmp_path)})
    cluster.addresses["n3"] = "127.0.2.3"
    with ThrottledLink(ROUTES, 10e6, DELAY_S) as link, cluster, client(cluster, "n1") as food:
        cluster.promote("n1")
        wait_for_same_state(cluster)
        cluster["n3"].kill()
        batch = max(1, 100_000 // value_bytes)
        for first in range(0, keys, batch):
            food.txn(then=[Put(f"key/{first + n}", os.urandom(value_bytes)) for n in range(batch)])
        eventually("n1 misses n3", lambda: seen_by(cluster["n1"], "n3")["answers"] is False)
        cluster.addresses = {"n1": "127.0.2.1", "n2": "127.0.2.2", "n3": "127.0.1.3"}
        logged = len((tmp_path / "food.log").read_text())
        began, carried_bytes, states = time.monotonic(), link.outward.carried_bytes, []
        cluster["n3"].start()
        eventually("n3 answers", lambda: seen_by(cluster["n1"], "n3")["answers"])

        def caught_up():
            food.put("beside", "it")
            time.sleep(0.1)
            states.append(seen_by(cluster["n1"], "n3")["state"])
            return states[-1] == "in sync"

        eventually("n3 catches up", caught_up, 3 * HANG_TIMEOUT_S)
        took_s, share = time.monotonic() - began, (link.outward.carried_bytes - carried_bytes) / (keys * value_bytes)
        wait_for_same_state(cluster)
        log = (tmp_path / "food.log").read_text()[logged:]
    snapshots = log.count("receiving a snapshot")
    assert bool(snapshots) == (by == "snapshot")
    alarms = sum(not state.startswith("catching up") for state in states[:-1]) + len(re.findall("warning|error", log))
    print(
        f"figure: {keys:,} values of {value_bytes:,} B by {by}: {took_s:.1f} s, {share:.2f} times their bytes, "
        f"{snapshots} snapshots, {alarms} alarms"
    )
