"""Real daemons whose memory or disk has a flipped bit. tests/unit/daemon/scrub has the variants."""

from __future__ import annotations

import contextlib
import os
import signal
import tempfile

import pytest
from support.agent_node import launcher
from support.bit_flips import flip_in_file, flip_in_process
from support.daemons import (
    Cluster,
    client,
    on_disk,
    promote_best,
    report,
    wait_for_failover_readiness,
    wait_for_same_state,
)
from support.marks import only_long
from support.waiting import eventually

from food.client.errors import FoodError
from food.conditions.catalog import Code
from food.daemon.storage.store import Store
from food.shared.wire.guardian_packets import EXIT_RESTART

PORT = 19_330
KEY, VALUE = b"precious", b"a value that must not change " * 3
EAGER = {
    "food.daemon.scrub.pace.FIRST_PASS_MS": 0,
    "food.daemon.scrub.pace.PERIOD_MS": 200,
    "food.daemon.scrub.pace.DISK_SHARE": 1,
    "food.daemon.scrub.scrubber.RESTART_AFTER_MS": 0,
}
NEVER = EAGER | {"food.daemon.scrub.pace.FIRST_PASS_MS": 10**9}


def cluster_of(size, constants):
    return Cluster(size, PORT, ["-c", launcher("food.daemon", constants)])


def store_value(cluster):
    """Write the key, and restart the daemons, which moves it into their database files."""
    cluster.promote("n1")
    with client(cluster) as writer:
        writer.put(KEY, VALUE)
    for node in cluster:
        on_disk(node.data_dir, lambda recovered: KEY in recovered.state.rows)
    for node in cluster:
        node.kill()
    for node in cluster:
        node.start()
    return promote_best(cluster)


def read(cluster):
    with client(cluster) as reader:
        return reader.get(KEY).value


def findings(node):
    return report(node, is_local=True)["self"]["damage_findings"]


def warns(cluster, node):
    with client(cluster) as asker:
        conditions = asker.status().conditions.get(node.name, ())
    return Code.DAMAGE_FOUND in [condition.code for condition in conditions]


def test_a_damaged_disk_is_repaired_while_the_only_member_keeps_serving():
    with cluster_of(1, EAGER) as cluster:
        node = store_value(cluster)
        database = node.data_dir / "food.db"
        eventually("a complete check", lambda: report(node, is_local=True)["self"]["scrubbed_s_ago"] is not None)
        inode = database.stat().st_ino
        assert findings(node) == 0 and flip_in_file(database, VALUE)
        eventually("the repair", lambda: database.exists() and database.stat().st_ino != inode)
        assert read(cluster) == VALUE and findings(node) == 1
        node.kill()
        node.start()
        cluster.promote("n1")
        assert read(cluster) == VALUE and not [*node.data_dir.glob("set-aside-*")]
        eventually("the warning", lambda: warns(cluster, node))


def test_a_primary_with_damaged_memory_restarts_and_rejoins():
    with cluster_of(2, EAGER) as cluster:
        primary = store_value(cluster)
        wait_for_failover_readiness(cluster)
        assert flip_in_process(primary.process.pid, VALUE)
        eventually("its exit", lambda: not primary.alive)
        assert primary.process.returncode == EXIT_RESTART
        assert promote_best(cluster) is not primary and read(cluster) == VALUE
        primary.start()
        wait_for_failover_readiness(cluster)
        eventually("the warning", lambda: warns(cluster, primary))
        assert not [*primary.data_dir.glob("set-aside-*")]


@only_long
@pytest.mark.parametrize("kind", ["food", "etcd"])
def test_no_backup_holds_a_value_that_was_damaged_in_memory(tmp_path, kind):
    with cluster_of(1, NEVER | {"food.daemon.scrub.scrubber.RESTART_AFTER_MS": 10**9}) as cluster:
        node = store_value(cluster)
        assert flip_in_process(node.process.pid, VALUE)
        done = cluster.foodctl.run("--timeout", "3", "backup", "--format", kind, tmp_path / "file")
        assert done.code and "damaged" in done.err and "precious" not in done.err and not [*tmp_path.iterdir()]
        with client(cluster, timeout_s=1) as reader, pytest.raises(FoodError):
            reader.get(KEY)


@only_long
def test_damage_in_sqlites_cache_does_not_overwrite_the_stored_row():
    with cluster_of(1, NEVER) as cluster, client(cluster) as writer:
        node = cluster["n1"]
        cluster.promote("n1")
        writer.put(KEY, VALUE)
        on_disk(node.data_dir, lambda recovered: KEY in recovered.state.rows)
        assert flip_in_process(node.process.pid, VALUE)
        writer.put(b"on the same page", b"v")
        wal = node.data_dir / "food.db-wal"
        eventually("the next flush", lambda: b"\x96\xc4\x10on the same page" in wal.read_bytes())
        row_header = b"\x96\xc4\x08%b\xc4%c" % (KEY, len(VALUE))  # as in a segment
        assert wal.read_bytes().count(row_header + VALUE) == wal.read_bytes().count(row_header) > 1


@only_long
def test_snapshots_and_replacements_are_not_taken_for_damage(tmp_path):
    small_limits = {
        "food.daemon.scrub.pace.PERIOD_MS": 0,
        "food.core.raft.replica_state.FLUSH_MS": 50,
        "food.core.raft.replica_state.KEEP_BYTES": 3_000,
        "food.core.raft.snapshot.CHUNK_BYTES_MAX": 2_000,
        "food.daemon.storage.database.CHECKPOINT_BYTES": 64 * 1024,
        "food.daemon.storage.segments.SLACK_BYTES": 0,
    }
    with cluster_of(3, EAGER | small_limits) as cluster, client(cluster) as writer:
        cluster.promote("n1")
        for round_number in range(2):
            eventually("a check", lambda: report(cluster["n3"], is_local=True)["self"]["scrubbed_s_ago"] is not None)
            cluster["n3"].kill()
            for number in range(150):
                writer.put(b"%d" % number, bytes([round_number]) * 2_000)
            cluster["n3"].start()  # it is too far behind for the log
            cluster.foodctl("backup", tmp_path / f"{round_number}.backup", code=0)
            wait_for_same_state(cluster)
        with tempfile.TemporaryDirectory(dir="/var/tmp") as lasting, contextlib.chdir(lasting):  # for the former keys
            cluster.foodctl("restore", "--replace", "--yes", tmp_path / "0.backup", code=0)
        wait_for_same_state(cluster)
        for node in cluster:
            eventually("a check", lambda node=node: report(node, is_local=True)["self"]["scrubbed_s_ago"] == 0)
        assert [findings(node) for node in cluster] == [0, 0, 0]


@only_long
def test_the_only_member_repairs_its_disk_when_it_is_stopped():
    with cluster_of(1, NEVER | {"food.daemon.scrub.scrubber.STOP_CHECK_MS": 10**6}) as cluster:
        node = store_value(cluster)
        assert flip_in_file(node.data_dir / "food.db", VALUE)
        node.kill(signal.SIGTERM)
        node.start()
        cluster.promote("n1")
        assert read(cluster) == VALUE and findings(node) == 1


@only_long
def test_a_backup_whose_write_ahead_log_is_truncated_keeps_what_it_acknowledged():
    with cluster_of(2, NEVER) as cluster:
        cluster.promote("n1")
        wait_for_failover_readiness(cluster)
        with client(cluster) as writer:
            writer.put(KEY, VALUE)
        backup = cluster["n2"]
        cluster["n1"].kill()
        os.truncate(backup.data_dir / "food.db-wal", 0)
        backup.kill(signal.SIGTERM)
        with contextlib.closing(Store(backup.data_dir, "n2")) as store:
            log, state = store.recovered.log, store.recovered.state
        assert KEY in state.rows or any(VALUE in entry.data for entry in log.between(log.base.index, log.last.index))
