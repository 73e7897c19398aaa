"""Encryption with real daemons: what is visible on the wire, errors for clients with a wrong key, and key rotation."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from support.daemons import Cluster
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.client.errors import Unavailable
from food.client.key_file import format_key_file
from food.client.listing import Row
from food.shared.curve import client_keys
from food.shared.encryption_keys import ClientKeys, derive

PORT = 19_960
KEY, VALUE = b"a key that nobody may read", b"a value that nobody may read"
ETH_P_ALL = 3
LAST = b"the last packet of the test"


class Wiretap:
    """A context manager that captures all loopback traffic between the cluster's ports."""

    def __init__(self) -> None:
        self.seen = bytearray()
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL))
        self._socket.bind(("lo", 0))
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 25)
        self._thread = threading.Thread(target=self._listen, daemon=True)

    def _listen(self) -> None:
        while not (packet := self._socket.recv(1 << 17)).endswith(LAST):
            ports = packet[20:22], packet[22:24]
            if any(PORT <= int.from_bytes(port, "big") <= PORT + 2 for port in ports):
                self.seen += packet

    def __enter__(self) -> Wiretap:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as own:
            own.bind(("127.0.0.1", 0))  # the packet goes to this socket itself; a full tap may drop some
            eventually("all is seen", lambda: own.sendto(LAST, own.getsockname()) and not self._thread.is_alive())
        self._socket.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="listening on the wire needs root")
@pytest.mark.parametrize("plaintext", [False, True])
def test_nothing_readable_goes_over_the_wire(plaintext: bool) -> None:
    """Without encryption the same search finds key and value, which shows that it works."""
    with Wiretap() as tap, Cluster(3, PORT, plaintext=plaintext) as cluster:
        cluster.promote("n1")
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            for number in range(20):
                client.put(KEY + b"/%d" % number, VALUE)
            assert len(client.range(KEY)) == 20 and client.get(KEY + b"/7")
    assert len(tap.seen) > 20_000
    found = {word: word in tap.seen for word in (KEY, VALUE)}
    assert found == dict.fromkeys((KEY, VALUE), plaintext)


def write_key(path: Path, keys: ClientKeys) -> Path:
    path.touch(0o600)
    path.write_text(format_key_file(keys, "of the test"))
    return path


@pytest.mark.parametrize(
    ("which", "words"),
    [
        (
            "none",
            "requires a key: create a key file with `foodctl client-key` on a node, "
            "and pass it with --key-file or FOOD_KEY_FILE",
        ),
        pytest.param(
            "another cluster's",
            "closed the connection during the handshake: the key may be another cluster's",
            marks=only_long,
        ),
        ("its own", "the node rejected this client's key"),
    ],
)
def test_a_client_without_the_right_key_is_told_so(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, which: str, words: str
) -> None:
    assert cluster.keys
    server = client_keys(cluster.keys).server
    wrong = {
        "none": None,
        "another cluster's": client_keys(derive(bytes(64), "food", "")),
        "its own": ClientKeys(server, bytes(31) + b"x"),
    }[which]
    monkeypatch.delenv("FOOD_KEY_FILE")
    key_file = str(write_key(tmp_path / "wrong", wrong)) if wrong else None
    with Client(cluster.endpoints, timeout_s=1.5, key_file=key_file) as client:

        def explained() -> bool:
            with pytest.raises(Unavailable, match="no primary") as refused:
                client.put(KEY, VALUE)
            return words in str(refused.value)

        eventually(f"a write says {words}", explained)

        def told() -> bool:
            failed = client.status().failed
            return all(words in failed.get(endpoint, "") for endpoint in cluster.endpoints)

        # Which side disconnects first is a race. With retries, every endpoint gives the reason.
        eventually(f"every endpoint says {words}", told)
    with Client([str(cluster["n1"].run_dir / "client.sock")], HANG_TIMEOUT_S) as client:
        (own, *_) = (answer["self"] for answer in client.status().answers.values() if answer)
        assert sum(own["refused"].values()) > 0
        assert client.get(KEY) is None


def test_a_local_client_needs_no_file_to_reach_the_primary_elsewhere(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FOOD_KEY_FILE")
    with Client([str(cluster["n2"].run_dir / "client.sock")], timeout_s=HANG_TIMEOUT_S) as client:
        revision = client.put(KEY, VALUE)
        assert client.get(KEY) == Row(VALUE, revision)


def foodctl(*words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-m", "food.foodctl", *words]
    env = {name: value for name, value in os.environ.items() if name != "FOOD_KEY_FILE"}
    return subprocess.run(
        argv, env={**env, **environment}, cwd=ROOT, capture_output=True, text=True, timeout=HANG_TIMEOUT_S
    )


def test_foodctl_without_a_key_says_what_it_lacks(cluster: Cluster, tmp_path: Path) -> None:
    endpoints = ("--endpoints", ",".join(cluster.endpoints))

    def explained(*words: str) -> bool:
        refused = foodctl(*endpoints, "--timeout", "1", *words)
        assert refused.returncode == 3
        return "requires a key: create a key file with `foodctl client-key`" in refused.stderr

    eventually("get says it", lambda: explained("get", "k"))
    eventually("status says it", lambda: explained("status"))
    refused = foodctl(*endpoints, "--key-file", str(tmp_path / "gone"), "get", "k")
    assert refused.returncode == 2 and "create one with `foodctl client-key` on a node" in refused.stderr
    assert foodctl(*endpoints, "--key-file", str(cluster.key_file), "put", "k", "v").returncode == 0
    assert foodctl(*endpoints, "get", "k", FOOD_KEY_FILE=str(cluster.key_file)).stdout == "v"


def test_plaintext_is_shown_and_has_no_key_to_give() -> None:
    with Cluster(1, PORT, plaintext=True) as cluster:
        cluster.promote("n1")
        shown = foodctl("--endpoints", cluster.endpoints[0], "status")
        assert shown.returncode == 0 and "n1: PLAINTEXT, anyone can read and write." in shown.stdout


# --- Key rotation ---


def writing(client: Client) -> tuple[Callable[[], int], Callable[[], None]]:
    """Start a writer thread, and return two functions: one counts its writes, the other stops it."""
    done, ending = [0], threading.Event()

    def write() -> None:
        while not ending.is_set():
            client.put(b"counter", b"%d" % done[0])
            done[0] += 1

    def end() -> None:
        ending.set()
        thread.join()

    thread = threading.Thread(target=write, daemon=True)
    thread.start()
    return lambda: done[0], end


def test_keys_rotate_under_write_load_without_a_role_change(cluster: Cluster) -> None:
    """The test acts as the guardians. A remote client's key file is replaced while that client writes."""
    fresh = derive(bytes(range(64)), "food", "the other file")
    before = [node.process.pid for node in cluster if node.process]
    with Client(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        count, end = writing(client)
        eventually("writes", lambda: count() > 50)
        for node in cluster:
            node.send(settings=node.settings, keys=fresh.packet())
        replacement = write_key(cluster.directory / "new", client_keys(fresh))
        replacement.rename(cluster.key_file)
        cluster.keys = fresh
        at = count()
        eventually("writes with the new keys", lambda: count() > at + 50)
        end()
        answers = [answer for answer in client.status().answers.values() if answer]
    assert {answer["self"]["keys"] for answer in answers} == {f"keys {fresh.name} from the other file"}
    assert [node.request("monitor")["rc"] for node in cluster] == [8, 0, 0], "the role stays where it was"
    assert [node.process.pid for node in cluster if node.process] == before
    assert not any("fail" in order for node in cluster for order in node.guardian_requests)
    with Client(cluster.endpoints, HANG_TIMEOUT_S) as again:
        row = again.get(b"counter")
        assert row and int(row.value) == count() - 1


@only_long
def test_node_that_missed_the_rotation_is_isolated_and_rejoins_with_the_new_key(cluster: Cluster) -> None:
    fresh = derive(bytes(range(64)), "food", "the other file")
    n3 = cluster["n3"]
    n3.kill(signal.SIGSTOP)
    for name in ("n1", "n2"):
        cluster[name].send(settings=cluster[name].settings, keys=fresh.packet())
    write_key(cluster.key_file, client_keys(fresh))
    with Client(cluster.endpoints[:2], HANG_TIMEOUT_S) as client:
        client.put(KEY, VALUE)
        n3.kill(signal.SIGCONT)
        eventually("n3 notices", lambda: "isolated" in n3.request("status")["status"])
        n3.send(settings=n3.settings, keys=fresh.packet())
        eventually("n3 comes back", lambda: "in sync" in n3.request("status")["status"])
        assert client.get(KEY)
