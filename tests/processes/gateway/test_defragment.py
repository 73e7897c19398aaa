"""`etcdctl defrag` releases disk space, including for a store created by an older version."""

import os
import signal
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from support.daemons import client, database_bytes, serving
from support.gateways import gateway_of
from support.marks import only_long
from support.memory import MIB
from support.waiting import eventually

from food.gateway.backend.daemons import STATUS_S

PORT = 19_370


@only_long  # the plain run defragments in test_etcd_snapshots.py
@pytest.mark.parametrize("older", [False, True])
def test_the_file_shrinks_and_keeps_all_that_is_left(older):
    with serving(1, PORT) as cluster, client(cluster) as food, gateway_of(node := cluster["n1"]) as door:
        if older:
            node.kill()
            with closing(sqlite3.connect(node.data_dir / "food.db")) as db:
                db.executescript("PRAGMA locking_mode=EXCLUSIVE; PRAGMA auto_vacuum=NONE; VACUUM")
            node.start()
            cluster.promote("n1")
        values = {f"{'kept' if number % 10 == 0 else 'gone'}/{number}": os.urandom(MIB) for number in range(20)}
        for key, value in values.items():
            food.put(key, value)
        food.delete_all("gone/")
        eventually("the gateway is healthy", door.ready)
        assert database_bytes(node.data_dir) > 20 * MIB
        assert door.ok("maintenance/defragment")
        assert database_bytes(node.data_dir) < 7 * MIB
        food.put("later", "1")
        node.kill()
        node.start()
        cluster.promote("n1")
        kept = {key.encode(): value for key, value in values.items() if key.startswith("kept")}
        assert {item.key: item.value for item in food.items()} == kept | {b"later": b"1"}


@only_long
def test_defragment_and_hash_wait_for_a_busy_daemon():
    with serving(1, PORT) as cluster, gateway_of(node := cluster["n1"]) as door, ThreadPoolExecutor() as threads:
        eventually("the gateway is healthy", door.ready)
        node.process.send_signal(signal.SIGSTOP)
        try:
            defragmented = threads.submit(door.ok, "maintenance/defragment")
            hashed = threads.submit(door.ok, "maintenance/hash")
            time.sleep(3 * STATUS_S)
        finally:
            node.process.send_signal(signal.SIGCONT)
        assert defragmented.result()["header"] and hashed.result()["hash"]
