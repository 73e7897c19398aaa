"""Tests that a backup file is read however it was saved, or refused with the true cause."""

import gzip
import io
import json

import pytest
from support.foodctl import Foodctl
from support.text_encodings import FORMS

from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX
from food.foodctl.backups import file as backup_file

ROWS = {"ä\u2028\x85".encode(): b"two\r\nlines ", b"\xff": b""}


LEASES = {-(2**63): 1_000, 5: 10**13}


def saved(rows=ROWS, made="2026-01-01T00:00:00+00:00", lease=0):
    file, leases = io.BytesIO(), [*LEASES.items()] if lease else []
    writer = backup_file.Writer(file, backup_file.BackupHeader(7, len(rows), made), leases=leases)
    writer.add([(key, value, 7, 6, 2, lease) for key, value in rows.items()])
    writer.finish()
    return file.getvalue()


def restored(data):
    return {key: value for piece in backup_file.Reader(io.BytesIO(data), "F").chunks() for key, value, *_ in piece}


@pytest.mark.parametrize("blank_line", [b"", b"\n"], ids=["in one call", "line by line"])
@pytest.mark.parametrize("lease", [0, *LEASES])
def test_leases_and_all_fields_of_the_keys_are_read(lease, blank_line):
    data = saved(lease=lease).replace(b'{"key_', blank_line + b'{"key_')
    reader = backup_file.Reader(io.BytesIO(data), "F")
    assert [row[2:] for piece in reader.chunks() for row in piece] == [(7, 6, 2, lease)] * 2
    assert reader.leases == (LEASES if lease else {})


def test_many_leases_take_several_lines(monkeypatch):
    monkeypatch.setattr(backup_file, "LINE_LEASES", 1)
    data = saved(lease=5)
    assert data.count(b'{"leases"') == 2 and restored(data) == ROWS
    assert backup_file.Reader(io.BytesIO(data), "F").leases == LEASES


@pytest.mark.parametrize("read_bytes", [5, backup_file.READ_BYTES])
@pytest.mark.parametrize("form", FORMS)
def test_a_backup_is_read_however_it_was_saved(form, read_bytes, monkeypatch):
    monkeypatch.setattr(backup_file, "READ_BYTES", read_bytes)
    assert restored(FORMS[form](saved().decode())) == ROWS


@pytest.mark.parametrize("terminal", [False, True])
def test_the_lines_of_a_backup_are_what_json_makes_of_its_rows(terminal):
    odd = [
        *(bytes([number]) for number in range(129)),
        b'{"a": "\\n"}\n',
        "ä\u2028\U0001f600".encode(),
        b"\xed\xa0\x80",
    ]
    for values in ([], odd[-9:], *([b"plain %d", b"", one] for one in odd)):
        rows, file = [(key, value, 2**62, 1, 1, 0) for key in values for value in values], io.BytesIO()
        file.isatty = lambda: terminal
        backup_file.Writer(file, backup_file.BackupHeader(7, len(rows), "")).add(rows)
        named = backup_file.json_field
        numbers = {"revision": 2**62, "created": 1, "version": 1}
        wanted = [{**named("key", key), **named("value", value), **numbers} for key, value, *_ in rows]
        assert file.getvalue().splitlines()[3:] == [json.dumps(row, ensure_ascii=terminal).encode() for row in wanted]


def test_the_longest_line_that_a_backup_can_have_is_read():
    rows = {bytes(KEY_BYTES_MAX): bytes(VALUE_BYTES_MAX)}
    assert restored(saved(rows)) == rows


NO_ROW = "not a key"
BAD_BACKUPS = [
    ("empty", b""),
    ("not a backup.* unpack it", gzip.compress(saved(), mtime=0)),
    ("not a backup.* `foodctl backup`", b"SQLite format 3\0" + bytes(4080)),
    ("food backup 5", b'{"kind": "food backup 5"}\n'),
    ("line 3 .*leases", saved(lease=5).replace(b"1000]", b'"1 s"]')),
    (f"line 4 .*{NO_ROW}", saved(lease=6)),
    (f"line 4 .*{NO_ROW}", saved(lease=5).replace(b'"created": 6', b'"created": null')),
    ("line 4 .*UTF-8", saved().replace("ä".encode(), b"\xe4")),
    (f"line 4 .*{NO_ROW}", saved().replace(b'"value"', b'"Value"')),
    (f"line 7 .*{NO_ROW}", saved().replace(b'2}\n{"key_', b'2}\r\n\r \n{}{"key_')),
    (f"line 5 .*{NO_ROW}", saved().replace(b'2}\n{"checksum', b'2}{}\n{"checksum')),
    (f"line 4 .*{NO_ROW}", saved().replace(b'2}\n{"key_', b'2},{"key_')),
    ("1 of 2", b"".join(saved().splitlines(keepends=True)[:4])),
    ("checksum.* missing", b"".join(saved().splitlines(keepends=True)[:5])),
    ("checksum.* match", saved().replace(b"two", b"too")),
    ("line 7 .*checksum", saved() * 2),
    ("line 4.* 0 bytes", saved({b"": b""})),
    ("first line.* changed", saved(made="yesterday")),
    ("first line.* valid", saved(made="2026-01-01T00:00:00")),
    ("first line.* valid", saved().replace(b'"cluster": ""', b'"cluster": 1')),
    ("first line.* not", b'[{"key": "k", "value": "v", "revision": 2}]\n'),
    ("line 2 .*10 MiB", saved().split(b"\n")[0] + b"\n" + bytes(11 * 2**20)),
]


@pytest.mark.parametrize(("cause", "data"), BAD_BACKUPS, ids=[cause for cause, _ in BAD_BACKUPS])
def test_a_backup_is_refused_with_the_true_cause(cause, data):
    with pytest.raises(backup_file.InvalidBackup, match=cause):
        restored(data)


def test_check_backup_counts_what_would_be_left_out(tmp_path):
    (tmp_path / "file").write_bytes(saved({b"a/1": b"", b"a/2": b"", b"b": b""}))
    assert Foodctl()("check-backup", tmp_path / "file", "--without", "a/", "--output=json").json()["left_out"] == 2
