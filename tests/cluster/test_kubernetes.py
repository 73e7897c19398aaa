"""Kubernetes' control plane on two nodes, with food in etcd's place, as deploy/handbook/guides/kubernetes.md says.

Only `tests/run --kubernetes` runs these tests. They share one cluster, and the last two empty its store.
FOOD_EVENTS=3,7 chooses among the ten events.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import re
import subprocess
import time
from base64 import b64encode
from collections.abc import Iterator
from itertools import pairwise

import pytest
from cluster.control_plane import CONFIG, MANIFESTS, ControlPlane, steps
from cluster.kubernetes_load import Watcher, Writer, stays_live
from cluster.operations import CLONE, PACEMAKER_LOG, Cluster
from cluster.recipes import VIP, assert_sane
from lab import Lab, layout
from support.kubernetes_api import NO_ANSWER, Refused, collection, named, versions
from support.kubernetes_programs import API_SERVER
from support.waiting import HANG_TIMEOUT_S

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.kubernetes,
    pytest.mark.skipif(os.environ.get("FOOD_KUBERNETES") != "yes", reason="needs Kubernetes: tests/run --kubernetes"),
]

TOKEN_MS = 3_000  # Corosync's default
MIB = 1 << 20
GROUP = "food.example"
WRITES_MIN = 10  # by each writer, before and after each event
FENCED = re.compile(r"^(\w{3} \d\d [\d:.]+) .*Peer (\S+) was terminated .*: OK", re.M)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Lab("kubernetes-tests", 2, token_ms=TOKEN_MS, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path_factory.mktemp("kubernetes")
        yield cluster


@pytest.fixture(scope="module")
def plane(pair: Cluster) -> Iterator[ControlPlane]:
    """Provide the control plane after the page's setup steps for food."""
    with contextlib.closing(ControlPlane(pair)) as found:
        found.type("n1", "foodctl setup --yes")  # the page begins after it
        pair.settle()
        for step in steps("Set up")[:-1]:
            found.follow(step)
            pair.settle()
        yield found


@pytest.fixture
def running(plane: ControlPlane) -> ControlPlane:
    """Provide the control plane with Kubernetes set up and running."""
    plane.cluster.repair()
    if not plane.apis:
        assert steps("Set up")[-1] == [("n1", "kubeadm init --config kubeadm.yaml --upload-certs")]
        plane.generate("control-plane all")
    plane.run_manifests()
    return plane


def namespace(plane: ControlPlane, name: str) -> str:
    """Create a namespace, and return the path of its ConfigMaps."""
    plane.apis["n1"].call("POST", "/api/v1/namespaces", named(name))
    return collection("configmaps", name)


def wait_seen(plane: ControlPlane, watchers: dict[str, Watcher], path: str, prefix: str) -> None:
    """Wait until each watcher's cache equals a fresh list from its API server, and food's keys."""
    for node, watcher in watchers.items():

        def equal(node: str = node, watcher: Watcher = watcher) -> bool:
            with contextlib.suppress(Refused):
                return watcher.cache == versions(plane.apis[node].get(path)["items"]) == plane.stored(node, prefix)
            return False

        plane.wait(equal, f"the same objects in food, in the API server of {node}, and at its watcher")


@contextlib.contextmanager
def watched(plane: ControlPlane, path: str) -> Iterator[dict[str, Watcher]]:
    watchers = {node: Watcher(plane.apis[node], path) for node in plane.nodes}
    with contextlib.ExitStack() as stack:
        for watcher in watchers.values():
            stack.enter_context(watcher.running())
        plane.wait(lambda: all(watcher.streams for watcher in watchers.values()), "the watches")
        yield watchers


@contextlib.contextmanager
def no_watch_is_cancelled(plane: ControlPlane, watchers: dict[str, Watcher]) -> Iterator[None]:
    """Assert that neither these nodes' API servers nor their watchers have to list again during the body.

    A stream may end and be resumed: an API server drops a watcher that cannot keep up with a burst of events.
    """

    def counts() -> dict[str, object]:
        return {node: (watcher.lists, plane.refilled_caches(node)) for node, watcher in watchers.items()}

    before = counts()
    yield
    assert counts() == before


@contextlib.contextmanager
def waiter_gets_its_turn(plane: ControlPlane, node: str) -> Iterator[None]:
    """Let a client wait in etcd's Lock service on this node during the body. Assert that it gets the lock later."""
    holder, waiter = (plane.etcdctl(node, "lease grant 3600")["ID"] for _ in range(2))
    plane.etcdctl(node, f"put --lease={holder:x} q/{holder:x} first")
    files = "/etc/food/kubernetes"
    tls = "--cacert", f"{files}/ca.pem", "--cert", f"{files}/client.pem", "--key", f"{files}/client.key"
    request = "https://127.0.0.1:2379/v3/lock/lock", "-d", json.dumps({"name": "cQ==", "lease": waiter})
    argv = ["curl", "-sS", "-H", "Grpc-Metadata-Hasleader: true", *tls, *request]
    call = plane.lab.popen(node, argv, stdout=subprocess.PIPE, text=True)
    plane.wait(lambda: len(plane.stored(node, "q/")) == 2, "the waiter's key")
    yield
    assert call.poll() is None
    plane.etcdctl(node, f"lease revoke {holder:x}")
    assert json.loads(call.communicate(timeout=HANG_TIMEOUT_S)[0]).get("key") == b64encode(b"q/%x" % waiter).decode()
    plane.etcdctl(node, f"lease revoke {waiter:x}")


def assert_schedules(plane: ControlPlane, name: str) -> float:
    """Create a Deployment, and wait until its Pods are scheduled. Return how many seconds that took."""
    api, room = plane.apis[VIP], {"cpu": "2", "memory": "4Gi", "pods": "100"}
    # The node has no kubelet, so it is tainted as not ready.
    pod = {"containers": [{"name": "c", "image": "none"}], "tolerations": [{"operator": "Exists"}]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": template}
    wanted = {
        "/api/v1/nodes": named("worker", status={"capacity": room, "allocatable": room}),
        collection("deployments", group="apps/v1"): named(name, spec=spec),
    }

    def scheduled() -> bool:
        """Create what is missing, and return whether all Pods are scheduled.

        Errors are retried: an API server has a connection per resource, and each detects a lost node separately.
        """
        time.sleep(0.5)
        with contextlib.suppress(Refused, *NO_ANSWER):
            for path, one in wanted.items():
                if not api.has(f"{path}/{one['metadata']['name']}"):
                    api.call("POST", path, one)
            pods = api.get(collection("pods"), labelSelector=f"app={name}")["items"]
            return [one["spec"].get("nodeName") for one in pods] == ["worker"] * spec["replicas"]
        return False

    began = time.monotonic()
    plane.wait(scheduled, f"scheduled Pods of {name}")
    return time.monotonic() - began


# --- As with etcd ---


def test_kubeadm_accepts_food(plane: ControlPlane) -> None:
    """Other checks fail, because the node has no kubelet, so kubeadm exits before it would pull images."""
    said = plane.type("n1", "kubeadm init phase preflight --config kubeadm.yaml -v=1", check=False)
    said = said.stdout + said.stderr
    assert "validating the external etcd version" in said and "[ERROR KubeletVersion]" in said, said
    assert not re.search(r"\[(ERROR|WARNING) ExternalEtcd", said), said


def test_pacemaker_and_the_doctor_find_no_fault(plane: ControlPlane) -> None:
    assert_sane(plane.cluster)
    for node in plane.nodes:
        plane.type(node, "foodctl doctor")


def test_loopback_needs_a_certificate(plane: ControlPlane) -> None:
    ask, files = 'curl -sS --max-time 30 --data \'{"key": "AA=="}\'', "/etc/food/kubernetes"
    url = f"--cacert {files}/ca.pem https://127.0.0.1:2379/v3/kv/range"
    assert "revision" in plane.type("n2", f"{ask} --cert {files}/client.pem --key {files}/client.key {url}").stdout
    for refused in (url, "http://127.0.0.1:2379/v3/kv/range"):
        assert "revision" not in plane.type("n2", f"{ask} {refused}", check=False).stdout
    for user, key in (("nobody", "tls/node.key"), ("nobody", "kubernetes/client.key")):
        assert "denied" in plane.type("n2", f"runuser -u {user} -- cat /etc/food/{key}", check=False).stderr


def test_objects_of_up_to_one_and_a_half_mib_are_stored(running: ControlPlane) -> None:
    first, second = map(running.apis.get, running.nodes)
    namespace(running, "large")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": GROUP, "scope": "Namespaced", "names": {"plural": "blobs", "kind": "Blob"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    first.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", named(f"blobs.{GROUP}", spec=spec))
    blobs, blob = collection("blobs", "large", f"{GROUP}/v1"), {"apiVersion": f"{GROUP}/v1", "kind": "Blob"}
    running.wait(lambda: first.has(blobs) and second.has(blobs), "the custom resource")
    for path, prefix, kind, size in (
        (collection("configmaps", "large"), "configmaps", {}, MIB),
        (collection("secrets", "large"), "secrets", {}, MIB),
        (blobs, f"{GROUP}/blobs", blob, 3 * MIB // 2 - 1024),  # the metadata takes the rest
    ):
        old, new = (
            {"v": b64encode(c * size).decode() if prefix == "secrets" else c.decode() * size} for c in (b"a", b"b")
        )
        with watched(running, path) as watchers:
            made = first.call("POST", path, named("it", data=old, **kind))
            second.call("PUT", f"{path}/it", made | {"data": new})
            assert first.get(f"{path}/it")["data"] == new
            wait_seen(running, watchers, path, f"/registry/{prefix}/large/")
            assert all("it" in watcher.cache and watcher.lists == 1 for watcher in watchers.values())
    with pytest.raises(Refused, match="etcdserver: request is too large"):
        first.call("POST", blobs, named("more", data={"v": "a" * (3 * MIB // 2 + 1024)}, **blob))


def test_lists_in_pages_are_finished_while_80_mb_are_written(running: ControlPlane) -> None:
    """The API server has no cache for Events, so each of their pages is read from food, at the first one's revision."""
    first, second = map(running.apis.get, running.nodes)
    maps, events, count, limit = namespace(running, "pages"), collection("events", "pages"), 100, 10
    made = {}
    for path, fields in ((maps, {}), (events, {"involvedObject": {"namespace": "pages"}})):
        made[path] = versions([first.call("POST", path, named(f"o{n:03}", **fields)) for n in range(count)])
    lists = {path: first.pages(path, limit) for path in made}
    found = {path: versions(next(pages)) for path, pages in lists.items()}
    for turn in range(1, count // limit - 1):
        for number in range(10):
            value = f"{turn}{number}" * 500_000
            second.text("PUT", f"{maps}/o{count - 1:03}", named(f"o{count - 1:03}", data={"v": value}))
        for path, pages in lists.items():
            second.call("DELETE", f"{path}/o{count - 1 - turn:03}")
            found[path] |= versions(next(pages))
    for path, pages in lists.items():
        found[path] |= versions([one for page in pages for one in page])
        found[path].pop("kube-root-ca.crt", None)  # the controller manager's
    assert found == made


def test_a_restart_of_food_cancels_no_watch(running: ControlPlane) -> None:
    path = namespace(running, "restart")
    with watched(running, path) as watchers, no_watch_is_cancelled(running, watchers):
        running.apis["n1"].call("POST", path, named("before"))
        time.sleep(2)  # food replays its newest writes at a start, which would hide a lost history
        daemons = [*map(running.cluster.daemon, running.nodes)]
        running.type("n1", f"pcs resource restart {CLONE}")
        running.cluster.settle()
        assert not {*enumerate(daemons)} & {*enumerate(map(running.cluster.daemon, running.nodes))}
        running.apis["n2"].call("POST", path, named("after"))
        wait_seen(running, watchers, path, "/registry/configmaps/restart/")
        assert all({"before", "after"} <= watcher.cache.keys() for watcher in watchers.values())
        for node in running.nodes:  # a list waits until the cache's watch is back and has reported its progress
            for resource in ("pods", "secrets", "nodes", "services", "namespaces", "serviceaccounts"):
                running.wait(lambda: running.apis[node].has(f"/api/v1/{resource}"), f"a list of {resource}")  # noqa: B023  # called at once


# --- Ten disruptions ---

# What happens; whether to the node of the leading scheduler and controller manager; whether food's primary is there.
EVENTS = (
    ("move", True, True),
    ("power loss", False, True),
    ("killed daemon", True, True),
    ("standby", False, True),
    ("power loss", False, False),
    ("killed gateway", True, True),
    ("standby", True, True),
    ("move", False, True),
    ("killed daemon", False, False),
    ("power loss", True, True),
)


class Events:
    """The disruptions that the control plane must survive, one method for each."""

    def __init__(self, plane: ControlPlane, writers: dict[str, Writer], figures):
        self._plane, self._cluster, self._writers, self._figures = plane, plane.cluster, writers, figures
        self.title = ""

    def wait_served(self, *nodes: str) -> None:
        since = time.time()
        for node in nodes or self._plane.nodes:
            writer = self._writers[node]
            self._plane.wait(lambda w=writer: len(w.acknowledged(since)) >= WRITES_MIN, f"writes through {node}")

    def move(self, node: str) -> None:
        self._cluster.operator(
            "crm_resource", "--move", "--resource", CLONE, "--promoted", "--node", self._plane.other(node)
        )
        self._cluster.wait_primary_not(node)
        self._cluster.operator("crm_resource", "--clear", "--resource", CLONE)

    def killed_daemon(self, node: str) -> None:
        pid = self._cluster.daemon(node)
        self._cluster.operator("kill", "-KILL", str(pid), node=node)
        self._cluster.wait_restarted(node, pid)

    def killed_gateway(self, node: str) -> None:
        lab, pattern = self._cluster.lab, r"food\.gateway"
        pid = lab.pid_of(node, pattern)
        self._cluster.operator("kill", "-KILL", str(pid), node=node)
        self._plane.wait(lambda: {*lab.pids_of(node, pattern)} - {pid}, "another gateway")

    def standby(self, node: str) -> None:
        """Put the node in standby. Its API server must keep working through the other node's food."""
        self._cluster.operator("pcs", "node", "standby", node)
        self._cluster.wait_alone(self._plane.other(node))
        self.wait_served()
        self._cluster.operator("pcs", "node", "unstandby", node)

    def power_loss(self, node: str) -> None:
        plane, survivor = self._plane, self._plane.other(node)
        led, mark = plane.leaders(survivor) == {node}, self._cluster.mark()[survivor]
        with waiter_gets_its_turn(plane, survivor):
            plane.power_off(node)
            plane.wait(lambda: self._fenced_at(node, mark), f"the fencing of {node}")
            self.wait_served(survivor)
        fenced = self._fenced_at(node, mark)
        after_ms = round((self._writers[survivor].acknowledged(fenced)[0] - fenced) * 1000)
        self._figures(f"{self.title}: a write after the fencing's report", after_ms)
        if led:
            taken_s = assert_schedules(plane, "on-one-node")
            self._figures(f"{self.title}: from then until new Pods are scheduled", round(taken_s), "s")
        plane.lab.start(node)
        self._cluster.repair()
        plane.run_manifests(node)

    def _fenced_at(self, node: str, mark: int) -> float:
        text = (
            self._cluster.lab.path(self._plane.other(node), PACEMAKER_LOG).read_bytes()[mark:].decode(errors="replace")
        )
        for stamp, target in FENCED.findall(text):
            if target == node:
                return datetime.datetime.strptime(f"{time.strftime('%Y')} {stamp}", "%Y %b %d %H:%M:%S.%f").timestamp()
        return 0.0

    def report(self, nodes: list[str], since: float) -> None:
        writes = [write for node in nodes for write in self._writers[node].writes if write.began >= since]
        gaps = (after - before for node in nodes for before, after in pairwise(self._writers[node].acknowledged(since)))
        self._figures(f"{self.title}: longest pause in writes", round(max(gaps) * 1000))
        self._figures(f"{self.title}: slowest write", round(max(one.ended - one.began for one in writes) * 1000))
        self._figures(f"{self.title}: failed writes", sum(not one.acknowledged for one in writes), f"of {len(writes)}")


def test_nothing_is_lost_or_restarted_in_ten_events(running: ControlPlane, figures) -> None:
    plane, cluster, path = running, running.cluster, namespace(running, "events")
    writers = {node: Writer(node, plane.apis[node], path) for node in plane.nodes}
    events, probe = Events(plane, writers, figures), plane.container("n1", API_SERVER)["livenessProbe"]
    chosen = [int(word) for word in os.environ.get("FOOD_EVENTS", "").split(",") if word] or range(1, len(EVENTS) + 1)
    with watched(plane, path) as watchers:
        for number in chosen:
            kind, at_leaders, at_primary = EVENTS[number - 1]
            (leading,) = plane.leaders("n1")
            node = leading if at_leaders else plane.other(leading)
            if (cluster.primary() == node) != at_primary:
                events.move(cluster.primary())
                cluster.settle()
            events.title = f"Kubernetes, {number}: {kind}, {'primary' if at_primary else 'backup'}"
            cluster.log(f"{events.title}, on {node}")
            staying = [plane.other(node)] if kind == "power loss" else plane.nodes
            with no_watch_is_cancelled(plane, {one: watchers[one] for one in staying}):
                with contextlib.ExitStack() as stack:
                    since = time.time()
                    for writer in writers.values():
                        stack.enter_context(writer.running())
                    for one in staying:
                        stack.enter_context(stays_live(plane.apis[one], probe))
                    events.wait_served()
                    getattr(events, kind.replace(" ", "_"))(node)
                    cluster.repair()
                    events.wait_served()
                wait_seen(plane, watchers, path, "/registry/configmaps/events/")
            events.report(staying, since)
            objects = plane.apis[node].get(path)["items"]
            assert [writer.wrong(objects) for writer in writers.values()] == [{}, {}]
            assert plane.leaders(node) == {leading if leading in staying else staying[0]}
    assert_schedules(plane, "after-the-events")
    acknowledged = sum(len(writer.acknowledged(0)) for writer in writers.values())
    figures(f"Kubernetes {plane.version}: acknowledged writes, none lost", acknowledged, "")


# --- Snapshots ---


def everything(plane: ControlPlane, node: str) -> dict[tuple[str, ...], object]:
    """Return all objects of the kinds that do not change by themselves."""
    paths = [f"/api/v1/{name}" for name in ("configmaps", "secrets", "serviceaccounts", "namespaces", "services")]
    paths += ["/apis/apps/v1/deployments", "/apis/rbac.authorization.k8s.io/v1/roles", collection("events", "kept")]
    return {
        (path, one["metadata"].get("namespace", ""), one["metadata"]["name"]): one
        for path in paths
        for one in plane.apis[node].get(path)["items"]
    }


def make_objects(plane: ControlPlane) -> str:
    path = namespace(plane, "kept")
    for number in range(50):
        plane.apis["n1"].call("POST", path, named(f"o{number}", data={"v": str(number) * 1000}))
    # An Event's key has a lease.
    plane.apis["n1"].call("POST", collection("events", "kept"), named("e", involvedObject={"namespace": "kept"}))
    return path


def lose_all_stores(plane: ControlPlane) -> None:
    plane.power_off(*plane.nodes)
    for node in plane.nodes:
        plane.lab.path(node, f"{layout.PERSISTENT[layout.DISK]}/food").rename(
            plane.lab.path(node, f"/var/log/{time.time()}")
        )
    plane.lab.start(*plane.nodes)
    plane.lab.wait_online()
    for node in plane.nodes:
        plane.cluster.wait_state(node, "member bootstrap")


def test_a_snapshot_brings_every_object_back_after_all_disks_are_lost(running: ControlPlane) -> None:
    """The watchers represent kubelets, which keep running: they must notice that the newest objects are gone."""
    plane, path = running, make_objects(running)
    stop, restore, start = steps("Restore after all disks are lost")
    for made in (f"{path}/kube-root-ca.crt", collection("serviceaccounts", "kept") + "/default"):
        plane.wait(lambda made=made: plane.apis["n1"].has(made), "the controllers' objects")
    before, keys = everything(plane, "n1"), plane.stored("n1", "/registry/")
    plane.follow(*steps("Backup"))
    with watched(plane, path) as watchers:
        for number in range(300):  # more revisions than the API servers make when they start
            plane.apis["n1"].call("POST", path, named(f"too-late-{number}"))
        wait_seen(plane, watchers, path, "/registry/configmaps/kept/")
        lose_all_stores(plane)
        plane.follow(stop)
        plane.follow(restore)
        plane.cluster.settle()
        lasting = {key for key in keys if not key.startswith("masterleases/")}  # those have leases of 15 s
        assert lasting <= plane.stored("n2", "/registry/").keys()
        plane.follow(start)
        plane.run_manifests()
        assert everything(plane, "n1") == everything(plane, "n2") == before
        wait_seen(plane, watchers, path, "/registry/configmaps/kept/")
    assert_schedules(plane, "after-the-restore")


def start_stacked_etcd(plane: ControlPlane) -> None:
    """Start etcd as kubeadm does, but from PATH. That etcd may not know the options in kubeadm's manifest."""
    peers = {node: f"http://{plane.lab.address(node)}:2380" for node in plane.nodes}
    pki, url = f"{CONFIG}/pki/etcd", "https://127.0.0.1:2379"
    for node, peer in peers.items():
        plane.type(node, f"touch {MANIFESTS}/etcd.yaml")
        argv = ["etcd", f"--name={node}", "--data-dir=/var/cache/etcd", "--client-cert-auth"]
        argv += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", f"--trusted-ca-file={pki}/ca.crt"]
        argv += [f"--cert-file={pki}/server.crt", f"--key-file={pki}/server.key"]
        argv += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        plane.start(node, [*argv, f"--initial-cluster={','.join(map('='.join, peers.items()))}"])


def test_a_cluster_moves_in_from_etcd(plane: ControlPlane) -> None:
    stop, copy, switch, start = steps("Move an existing cluster in")
    plane.type("n1", "pcs resource delete kubernetes-ip; pcs resource update food etcd_port=")
    lose_all_stores(plane)
    plane.type("n1", "foodctl member bootstrap n1 n2 --yes")
    for node in plane.nodes:
        config = (plane.home(node) / "kubeadm.yaml").read_text()
        (plane.home(node) / "stacked.yaml").write_text(config.partition("\netcd:")[0])
    plane.generate("control-plane all", config="stacked.yaml")
    start_stacked_etcd(plane)
    plane.run_manifests("n1", names=(API_SERVER,))
    make_objects(plane)
    before = everything(plane, "n1")
    plane.follow(stop)
    plane.run_manifests()
    plane.follow(copy)
    plane.follow(switch[:-1])
    plane.run_manifests()
    plane.follow(switch[-1:])
    plane.cluster.settle()
    plane.follow(start)
    plane.run_manifests(names=(API_SERVER,))
    assert not any(name == "etcd" for _, name in plane.processes)
    assert everything(plane, "n1") == everything(plane, "n2") == before
    plane.run_manifests()
    assert_schedules(plane, "after-the-move")
