"""Tests for foodctl restore of food's own backups, into an empty cluster and with --missing."""

from unittest.mock import patch

import pytest

from food.client.client import Client
from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX
from food.foodctl.backups import import_steps
from food.foodctl.backups.file import BackupHeader, Writer

ROWS = [(b"%04d" % number, b"value %d" % number) for number in range(600)]


def write(path, rows):
    with open(path, "wb") as file:
        writer = Writer(file, BackupHeader(7, len(rows), "2026-01-01T00:00:00+00:00"))
        writer.add([(*row, 7, 7, 1, 0) for row in rows])
        writer.finish()


@pytest.fixture
def run(foodctl, tmp_path):
    """Return a function that restores a backup of the given rows and returns the exit code and the JSON output."""

    def run(rows, *words):
        write(tmp_path / "backup", rows)
        result = foodctl("--output", "json", "restore", tmp_path / "backup", *words)
        return result.code, result.json()

    return run


def stored(cluster):
    return {key: row.value for key, row in cluster.state.rows.items()}


def test_excluded_prefixes_are_skipped(cluster, run):
    assert run(ROWS, "--without", "01", "--without", "0599") == (0, {"written": 499, "present": 0, "left_out": 101})
    assert stored(cluster) == dict(ROWS[:100] + ROWS[200:599])


def test_no_key_is_overwritten_whether_it_is_in_the_backup_or_between_its_keys(cluster, run):
    there = {b"0000": b"newer", b"0100a": b"other", b"0300": b"newer", b"0599": b""}
    with Client(cluster.endpoints) as client:
        revisions = {key: client.put(key, value) for key, value in there.items()}
    assert run(ROWS)[0] == 6 and stored(cluster) == there and not cluster.state.leases
    assert run(ROWS, "--missing") == (0, {"written": 597, "present": 3})
    assert stored(cluster) == dict(ROWS) | there
    assert revisions == {key: cluster.state.rows[key].revision for key in there}


def test_revisions_continue_above_those_of_an_emptied_cluster(cluster, run):
    with Client(cluster.endpoints) as client:
        highest = client.raise_revision(2**60)
    assert run(ROWS[:1])[0] == 0 and cluster.state.revision - 1 > highest


@pytest.mark.parametrize("words", [[], ["--missing"]])
def test_the_largest_values_fit_beside_any_others(cluster, run, words):
    small = import_steps.CHUNK_BYTES - import_steps.ROW_BYTES - 2
    rows = [(b"a", bytes(small)), (b"b" * KEY_BYTES_MAX, bytes(VALUE_BYTES_MAX)), (b"c", bytes(small))]
    assert run(rows, *words)[0] == 0 and stored(cluster) == dict(rows)


def test_a_transaction_whose_answer_is_lost_is_counted_once(cluster, run, monkeypatch):
    monkeypatch.setattr("food.client.retry.RESEND_AFTER_S", 0.0)
    assert run(ROWS[:1])[0] == 0
    cluster.faults.extend(["ok"] * 6 + ["mute"])
    assert run(ROWS, "--missing") == (0, {"written": 599, "present": 1}) and not cluster.faults


def test_a_file_that_changes_after_its_check_leaves_no_key(cluster, run, tmp_path):
    """Otherwise, a later run with the right file would keep the wrong rows."""
    send = import_steps._send

    def change_and_send(*args):
        write(tmp_path / "backup", [(key, value.upper()) for key, value in ROWS])
        send(*args)

    with patch.object(import_steps, "_send", change_and_send), patch.object(import_steps, "CHUNK_ITEMS", 100):
        assert run(ROWS)[0] == 6
    assert not cluster.state.importing and not cluster.state.rows
