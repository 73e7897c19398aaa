"""Encryption with real daemons: what is visible on the wire, errors for clients with a wrong key, and key rotation."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.daemons import Cluster, report, serving
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.client.errors import Unavailable
from food.client.key_file import format_key_file
from food.client.listing import Row
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import ClientKeys, derive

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
    with Wiretap() as tap, serving(2, PORT, plaintext=plaintext) as cluster:
        assert ("PLAINTEXT" in cluster.foodctl("status", code=0).out) == plaintext
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            for number in range(20):
                client.put(KEY + b"/%d" % number, VALUE)
            assert len(client.range(KEY)) == 20 and client.get(KEY + b"/7")
    assert len(tap.seen) > 10_000
    found = {word: word in tap.seen for word in (KEY, VALUE)}
    assert found == dict.fromkeys((KEY, VALUE), plaintext)


def write_key(path: Path, keys: ClientKeys) -> Path:
    path.touch(0o600)
    path.write_text(format_key_file(keys, "of the test"))
    return path


@pytest.fixture(scope="module")
def pair() -> Iterator[Cluster]:
    with serving(2, PORT + 10) as started:
        yield started


@pytest.mark.parametrize(
    ("which", "words"),
    [
        pytest.param("none", "foodctl client-key", marks=only_long),
        pytest.param("another cluster's", "another cluster's", marks=only_long),
        ("its own", "rejected"),
    ],
)
def test_a_client_without_the_right_key_is_told_so(
    pair: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, which: str, words: str
) -> None:
    def refusals() -> int:
        return sum(report(pair["n1"])["self"]["refused"].values())

    wrong = {
        "none": None,
        "another cluster's": client_keys(derive(bytes(64), "food", "")),
        "its own": ClientKeys(client_keys(pair.keys).server, bytes(31) + b"x"),
    }[which]
    monkeypatch.delenv("FOOD_KEY_FILE")
    key_file, before = str(write_key(tmp_path / "wrong", wrong)) if wrong else None, refusals()
    with Client(pair.endpoints, timeout_s=0.5, key_file=key_file) as client:

        def explained() -> bool:
            with pytest.raises(Unavailable) as refused:
                client.put(b"refused", VALUE)
            return words in str(refused.value)

        eventually(f"a write says {words}", explained)

        def told() -> bool:
            failed = client.status().failed
            return all(words in failed.get(endpoint, "") for endpoint in pair.endpoints)

        # Which side disconnects first is a race. With retries, every endpoint gives the reason.
        eventually(f"every endpoint says {words}", told)
    if wrong:  # without a key, the client does not even connect
        eventually("the refusal is counted", lambda: refusals() > before)
    pair["n1"].local_foodctl("get", "refused", code=1)


def test_a_local_client_needs_no_file_to_reach_the_primary_elsewhere(
    pair: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FOOD_KEY_FILE")
    with Client([pair["n2"].socket_path], timeout_s=HANG_TIMEOUT_S) as client:
        revision = client.put(KEY, VALUE)
        assert client.get(KEY) == Row(VALUE, revision)


@only_long
def test_foodctl_without_a_key_says_what_it_lacks(
    pair: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    foodctl, remedy = pair.foodctl, "foodctl client-key"
    foodctl("put", "k", "v", code=0)
    monkeypatch.delenv("FOOD_KEY_FILE")
    eventually("get says it", lambda: remedy in foodctl("--timeout", 0.5, "get", "k", code=3).err)
    eventually("status says it", lambda: remedy in foodctl("--timeout", 0.5, "status", code=3).err)

    def check_does_not_know() -> bool:
        checked = pair["n1"].foodctl("--timeout", 0.5, "check")
        return checked.code == 3 and checked.out.startswith("FOOD UNKNOWN - ") and remedy in checked.out

    eventually("check says it", check_does_not_know)
    assert remedy in foodctl("--key-file", tmp_path / "gone", "get", "k", code=2).err
    assert foodctl("--key-file", pair.key_file, "get", "k", code=0).out == "v"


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


@only_long
def test_keys_rotate_under_write_load_without_a_role_change(cluster: Cluster) -> None:
    """The test acts as the guardians. A remote client's key file is replaced while that client writes."""
    fresh = derive(bytes(range(64)), "food", "the other file")
    before = [node.process.pid for node in cluster if node.process]
    with Client(cluster.endpoints, timeout_s=HANG_TIMEOUT_S) as client:
        count, end = writing(client)
        eventually("writes", lambda: count() > 5)
        for node in cluster:
            node.send(settings=node.settings, keys=fresh.packet())
        replacement = write_key(cluster.directory / "new", client_keys(fresh))
        replacement.rename(cluster.key_file)
        cluster.keys = fresh
        at = count()
        eventually("writes with the new keys", lambda: count() > at + 20)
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
