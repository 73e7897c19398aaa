"""The gateway with real daemons behind it, and etcd's own command-line client in front."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from processes.gateway.follower import Follower
from support.daemons import Cluster, Node, promote_best, report, serving, wait_for_same_state
from support.gateways import PORT, Gateway, gateways
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually

WRITES = 60


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with serving(3) as started:
        yield started


@pytest.fixture(scope="module")
def nodes(cluster: Cluster) -> Iterator[dict[str, Gateway]]:
    with gateways(cluster) as opened:
        yield opened


def test_etcdctl_reads_and_writes_at_any_node(nodes: dict[str, Gateway]) -> None:
    primary, backup = nodes["n1"], nodes["n2"]
    assert backup.etcdctl("put", "a", "1") == "OK\n"
    assert primary.etcdctl("put", "a", "2", "--prev-kv") == "OK\na\n1\n"
    assert primary.etcdctl("put", "a", "--ignore-value", "--ignore-lease", "--prev-kv") == "OK\na\n2\n"
    assert backup.etcdctl("get", "a") == "a\n2\n"
    assert backup.etcdctl("del", "a", "--prefix", "--prev-kv") == "1\na\n2\n"


def test_etcdctl_locks(nodes: dict[str, Gateway], tmp_path: Path) -> None:
    """Three commands each increment a number under the lock. Without the lock, an increment would be lost."""
    number, script = tmp_path / "number", tmp_path / "script"
    number.write_text("0")
    script.write_text(f"n=$(cat {number}); sleep 0.3; echo $((n + 1)) > {number}")
    with ThreadPoolExecutor(len(nodes)) as threads:
        [*threads.map(lambda gateway: gateway.etcdctl("lock", "l", "sh", script), nodes.values())]
    assert number.read_text() == "3\n"


def test_every_node_names_all_gateways(nodes: dict[str, Gateway]) -> None:
    members = nodes["n2"].etcdctl("member", "list").splitlines()
    assert [line.split(", ")[4] for line in members] == [f"http://127.0.1.{n}:{PORT}" for n in (1, 2, 3)]
    nodes["n2"].etcdctl("endpoint", "health")


PYTHON_ETCD3 = """
import sys, etcd3
client = etcd3.client(*sys.argv[1].split(":"))
client.put("k", "v")
assert client.get("k")[0] == b"v" and not client.put_if_not_exists("k", "x") and client.replace("k", "v", "w")
at, t = client.get("k")[1].mod_revision, client.transactions
assert client.transaction([t.value("k") == "w", t.version("k") == 2], [t.put("k", "y")], [t.get("k")])[0]
lease = client.lease(500)
client.put("leased", "1", lease=lease)
assert lease.granted_ttl == 500 and lease.keys == [b"leased"] and lease.refresh()[0].TTL == 500
lease.revoke()
events, cancel = client.watch_prefix("lease", start_revision=at + 1)
assert [type(next(events)).__name__ for _ in range(2)] == ["PutEvent", "DeleteEvent"]
cancel()
with client.lock("lock", ttl=500) as lock:
    assert lock.is_acquired()
assert [member.name for member in client.members] == ["n1", "n2", "n3"]
"""


def test_python_etcd3_is_a_client_of_food(nodes: dict[str, Gateway]) -> None:
    argv = ["/usr/bin/python3", "-c", PYTHON_ETCD3, nodes["n2"].endpoint]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=HANG_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr


def test_a_watch_misses_nothing_while_the_primary_is_killed(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    with Follower(nodes["n2"], nodes["n3"], key=b"w/", range_end=b"w0") as follower, ThreadPoolExecutor() as threads:
        for number in range(WRITES):
            if number == WRITES // 2:
                cluster["n1"].kill()
                threads.submit(promote_best, cluster)
            nodes["n3"].ok("kv/put", key=b"w/%d" % (number % 7), value=b"%d" % number)
        eventually("all events", lambda: len(follower.events) >= WRITES)
    assert follower.events == [(f"w/{number % 7}", str(number)) for number in range(WRITES)]
    cluster["n1"].start()
    wait_for_same_state(cluster)


@contextmanager
def suspended(nodes: list[Node]) -> Iterator[None]:
    for node in nodes:
        node.kill(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            node.kill(signal.SIGCONT)


def backup(cluster: Cluster) -> str:
    """Return the name of a node that is not the primary."""
    leader = eventually("a primary", lambda: report(cluster["n2"]).get("primary"))["node"]
    return "n2" if leader == "n3" else "n3"


@only_long
def test_watch_moves_to_another_daemon_and_ends_when_there_is_none(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    paused = backup(cluster)
    with Follower(nodes[paused], nodes["n1"], key=b"silent") as follower:
        with suspended([cluster[paused]]):
            nodes["n1"].ok("kv/put", key=b"silent", value=b"1")
            eventually("the event", lambda: follower.events == [("silent", "1")])
            assert not follower.ended
            with suspended([*cluster]):
                eventually("the end of the stream", lambda: follower.ended)
        promote_best(cluster)
        nodes["n1"].ok("kv/put", key=b"silent", value=b"2")
        eventually("the next event", lambda: follower.events == [("silent", "1"), ("silent", "2")])


def test_watch_ends_on_an_isolated_node(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    """The node's own daemon still responds, but receives no changes."""
    name = backup(cluster)
    with Follower(nodes[name], key=b"a") as follower, suspended([node for node in cluster if node.name != name]):
        eventually("the end of the stream", lambda: follower.ended)
    promote_best(cluster)


@only_long
def test_watch_ends_with_its_gateway_and_resumes_at_another(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    with closing(Gateway.beside(cluster["n2"], port=PORT + 1)) as first:
        eventually("it becomes healthy", first.ready)
        with Follower(first, nodes["n1"], key=b"a") as follower:
            first.process.kill()
            eventually("the end of the stream", lambda: follower.ended)
            nodes["n1"].ok("kv/put", key=b"a", value=b"1")
            eventually("the event", lambda: follower.events == [("a", "1")])
