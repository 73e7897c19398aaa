"""Threads or greenlets that share one blocking client, against real daemons."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from support.daemons import promote_best, serving
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

pytestmark = only_long  # the plain run has tests/unit/client/test_shared_channel.py

PORT = 21_870
CALLERS, FILES_MAX = 1000, 100


@pytest.mark.parametrize("kind", ["threads", "greenlets"])
def test_callers_and_their_lease_outlast_the_death_of_the_primary(kind: str) -> None:
    if kind == "greenlets":
        pytest.importorskip("gevent")
    with serving(3, PORT) as cluster:
        path = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
        env = os.environ | {"FOOD_ENDPOINTS": ",".join(cluster.endpoints), "PYTHONPATH": path}
        argv = [sys.executable, "-P", ROOT / "tests/support/many_callers.py", kind, str(CALLERS), str(HANG_TIMEOUT_S)]
        with subprocess.Popen(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            try:
                assert program.stdout.readline() == "ready\n"
                cluster["n1"].kill()
                promote_best(cluster)
                report = json.loads(program.communicate(timeout=HANG_TIMEOUT_S)[0])
            finally:
                program.kill()
    assert program.returncode == 0 and not report["errors"] and report["held"] and report["files"] < FILES_MAX, report


UNDER_GEVENT = """
from gevent import monkey
monkey.patch_all()
import os, sys, time
import gevent
from food import Client, FoodError

def watch():
    try:
        while True:
            food.changes("quiet/", after=food.revision())
    except FoodError as error:
        return error

with Client(sys.argv[1:], 60) as food:
    busy = gevent.spawn(food.changes, "quiet/", after=food.revision())
    gevent.sleep(0)
    # A thread of gevent's pool comes first, and then stops running its greenlets.
    assert gevent.get_hub().threadpool.apply(food.put, ("key", "pool"))
    watchers = [gevent.spawn(watch) for _ in range(20)]
    for number in range(200):
        with gevent.Timeout(number / 100_000, False):
            food.put("key", "timed out")
        revision = food.put("key", str(number))
        assert food.get("key") == (str(number).encode(), revision)
    if not (child := os.fork()):
        os._exit(not all(isinstance(one.get(timeout=30), FoodError) for one in watchers))
    assert os.waitpid(child, 0)[1] == 0 and food.get("key") and not any(one.dead for one in watchers)
assert all(one.get(timeout=30) for one in watchers)
"""


def test_greenlets_may_time_out_fork_and_use_the_thread_pool() -> None:
    pytest.importorskip("gevent")
    with serving(1, PORT) as cluster:
        argv = [sys.executable, "-c", UNDER_GEVENT, *cluster.endpoints]
        done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
