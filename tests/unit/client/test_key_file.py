"""Tests for writing and reading the key file used by clients on other machines."""

from __future__ import annotations

from pathlib import Path

import pytest
import zmq
from unit.manual_timeouts import fake_cluster_with_long_timeouts
from zmq.utils import z85

from food import Client
from food.client.key_file import format_key_file, read_key_file
from food.shared.curve import client_keys, public_key_of
from food.shared.encryption_keys import ClientKeys, KeyUnusable, derive

SECRET = bytes(range(64))


def test_the_file_is_read_back(tmp_path: Path) -> None:
    keys = client_keys(derive(SECRET, "food", "/a"))
    path = tmp_path / "key"
    path.write_text(format_key_file(keys, "of the test"))
    path.chmod(0o640)
    assert read_key_file(str(path)) == keys
    assert keys.server == public_key_of(derive(SECRET, "food", "/a").node), (
        "the servers' public key, and no other of theirs"
    )


@pytest.mark.parametrize(
    ("content", "mode", "words"),
    [
        (None, 0o600, "cannot be read: No such file or directory; create one with `foodctl client-key` on a node"),
        (b"", 0o600, "is not a client's key file"),
        (bytes(range(256)), 0o600, "the file is binary"),
        (b"server-public 00\nclient-secret 00\n", 0o600, "is not a client's key file"),
        (b"server-public " + b"0" * 64 + b"\n", 0o600, "is not a client's key file"),
        (b"server-public " + b"x" * 64 + b"\nclient-secret " + b"0" * 64, 0o600, "is not a client's key file"),
        (b"\0" * 4096, 0o600, "do not copy the cluster's secret"),
        (format_key_file(ClientKeys(SECRET[:32], SECRET[32:]), "x").encode(), 0o644, "all users: run chmod 0600"),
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


def test_legacy_key_file_is_read(tmp_path: Path) -> None:
    """The legacy format has two key lines, without the client's public key or Z85 forms."""
    keys = client_keys(derive(SECRET, "food", "/a"))
    path = tmp_path / "key"
    path.write_text(f"# a comment\nserver-public {keys.server.hex()}\nclient-secret {keys.secret.hex()}\n")
    path.chmod(0o600)
    assert read_key_file(str(path)) == keys


def test_legacy_client_reads_current_key_file() -> None:
    """A legacy client reads 4096 characters and looks up two names in the two-word lines that are not comments."""
    keys = client_keys(derive(SECRET, "food", "/a"))
    text = format_key_file(keys, "of a resource with a long name: " + "x" * 64 + ", from " + "y" * 64)
    assert len(text) <= 4096
    found = dict(line.split(None, 1) for line in text.splitlines() if len(line.split()) == 2 and line[0] != "#")
    assert bytes.fromhex(found["server-public"]) == keys.server
    assert bytes.fromhex(found["client-secret"]) == keys.secret


def test_key_file_has_all_forms_that_zeromq_libraries_need() -> None:
    """The file has three keys, each in hexadecimal and Z85. The client's two keys form a pair."""
    keys = client_keys(derive(SECRET, "food", "/a"))
    lines = format_key_file(keys, "of the test").splitlines()
    found = dict(line.split(" ") for line in lines if not line.startswith("#"))
    names = ("server-public", "client-public", "client-secret")
    assert found.keys() == {*names, *(f"{name}-z85" for name in names)}
    assert all(z85.decode(found[f"{name}-z85"]).hex() == found[name] for name in names)
    assert zmq.curve_public(found["client-secret-z85"].encode()).decode() == found["client-public-z85"]


def test_a_client_reads_the_file_once_for_all_its_threads(tmp_path: Path) -> None:
    """The process may later drop the privilege to read the file."""
    path = tmp_path / "key"
    path.write_text(format_key_file(client_keys(derive(SECRET, "food", "/a")), "of the test"))
    path.chmod(0o600)
    with (
        fake_cluster_with_long_timeouts(1, [str(tmp_path / "a.sock")]) as cluster,
        Client(cluster.endpoints, key_file=str(path)) as client,
    ):
        path.unlink()
        busy = client._channels._acquire()  # simulate another thread's request in flight
        assert client.put("k", "v") == 1
        client._channels._release(busy)
