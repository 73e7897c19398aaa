"""`etcdctl defrag` releases disk space, including for a store created by an older version."""

import os
import sqlite3
from contextlib import closing

import pytest
from support.daemons import Cluster, client
from support.gateways import Gateway
from support.marks import only_long
from support.memory import MIB
from support.waiting import eventually

PORT = 19_370


@pytest.mark.parametrize("older", [False, pytest.param(True, marks=only_long)])
def test_the_file_shrinks_and_keeps_all_that_is_left(older):
    with Cluster(1, PORT) as cluster, client(cluster) as food, closing(Gateway.beside(node := cluster["n1"])) as door:
        cluster.promote("n1")
        if older:
            node.kill()
            with closing(sqlite3.connect(node.data_dir / "food.db")) as db:
                db.executescript("PRAGMA locking_mode=EXCLUSIVE; PRAGMA auto_vacuum=NONE; VACUUM")
            node.start()
            cluster.promote("n1")
        values = {f"{'kept' if number % 10 == 0 else 'gone'}/{number}": os.urandom(MIB) for number in range(30)}
        for key, value in values.items():
            food.put(key, value)
        food.delete_all("gone/")
        eventually("the gateway is healthy", door.ready)

        def on_disk():
            return sum(path.stat().st_size for path in node.data_dir.glob("food.db*"))

        assert on_disk() > 30 * MIB and "header" in door.call("maintenance/defragment") and on_disk() < 8 * MIB
        food.put("later", "1")
        node.kill()
        node.start()
        cluster.promote("n1")
        kept = {key.encode(): value for key, value in values.items() if key.startswith("kept")}
        assert {item.key: item.value for item in food.items()} == kept | {b"later": b"1"}
