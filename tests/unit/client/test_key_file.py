"""Tests for writing and reading the key file used by clients on other machines."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
import zmq
from support.manual_timeouts import direct_channel_in_use, fake_cluster_with_long_timeouts
from support.text_encodings import FORMS
from zmq.utils import z85

from food import Client
from food.client.key_file import format_key_file, read_key_file
from food.shared.security.curve import client_keys, public_key_of
from food.shared.security.encryption_keys import ClientKeys, KeyUnusable, derive

SECRET = bytes(range(64))
NO_KEY_FILE = "not a client's key file"
KEYS = client_keys(derive(SECRET, "food", "/a"))


def test_the_file_is_read_back(tmp_path: Path) -> None:
    assert key_of(tmp_path, format_key_file(KEYS, "of the test").encode(), 0o640) == KEYS
    assert KEYS.server == public_key_of(derive(SECRET, "food", "/a").node), "the servers' public key, and no other"


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [
        (None, 0o600, "foodctl client-key"),
        (b"", 0o600, NO_KEY_FILE),
        (bytes(range(256)), 0o600, "binary"),
        (b"server-public 00\nclient-secret 00\n", 0o600, NO_KEY_FILE),
        (b"server-public " + b"0" * 64 + b"\n", 0o600, NO_KEY_FILE),
        (b"server-public " + b"x" * 64 + b"\nclient-secret " + b"0" * 64, 0o600, NO_KEY_FILE),
        (b"\0" * 4096, 0o600, "cluster's secret"),
        (format_key_file(ClientKeys(SECRET[:32], SECRET[32:]), "x").encode(), 0o644, "chmod 0600"),
    ],
)
def test_invalid_key_file_is_refused(tmp_path: Path, content: bytes | None, mode: int, words: str) -> None:
    path = tmp_path / "key"
    if content is not None:
        path.write_bytes(content)
        path.chmod(mode)
    with pytest.raises(KeyUnusable) as refused:
        read_key_file(str(path))
    assert words in str(refused.value) and str(path) in str(refused.value)


def test_key_file_of_the_first_release_is_read(tmp_path: Path) -> None:
    """That format has two key lines, without the client's public key or Z85 forms."""
    text = f"# a comment\nserver-public {KEYS.server.hex()}\nclient-secret {KEYS.secret.hex()}\n"
    assert key_of(tmp_path, text.encode()) == KEYS


def test_key_file_has_all_forms_that_zeromq_libraries_need() -> None:
    """The file has three keys, each in hexadecimal and Z85. The client's two keys form a pair."""
    lines = format_key_file(KEYS, "of the test").splitlines()
    found = dict(line.split(" ") for line in lines if not line.startswith("#"))
    names = ("server-public", "client-public", "client-secret")
    assert found.keys() == {*names, *(f"{name}-z85" for name in names)}
    assert all(z85.decode(found[f"{name}-z85"]).hex() == found[name] for name in names)
    assert zmq.curve_public(found["client-secret-z85"].encode()).decode() == found["client-public-z85"]


def test_a_client_reads_the_file_once_for_all_its_threads(tmp_path: Path) -> None:
    """The process may later drop the privilege to read the file."""
    path = tmp_path / "key"
    path.write_text(format_key_file(KEYS, "of the test"))
    path.chmod(0o600)
    with (
        fake_cluster_with_long_timeouts(1, [str(tmp_path / "a.sock")]) as cluster,
        Client(cluster.endpoints, key_file=str(path)) as client,
    ):
        cluster.keys = KEYS
        path.unlink()
        with direct_channel_in_use(client):
            assert client.put("k", "v") == 1


def key_of(tmp_path, data, mode=0o600):
    (tmp_path / "key").write_bytes(data)
    (tmp_path / "key").chmod(mode)
    return read_key_file(str(tmp_path / "key"))


@pytest.mark.parametrize("form", FORMS)
def test_a_key_file_is_read_however_it_was_saved(tmp_path, form):
    text = format_key_file(KEYS, "of food")
    assert key_of(tmp_path, FORMS[form](text)) == key_of(tmp_path, FORMS[form](text.partition("\n")[2])) == KEYS


def test_a_key_file_may_have_any_comment_and_come_from_a_pipe(tmp_path):
    text = format_key_file(KEYS, "für " * 2_000)
    assert key_of(tmp_path, text.encode("latin-1")) == KEYS
    reading, writing = os.pipe()
    os.write(writing, text.encode())
    os.close(writing)
    assert read_key_file(f"/dev/fd/{reading}") == KEYS
    os.close(reading)


def test_a_wrong_key_file_is_refused_with_the_true_cause(tmp_path):
    with pytest.raises(KeyUnusable, match="--output json"):
        key_of(tmp_path, json.dumps({"key_file": format_key_file(KEYS, "of food")}).encode())
    with pytest.raises(KeyUnusable, match="64 KiB"):
        read_key_file("/dev/zero")
