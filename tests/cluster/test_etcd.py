"""Tests etcd clients on a real cluster: every node has a gateway, which outlives failovers and is restarted."""

from __future__ import annotations

import contextlib
import re
import textwrap
import time
from collections.abc import Iterator
from typing import Any

import pytest
from cluster.operations import Cluster, pattern_of
from support.certificates import issue
from support.etcd_watchers import watchers
from support.long import size
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]

PORT = 2379
GATEWAY = r"food\.gateway"
ETCD = {"ETCDCTL_API": "3"}


@pytest.fixture(scope="module")
def with_gateways(cluster: Cluster) -> Iterator[None]:
    """Set the parameters once for several tests, because each change restarts all instances."""
    cluster.repair()
    with cluster.with_parameters(etcd_port=PORT):
        cluster.wait(cluster.has_gateways, "the gateways")
        yield
    cluster.repair()


@pytest.fixture
def served(with_gateways: None, settled: Cluster) -> Cluster:
    """Provide the cluster with a gateway on every node's loopback."""
    for node in settled.hosts:
        wait_healthy(settled, node)
    return settled


def wait_healthy(cluster: Cluster, node: str) -> None:
    cluster.wait(lambda: "is healthy" in etcdctl(cluster, node, "endpoint", "health"), f"a gateway on {node}")


def etcdctl(cluster: Cluster, node: str, *arguments: str) -> str:
    done = cluster.lab.run(node, ["etcdctl", *arguments], env=ETCD, check=False)
    return done.stdout + done.stderr


def test_a_node_that_is_cut_off_sends_its_clients_elsewhere(settled: Cluster, figures) -> None:
    """Only food's links are cut, so Pacemaker stops nothing. A busy machine needs longer leases than --release uses."""
    lab, ttl_s = settled.lab, size(0, 30, 10)
    unprotected = {"etcd_port": PORT, "etcd_local": "open", "plaintext": "insecure-no-keys"}
    with settled.with_parameters(**unprotected), contextlib.ExitStack() as stack:
        stack.callback(settled.repair)
        for node in settled.hosts:
            wait_healthy(settled, node)
        primary, cut_off = settled.primary(), settled.backups()[0]

        def start(nodes, *words):
            endpoints = ",".join(f"{lab.address(node)}:{PORT}" for node in nodes)
            log = settled.directory / "-".join(words)
            with log.open("w") as file:
                started = lab.popen_client(
                    ["etcdctl", "--endpoints", endpoints, *words], env=ETCD, stdout=file, stderr=file
                )
            stack.callback(started.wait)
            stack.callback(started.kill)
            return log

        leases, logs = [], []
        for _ in range(size(0, 12, 20)):
            leases.append(etcdctl(settled, primary, "lease", "grant", str(ttl_s)).split()[1])
            logs.append(start(settled.hosts, "lease", "keep-alive", leases[-1]))
        watch = start([cut_off], "watch", "lamp")
        settled.wait(lambda: etcdctl(settled, primary, "put", "lamp", "on") and watch.read_text(), "the watch")
        lab.cut(cut_off, "food")
        began = time.monotonic()
        settled.wait(lambda: "no leader" in watch.read_text(), "the end of the watch")
        figures("a watch at a node that is cut off ends after", round(time.monotonic() - began, 1), "s")
        time.sleep(ttl_s + 5)
        assert {*leases} <= {*etcdctl(settled, primary, "lease", "list").split()}
        assert not any("expired" in log.read_text() for log in logs)


def test_an_indented_authority_admits_its_clients_until_it_is_removed(settled: Cluster, tmp_path) -> None:
    lab, node = settled.lab, settled.primary()
    issue(tmp_path, "127.0.0.1")
    files = {path.name: path.read_text() for path in tmp_path.iterdir() if path.suffix in (".pem", ".key")}
    files["trusted.pem"] = files["stranger.pem"] + textwrap.indent(files["ca.pem"], "  ")
    for host in settled.hosts:
        for name, content in files.items():
            lab.run(host, ["tee", f"/etc/{name}"], input=content)
    given = {"etcd_port": PORT, "etcd_local": "certificate", "etcd_ca": "/etc/trusted.pem"}
    given |= {"etcd_cert": "/etc/node.pem", "etcd_key": "/etc/node.key"}

    def as_client(name: str) -> list[str]:
        endpoint = f"--endpoints=https://127.0.0.1:{PORT}"
        return [endpoint, "--cacert=/etc/ca.pem", f"--cert=/etc/{name}.pem", f"--key=/etc/{name}.key"]

    def put(name: str, value: str) -> bool:
        return etcdctl(settled, node, *as_client(name), "put", "trusted", value) == "OK\n"

    with settled.with_parameters(**given), contextlib.ExitStack() as stack:
        for name in ("client", "stranger"):
            with (tmp_path / name).open("w") as file:
                argv = ["etcdctl", *as_client(name), "watch", "trusted"]
                watch = lab.popen(node, argv, env=ETCD, stdout=file, stderr=file)
            stack.callback(watch.wait)
            stack.callback(watch.kill)

        def seen(name: str, value: str) -> bool:
            return value in (tmp_path / name).read_text().split()

        settled.wait(lambda: put("client", "old") and seen("client", "old") and seen("stranger", "old"), "both watches")
        lab.run(node, ["sh", "-ec", "cp /etc/stranger.pem /etc/next.pem; mv /etc/next.pem /etc/trusted.pem"])
        settled.wait(lambda: not put("client", "old"), "the reload of etcd_ca")
        for value in ("new", "newer"):
            assert put("stranger", value)
            settled.wait(lambda value=value: seen("stranger", value), "the event")
        assert not seen("client", "new")


# --- These share the parameters of `with_gateways`, and so come last ---


LARGE_DELETION = """
for batch in $(seq 12); do
    { echo; seq -f "put job/$batch/%g v" 1000; echo; echo; } | etcdctl txn >/dev/null
done
revision() { etcdctl get job --write-out fields | sed -n 's/^"Revision" : //p'; }
before=$(revision)
etcdctl del --prefix job/
echo $(($(revision) - before))
(etcdctl watch --prefix job/ --rev $((before + 1)) & sleep 5; kill $!) | grep -c DELETE
"""


def test_a_large_deletion_has_one_revision_on_every_node(served: Cluster) -> None:
    deleted, revisions, events = served.sh(served.hosts[0], f"export ETCDCTL_API=3; {LARGE_DELETION}").split()
    assert (deleted, revisions, events) == ("12000", "1", "12000")
    served.assert_converged()


def test_etcdctl_watches_and_writes_while_the_primarys_node_dies(served: Cluster) -> None:
    old, (first, second) = served.primary(), served.backups()
    for address in ("127.0.0.1", "[::1]"):
        nobody, url = ["runuser", "-u", "nobody", "--"], f"http://{address}:{PORT}"
        for argv in (["etcdctl", f"--endpoints={url}", "get", "a"], ["curl", "-sg", f"{url}/v3/kv/range", "-d{}"]):
            done = served.lab.run(first, [*nobody, *argv], env=ETCD, check=False)
            assert "user nobody" in done.stdout + done.stderr
    log = served.directory / "watch"
    with log.open("w") as file:
        since = served.wait_status(first)["revision"] + 1  # the put may be faster than the watch
        argv = ["etcdctl", "watch", "lamp", f"--rev={since}"]
        watch = served.lab.popen(first, argv, env=ETCD, stdout=file, stderr=file)
        assert etcdctl(served, second, "put", "lamp", "on") == "OK\n"
        served.wait(lambda: "on" in log.read_text().split(), "the first event")
        served.lab.kill(old)
        waits = etcdctl(served, second, "--command-timeout=110s", "put", "lamp", "off")
        assert waits == "OK\n", "a write waits for the next primary"
        served.wait(lambda: "off" in log.read_text().split(), "the event after the failover")
        watch.kill()
        watch.wait()
    assert log.read_text().split() == ["PUT", "lamp", "on", "PUT", "lamp", "off"]


def test_stalled_gateway_is_restarted_without_disturbing_the_daemon(served: Cluster) -> None:
    node = served.primary()
    before = served.lab.pid_of(node, GATEWAY), served.daemon(node)
    served.lab.signal(node, GATEWAY, "STOP")
    cause = pattern_of(Code.GATEWAY_DOWN) + "stalled"  # read at once: the state changes when the gateway is back
    served.wait(lambda: re.search(cause, served.states().get(node, "")), "the stalled gateway in food-state")
    wait_healthy(served, node)
    after = served.lab.pid_of(node, GATEWAY), served.daemon(node)
    assert before[0] != after[0] and before[1] == after[1] and served.primary() == node
    served.wait(lambda: not served.shows(node, Code.GATEWAY_DOWN), "a food-state without complaints")


def test_watches_and_a_mirror_continue_while_all_nodes_restart(served: Cluster) -> None:
    first, lab = served.hosts[0], served.lab

    def start(argv: list[str], **streams: Any) -> Any:
        return lab.popen(first, argv, env=ETCD, **streams)

    with watchers(start, f"127.0.0.1:{PORT}", served.directory, "/var/cache/mirror") as watching:
        for nodes in (served.hosts, *([node] for node in served.hosts[: size(1, 1, 3)])):
            before = [served.daemon(node) for node in nodes]
            if len(nodes) > 1:
                with served.with_meta("target-role", "Stopped"):
                    served.wait(lambda: not served.instances(), "the stop of all instances")
            else:
                served.standby(*nodes)
                served.wait(lambda nodes=nodes: nodes[0] not in served.instances(), f"the stop on {nodes[0]}")
                served.standby(*nodes, on=False)
            served.settle()
            assert all(served.daemon(node) != pid for node, pid in zip(nodes, before, strict=True))
            wait_healthy(served, first)
            watching.keep_busy()
        watching.check_idle()
