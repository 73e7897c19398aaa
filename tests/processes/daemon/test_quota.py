"""A full store as operators and etcd clients see it, and values of the maximum size."""

import os
import re

import pytest
from support.daemons import client, report, serving, wait_for_same_state
from support.gateways import gateway_of
from support.memory import MIB
from support.waiting import eventually

from food import NoSpace, TooLarge
from food.conditions.catalog import Code

PORT = 19_320
LARGEST = os.urandom(3 * MIB // 2)
SIZE = 3 * (len(LARGEST) + 321)


def set_quota(cluster, mib):
    for node in cluster:
        assert node.request("reload", settings={"quota_mib": str(mib)})["rc"] == 0
    eventually("the reload", lambda: all(report(node)["quota"]["bytes"] == mib * MIB for node in cluster))


def assert_nearly_full(cluster, door):
    eventually("all are in sync", lambda: " in_sync=2 " in cluster.foodctl("check").out)
    line = cluster.foodctl("check", code=1).out
    assert "90 %" in line and "quota_mib" in line and line.endswith(f" size={SIZE} quota={5 * MIB}\n")
    assert not door.etcdctl("alarm", "list")


def assert_full(cluster, door):
    unhealthy = 503, {"health": "false", "reason": "ALARM NOSPACE"}
    eventually("it is unhealthy", lambda: door.get("/health") == unhealthy)
    assert door.get("/health?exclude=NOSPACE") == (200, {"health": "true"})
    alarm, status = door.etcdctl("alarm", "list"), door.ok("maintenance/status")
    assert re.fullmatch(r"memberID:\d+ alarm:NOSPACE \n", alarm) and status["errors"] == [alarm[:-1]]
    assert status["dbSize"] == status["dbSizeInUse"] == str(SIZE)
    metrics = dict(re.findall(r"^(\w+) (\S+)$", door.get("/metrics")[1], re.M))
    assert [float(metrics[name]) for name in ("food_size_bytes", "food_quota_bytes", "food_full")] == [SIZE, 5 * MIB, 1]
    assert SIZE < float(metrics["process_resident_memory_bytes"]) < float(metrics["food_memory_limit_bytes"])
    assert cluster.foodctl("check").code == 2 and "FULL" in cluster.foodctl("status").out
    found = cluster.foodctl("--output", "json", "status").json()
    assert (found["size"], found["quota"], found["full"], found["healthy"]) == (SIZE, 5 * MIB, True, False)
    eventually("food-state says it", lambda: Code.QUOTA_REACHED().text in cluster["n1"].request("status")["status"])


def test_full_store_refuses_writes_reports_it_everywhere_and_recovers():
    with serving(2, PORT) as cluster, client(cluster) as food, gateway_of(cluster["n2"]) as door:  # a backup's
        assert door.ok("maintenance/status")["dbSize"] == "1"
        set_quota(cluster, 5)
        food.put("a", LARGEST)
        door.ok("kv/put", key=b"b", value=LARGEST)
        door.etcdctl("put", "c", typed="x" * len(LARGEST))
        with pytest.raises(TooLarge):
            food.put("a", LARGEST + b"x")
        assert_nearly_full(cluster, door)

        with pytest.raises(NoSpace, match="quota_mib") as refusal:
            food.put("d", LARGEST)
        assert not refusal.value.maybe_executed and not food.get("d")
        assert "etcdserver: mvcc: database space exceeded" in door.etcdctl("put", "d", typed="x" * MIB, fails=True)
        assert "prev_kv" in door.ok("kv/put", key=b"b", value=LARGEST[::-1], prev_kv=True)
        assert_full(cluster, door)

        set_quota(cluster, 1)  # far below the size
        food.delete("c")
        with food.lease(ttl_s=600) as lease, food.lock("lock", lease):
            assert food.get("a").value == LARGEST
        set_quota(cluster, 50)
        food.put("d", LARGEST)
        eventually("the alarm ends", door.ready)
        assert not door.etcdctl("alarm", "list") and "4.5 MiB, 9 %" in cluster.foodctl("status").out
        wait_for_same_state(cluster)
