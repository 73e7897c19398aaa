"""A full store as operators and etcd clients see it, and values of the maximum size."""

import json
import os
import re
import subprocess

import pytest
from support.daemons import Cluster, client, report, wait_for_same_state
from support.gateways import ETCDCTL_ENVIRONMENT, Gateway
from support.waiting import eventually

from food import NoSpace, TooLarge
from food.foodctl.command_line import main

PORT, MIB = 19_320, 1024 * 1024


def test_full_store_refuses_writes_reports_it_everywhere_and_recovers(capsys):
    def foodctl(*words):
        return main(["--endpoints", ",".join(cluster.endpoints), *words]), capsys.readouterr().out

    def etcdctl(*words, given=""):
        argv, env = ["etcdctl", f"--endpoints={door.endpoint}", *words], os.environ | ETCDCTL_ENVIRONMENT
        done = subprocess.run(argv, input=given, capture_output=True, text=True, env=env, check=False)
        return done.stdout + done.stderr

    def set_quota(mib):
        for node in cluster:
            assert node.request("reload", settings={"quota_mib": str(mib)})["rc"] == 0
        eventually("the reload", lambda: all(report(node)["quota"]["bytes"] == mib * MIB for node in cluster))

    with Cluster(3, PORT) as cluster, client(cluster) as food:
        cluster.promote("n1")
        door = Gateway.beside(cluster["n2"])  # a backup's
        try:
            eventually("the gateway", door.ready)
            assert door.call("maintenance/status")["dbSize"] == "1"
            set_quota(5)
            largest = os.urandom(3 * MIB // 2)
            food.put("a", largest)
            assert "header" in door.call("kv/put", key=b"b", value=largest)
            assert etcdctl("put", "c", given="x" * len(largest)) == "OK\n"
            with pytest.raises(TooLarge):
                food.put("a", largest + b"x")
            size = 3 * (len(largest) + 321)
            eventually("all are in sync", lambda: "3 of 3 in sync; the store" in foodctl("check")[1])
            code, line = foodctl("check")
            assert "nearly full: 4.5 MiB, 90 % of the quota of 5.0 MiB, set by quota_mib: delete keys" in line
            assert code == 1 and line.endswith(f" size={size} quota={5 * MIB}\n") and not etcdctl("alarm", "list")

            with pytest.raises(NoSpace, match="delete keys, or raise quota_mib") as refusal:
                food.put("d", largest)
            assert not refusal.value.executed and not food.get("d")
            assert "etcdserver: mvcc: database space exceeded" in etcdctl("put", "d", given="x" * MIB)
            assert "prev_kv" in door.call("kv/put", key=b"b", value=largest[::-1], prev_kv=True)
            eventually(
                "it is unhealthy", lambda: door.get("/health") == (503, {"health": "false", "reason": "ALARM NOSPACE"})
            )
            assert door.get("/health?exclude=NOSPACE") == (200, {"health": "true"})
            alarm, status = etcdctl("alarm", "list"), door.call("maintenance/status")
            assert re.fullmatch(r"memberID:\d+ alarm:NOSPACE \n", alarm) and status["errors"] == [alarm[:-1]]
            assert status["dbSize"] == status["dbSizeInUse"] == str(size)
            metrics = dict(re.findall(r"^(\w+) (\S+)$", door.get("/metrics")[1], re.M))
            names = ("food_size_bytes", "food_quota_bytes", "food_full")
            assert [float(metrics[name]) for name in names] == [size, 5 * MIB, 1]
            assert size < float(metrics["process_resident_memory_bytes"]) < float(metrics["food_memory_limit_bytes"])
            assert foodctl("check")[0] == 2 and "\nSize: the store is FULL" in foodctl("status")[1]
            found = json.loads(foodctl("--output", "json", "status")[1])
            assert (found["size"], found["quota"], found["full"], found["healthy"]) == (size, 5 * MIB, True, False)
            eventually("food-state says it", lambda: "at its quota" in cluster["n1"].request("status")["status"])

            set_quota(1)  # far below the size
            food.delete("c")
            with food.lease(ttl_s=600) as lease, food.lock("lock", lease):
                assert food.get("a").value == largest
            set_quota(50)
            food.put("d", largest)
            eventually("the alarm ends", door.ready)
            assert not etcdctl("alarm", "list") and "\nSize: 4.5 MiB, 9 % of the quota" in foodctl("status")[1]
            wait_for_same_state(cluster)
        finally:
            door.close()
