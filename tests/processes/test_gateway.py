"""The gateway with real daemons behind it, and etcd's own command-line client in front."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

import pytest
from support.certificates import issue
from support.daemons import Cluster, promote_best, report, wait_for_same_state
from support.gateways import ETCDCTL_ENVIRONMENT, PORT, Endpoint, Follower, Gateway, gateways
from support.marks import only_long
from support.paths import ROOT
from support.real_node import ADDRESS, RealNode
from support.waiting import HANG_TIMEOUT_S, eventually

ELSEWHERE = "192.0.2.1"  # an address that is not loopback, so clients need a certificate


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, 19_960) as started:
        started.promote("n1")
        yield started


@pytest.fixture(scope="module")
def nodes(cluster: Cluster) -> Iterator[dict[str, Gateway]]:
    with gateways(cluster) as opened:
        yield opened


def etcdctl(endpoint: str, *arguments: str, given: str = "", status: int = 0) -> str:
    environment = os.environ | ETCDCTL_ENVIRONMENT
    argv = ["etcdctl", f"--endpoints={endpoint}", *arguments]
    done = subprocess.run(
        argv, input=given, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S, env=environment, check=False
    )
    assert done.returncode == status, done
    return done.stdout if status == 0 else done.stderr


def test_etcdctl_reads_and_writes_at_any_node(nodes: dict[str, Gateway]) -> None:
    primary, backup = nodes["n1"].endpoint, nodes["n2"].endpoint
    assert etcdctl(backup, "put", "a", "1") == "OK\n"
    assert etcdctl(primary, "put", "a", "2", "--prev-kv") == "OK\na\n1\n"
    assert etcdctl(primary, "put", "a", "--ignore-value", "--ignore-lease", "--prev-kv") == "OK\na\n2\n"
    assert etcdctl(backup, "put", "ab", "3") == "OK\n"
    assert etcdctl(backup, "get", "a") == "a\n2\n"
    assert etcdctl(backup, "get", "a", "--prefix", "--order=DESCEND") == "ab\n3\na\n2\n"
    assert etcdctl(backup, "get", "a", "--prefix", "--keys-only", "--limit=1") == "a\n\n"
    assert etcdctl(backup, "del", "a", "--prefix", "--prev-kv") == "2\na\n2\nab\n3\n"


def test_etcdctl_locks(nodes: dict[str, Gateway], tmp_path: Path) -> None:
    """Three commands each increment a number under the lock. Without the lock, an increment would be lost."""
    number, script = tmp_path / "number", tmp_path / "script"
    number.write_text("0")
    script.write_text(f"n=$(cat {number}); sleep 0.5; echo $((n + 1)) > {number}")
    command = "lock", "l", "sh", str(script)
    threads = [threading.Thread(target=etcdctl, args=(gateway.endpoint, *command)) for gateway in nodes.values()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert number.read_text() == "3\n"


def test_every_node_names_all_gateways(nodes: dict[str, Gateway]) -> None:
    members = etcdctl(nodes["n2"].endpoint, "member", "list").splitlines()
    assert [line.split(", ")[4] for line in members] == [f"http://127.0.1.{n}:{PORT}" for n in (1, 2, 3)]
    etcdctl(nodes["n2"].endpoint, "endpoint", "health")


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
    follower = Follower(nodes["n2"], nodes["n3"], key=b"w/", range_end=b"w0")
    for number in range(200):
        if number == 100:
            cluster["n1"].kill()
            threading.Thread(target=promote_best, args=(cluster,), daemon=True).start()
        assert "header" in nodes["n3"].call("kv/put", key=b"w/%d" % (number % 7), value=b"%d" % number)
    eventually("all events", lambda: len(follower.events) >= 200)
    assert follower.events == [(f"w/{number % 7}", str(number)) for number in range(200)]
    cluster["n1"].start()
    wait_for_same_state(cluster)


def backup(cluster: Cluster) -> str:
    """Return the name of a node that is not the primary."""
    leader = eventually("a primary", lambda: report(cluster["n2"]).get("primary"))["node"]
    return "n2" if leader == "n3" else "n3"


@only_long
def test_watch_moves_to_another_daemon_and_ends_when_there_is_none(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    paused = backup(cluster)
    follower = Follower(nodes[paused], nodes["n1"], key=b"silent")
    cluster[paused].kill(signal.SIGSTOP)
    try:
        assert "header" in nodes["n1"].call("kv/put", key=b"silent", value=b"1")
        eventually("the event", lambda: follower.events == [("silent", "1")])
        assert not follower.ended
        for node in cluster:
            node.kill(signal.SIGSTOP)
        eventually("the end of the stream", lambda: follower.ended)
    finally:
        for node in cluster:
            node.kill(signal.SIGCONT)
    promote_best(cluster)
    assert "header" in nodes["n1"].call("kv/put", key=b"silent", value=b"2")
    eventually("the next event", lambda: follower.events == [("silent", "1"), ("silent", "2")])


def test_watch_ends_on_an_isolated_node(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    """The node's own daemon still responds, but receives no changes."""
    name = backup(cluster)
    follower = Follower(nodes[name], key=b"a")
    others = [node for node in cluster if node.name != name]
    try:
        for node in others:
            node.kill(signal.SIGSTOP)
        eventually("the end of the stream", lambda: follower.ended)
    finally:
        for node in others:
            node.kill(signal.SIGCONT)
    promote_best(cluster)


def test_watch_ends_with_its_gateway_and_resumes_at_another(cluster: Cluster, nodes: dict[str, Gateway]) -> None:
    first = Gateway(cluster["n2"].address, cluster.endpoints, port=PORT + 1)
    try:
        eventually("it becomes healthy", first.ready)
        follower = Follower(first, nodes["n1"], key=b"a")
        first.process.kill()
        eventually("the end of the stream", lambda: follower.ended)
        assert "header" in nodes["n1"].call("kv/put", key=b"a", value=b"1")
        eventually("the event", lambda: follower.events == [("a", "1")])
    finally:
        first.close()


# --- With a real guardian ---


def test_watch_ends_if_its_gateway_hangs(tmp_path: Path) -> None:
    """The guardian kills the hung gateway."""
    node = RealNode(tmp_path)
    second = Gateway(ADDRESS, [f"{node.run_dir}/client.sock"], port=23_794)
    try:
        node.up(OCF_RESKEY_etcd_port="23793")
        first = Endpoint(f"{ADDRESS}:23793")
        for gateway in (first, second):
            eventually("it becomes healthy", gateway.ready)
        follower = Follower(first, second, key=b"a")
        os.kill(node.gateway(), signal.SIGSTOP)
        eventually("the end of the stream", lambda: follower.ended)
        assert "header" in second.call("kv/put", key=b"a", value=b"1")
        eventually("the event", lambda: follower.events == [("a", "1")])
    finally:
        second.close()
        node.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to add an address")
def test_clients_on_other_machines_use_tls_as_the_page_says(tmp_path: Path) -> None:
    page = (ROOT / "deploy" / "handbook" / "guides" / "etcd-tls.md").read_text()
    (parameters,) = re.findall(r"^ *pcs resource update food (etcd_cert=.*)$", page, re.MULTILINE)
    (command,) = re.findall(r"^ *\$ etcdctl (--endpoints=https:.*) get lamp$", page, re.MULTILINE)
    issue(tmp_path, ELSEWHERE)
    given = dict(word.replace("/etc/food", str(tmp_path)).split("=") for word in parameters.split())
    options = re.sub(r"https://\S+", f"https://{ELSEWHERE}:23793", command).split()
    subprocess.run(["ip", "address", "add", f"{ELSEWHERE}/32", "dev", "lo"], check=True)
    node = RealNode(tmp_path, ELSEWHERE)

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        argv, environment = ["etcdctl", *words], os.environ | {"ETCDCTL_API": "3"}
        return subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, env=environment, check=False)

    try:
        node.up(OCF_RESKEY_etcd_port="23793", **{f"OCF_RESKEY_{name}": value for name, value in given.items()})
        eventually("etcdctl writes", lambda: run(*options, "put", "lamp", "on").stdout == "OK\n")
        eventually("etcdctl reads", lambda: run(*options, "get", "lamp").stdout == "lamp\non\n")
        without_certificate = [options[0], "--cacert=ca.pem", "--command-timeout=1s"]
        assert run(*without_certificate, "get", "lamp").returncode != 0
    finally:
        node.close()
        subprocess.run(["ip", "address", "delete", f"{ELSEWHERE}/32", "dev", "lo"], check=True)


def test_agent_parameter_starts_the_gateway_and_food_state_reports_its_problems(tmp_path: Path) -> None:
    node = RealNode(tmp_path)
    try:
        node.up(OCF_RESKEY_etcd_port="23793", OCF_RESKEY_etcd_progress_s="1")
        argv = ["etcdctl", "--endpoints", f"{ADDRESS}:23793", "put", "lamp", "on"]
        environment = os.environ | {"ETCDCTL_API": "3"}

        def put() -> str:
            return subprocess.run(argv, capture_output=True, text=True, env=environment, check=False).stdout

        eventually("etcdctl writes", lambda: put() == "OK\n")
        with node.client() as client:
            row = client.get("lamp")
            assert row and row.value == b"on"
        with closing(Endpoint(f"{ADDRESS}:23793").watch(key=b"quiet", progress_notify=True)) as responses:
            created, *reports = (response["result"] for response in islice(responses, 3))
        assert created["created"] and [int(one["header"]["revision"]) for one in reports] == [row.revision] * 2
        assert node("stop") == 0
        eventually("no process is left", lambda: not node.processes())
        with socket.create_server((ADDRESS, 0)) as another_program:
            taken = another_program.getsockname()[1]
            node.up(OCF_RESKEY_etcd_port=str(taken))
            eventually("the log tells why", lambda: f"cannot listen on {ADDRESS} port {taken}" in node.log)
    finally:
        node.close()
