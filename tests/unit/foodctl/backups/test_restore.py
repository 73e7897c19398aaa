"""Tests for foodctl restore: it batches keys, overwrites none, and resumes after an interruption."""

from itertools import count

import pytest

from food.client.client import Client
from food.foodctl.backups import restore, restore_throttle
from food.foodctl.backups.file import BackupHeader, Writer
from food.foodctl.backups.restore_throttle import KEY_BYTES, ROUND_BYTES_MAX, RestoreThrottle
from food.shared.wire.codec import FRAME_BYTES_MAX

ROWS = [(b"%04d" % number, b"value %d" % number) for number in range(600)]


@pytest.fixture
def run(foodctl, tmp_path):
    """Return a function that restores a backup of the given rows and returns the exit code and the JSON output."""

    def run(rows, *words):
        with open(tmp_path / "backup", "wb") as file:
            writer = Writer(file, BackupHeader(7, len(rows), "2026-01-01T00:00:00+00:00"))
            writer.add([(*row, 7) for row in rows])
            writer.finish()
        result = foodctl("--output", "json", "restore", file.name, *words)
        return result.code, result.json()

    return run


def stored(cluster):
    return {key: row.value for key, row in cluster.state.rows.items()}


def test_keys_are_batched_and_excluded_prefixes_are_skipped(cluster, run):
    assert run(ROWS, "--without", "01", "--without", "0599") == (0, {"written": 499, "present": 0, "left_out": 101})
    assert stored(cluster) == dict(ROWS[:100] + ROWS[200:599])
    assert len({row.revision for row in cluster.state.rows.values()}) < 50


def test_no_key_is_overwritten_whether_it_is_in_the_backup_or_between_its_keys(cluster, run):
    there = {b"0000": b"newer", b"0100a": b"other", b"0300": b"newer", b"0599": b""}
    with Client(cluster.endpoints) as client:
        revisions = {key: client.put(key, value) for key, value in there.items()}
    assert run(ROWS)[0] == 6 and stored(cluster) == there and not cluster.state.leases
    assert run(ROWS, "--missing") == (0, {"written": 597, "present": 3})
    assert stored(cluster) == dict(ROWS) | there
    assert revisions == {key: cluster.state.rows[key].revision for key in there}


def test_restore_succeeds_if_existing_keys_exceed_compare_limit(cluster, run, monkeypatch):
    monkeypatch.setattr("food.core.state.transaction.COMPARED_KEYS_MAX", 100)
    assert run(ROWS)[0] == 0
    assert run([(b"/", b"first"), (b"z", b"last")], "--missing") == (0, {"written": 2, "present": 0})


def test_keys_may_come_in_any_order_and_twice(cluster, run):
    rows = [*ROWS[::-2], ROWS[1], *ROWS[::2], ROWS[1]]
    assert run(rows) == (0, {"written": 600, "present": 2})
    assert stored(cluster) == dict(ROWS)


def test_the_largest_values_fit_beside_any_others(cluster, run, monkeypatch):
    monkeypatch.setattr(restore_throttle, "FIRST_ROUND_BYTES", ROUND_BYTES_MAX)
    small = restore.BATCH_BYTES - KEY_BYTES - 2
    rows = [(b"a", bytes(small)), (b"b" * 1024, bytes(FRAME_BYTES_MAX * 3 // 4)), (b"c", bytes(small))]
    assert run(rows)[0] == 0 and stored(cluster) == dict(rows)
    assert run(rows, "--missing") == (0, {"written": 0, "present": 3})


def test_a_transaction_whose_answer_is_lost_is_counted_once(cluster, run, monkeypatch):
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", 0.0)
    monkeypatch.setattr(restore_throttle, "FIRST_ROUND_BYTES", ROUND_BYTES_MAX)
    monkeypatch.setattr(restore, "CLIENTS", 1)
    cluster.faults.extend(["ok"] * 6 + ["mute"])
    assert run(ROWS[:200]) == (0, {"written": 200, "present": 0})
    cluster.faults.extend(["ok"] * 6 + ["mute"])
    assert run(ROWS[:1] + ROWS[200:], "--missing") == (0, {"written": 400, "present": 1})


def test_wherever_it_is_interrupted_the_same_command_finishes_it(cluster, run):
    rows, codes = ROWS[:40], set()
    for served in count():
        cluster.faults.extend(["ok"] * served + ["refused"] * 99)
        code, _ = run(rows)
        cluster.faults.clear()
        if code == 0:
            break
        codes.add((bool(cluster.state.rows), len(cluster.state.rows) == len(rows)))
        if cluster.state.rows:
            assert run(ROWS)[0] == 6, "another backup does not go on with it"
        before = len(cluster.state.rows)
        assert run(rows) == (0, {"written": len(rows) - before, "present": before})
        assert stored(cluster) == dict(rows) and not cluster.state.leases
        with Client(cluster.endpoints) as client:
            client.delete(b"0007")
            assert run(rows)[0] == 6, "once it has ended, it brings no deleted key back"
            client.delete_all("")
    assert codes == {(False, False), (True, False), (True, True)}


def test_restore_detects_other_clients_but_not_itself(cluster, run, monkeypatch):
    noticed, on_round, info = [], RestoreThrottle.on_round, cluster._info
    monkeypatch.setattr(RestoreThrottle, "on_other_writes", lambda _, now_s: noticed.append(now_s))
    monkeypatch.setattr(restore, "READER_CHECK_EVERY_S", 0.0)
    monkeypatch.setattr(cluster, "_info", lambda node: info(node) | {"reads": [cluster.requests.count((0, "r")), 0.0]})
    assert run(ROWS[:200])[0] == 0 and not noticed
    with Client(cluster.endpoints) as other:
        for work in (lambda: other.put("other", ""), lambda: other.get("other")):
            monkeypatch.setattr(RestoreThrottle, "on_round", lambda *args, work=work: (work(), on_round(*args)))
            assert run(ROWS[:200], "--missing")[0] == 0 and noticed
            noticed.clear()


def settled(pace, usual_s, key_s, others, start_s=0.0):
    """Return the keys per round once the throttle has converged.

    A round takes `usual_s` plus `key_s` for each key. `others` says whether other clients are writing.
    """
    now_s, keys = start_s, []
    for _ in range(200):
        keys.append(-(-pace.bytes // KEY_BYTES))
        took_s = usual_s + keys[-1] * key_s
        now_s += took_s
        if others:
            pace.on_other_writes(now_s)
        pace.on_round(took_s, now_s)
    return max(keys[-20:])


def test_round_size_adapts_to_other_clients():
    pace = RestoreThrottle()
    assert settled(pace, 0.001, 2e-5, others=False) == ROUND_BYTES_MAX // KEY_BYTES
    assert 12 <= settled(pace, 0.001, 2e-5, others=True) <= 18, "a write takes 1.3 times as long"
    assert 120 <= settled(pace, 0.010, 2e-5, others=True) <= 180, "also on slow disks, or under load"
    assert settled(pace, 0.001, 1.0, others=True) <= 2 and pace.bytes > 0
    assert settled(pace, 0.001, 2e-5, others=False, start_s=10_000) == ROUND_BYTES_MAX // KEY_BYTES
    assert settled(pace, 0.050, 0.01, others=False, start_s=20_000) <= 25, "a narrow link"
