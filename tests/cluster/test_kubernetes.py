"""Kubernetes with real pods on two nodes, with food in etcd's place, as deploy/handbook/guides/kubernetes.md says.

Only `tests/run --kubernetes` runs these tests. They share one cluster, which the last ones change for good.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import tempfile
import time
from base64 import b64encode
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest
from cluster import kubelets
from cluster.control_plane import ELECTED, ControlPlane, steps
from cluster.kubernetes_images import etcd_tag
from cluster.kubernetes_objects import (
    Load,
    everything,
    make_objects,
    namespace,
    no_watch_is_cancelled,
    wait_seen,
    waiter_gets_its_turn,
    watched,
    without_versions,
)
from cluster.kubernetes_pods import DNS, OTHER_PODS, WEB, Pods
from cluster.kubernetes_stateful import StatefulPod
from cluster.operations import CLONE, Cluster, new_cluster
from cluster.pairs import FENCE_CALLS, fencing_fails, fencing_held, wrap_fence_agent
from cluster.recipes import VIP, assert_sane, vip_holders
from cluster.takeovers import wait_takeover_ready
from lab import layout, witness
from support.kubernetes_api import Refused, collection, named, versions
from support.kubernetes_programs import CONTROLLER_MANAGER, link_programs, version

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.kubernetes,
    pytest.mark.skipif(os.environ.get("FOOD_KUBERNETES") != "yes", reason="needs Kubernetes: tests/run --kubernetes"),
]

TOKEN_MS = 3_000  # Corosync's default
LEASE_S, RENEW_DEADLINE_S = 15, 10  # the defaults of Kubernetes' leader election
FENCE_DEVICE_S = 5
MIB = 1 << 20
GROUP = "food.example"
SET_UP, ETCD_PORT, CREDENTIALS, INIT, ALLOW_PODS, DEPLOY = steps("Set up")
STOP, START = steps("Stop and start the control plane")
RESET, JOIN_AGAIN, DELETE_KEYS = steps("Reset a node")


@pytest.fixture(scope="module")
def pair() -> Iterator[Cluster]:
    """Provide two nodes for kubeadm, and a witness. Assert afterwards that the machine's settings are unchanged."""
    settings = kubelets.machine_settings()
    with (
        # `foodctl restore --replace` refuses to save the current keys in /tmp.
        tempfile.TemporaryDirectory(prefix="food-", dir="/var/tmp") as directory,
        kubelets.own_cgroup() as cgroup,
        new_cluster("kubernetes", 2, Path(directory), token_ms=TOKEN_MS) as cluster,
    ):
        kubelets.install(cluster.lab, link_programs(cluster.directory / "bin"), cgroup)
        witness.start(cluster.lab)
        witness.add_cluster(cluster.lab, "kubernetes")
        yield cluster
    assert kubelets.machine_settings() == settings


@pytest.fixture(scope="module")
def plane(pair: Cluster) -> Iterator[ControlPlane]:
    """Provide Kubernetes after all of the page's setup steps."""
    with contextlib.closing(ControlPlane(pair, version(pair.directory / "bin"))) as found:
        found.follow(SET_UP)
        found.follow(ETCD_PORT)
        found.follow(CREDENTIALS)
        move_address(found, "n2")  # where no API server runs during `kubeadm init`
        found.join(found.follow(INIT))
        start_pods(found)
        yield found


@pytest.fixture(autouse=True)
def _show_pods(plane: ControlPlane) -> Iterator[None]:
    yield
    print(*plane.diagnostics(), sep="\n")  # pytest shows this only if the test has failed


def start_pods(plane: ControlPlane) -> None:
    """Follow the setup's steps after `kubeadm join`."""
    plane.connect()
    plane.follow(ALLOW_PODS)
    plane.follow(DEPLOY)
    plane.wait_ready()


def move_address(plane: ControlPlane, node: str) -> None:
    if vip_holders(plane.cluster) != [node]:
        plane.cluster.operator("crm_resource", "--move", "--resource=kubernetes-ip", f"--node={node}")
        plane.wait(lambda: vip_holders(plane.cluster) == [node], f"the virtual IP on {node}")
        plane.cluster.operator("crm_resource", "--clear", "--resource=kubernetes-ip")


def move_primary(plane: ControlPlane, node: str) -> None:
    if plane.cluster.primary() != node:
        plane.cluster.operator("crm_resource", "--move", f"--resource={CLONE}", "--promoted", f"--node={node}")
        plane.cluster.wait_primary_not(plane.other(node))
        plane.cluster.operator("crm_resource", "--clear", f"--resource={CLONE}")
        plane.cluster.settle()


# --- As with etcd ---


def test_a_service_and_its_name_lead_to_pods_on_both_nodes(plane: ControlPlane) -> None:
    pods = Pods(plane)
    for selector in (WEB, DNS):
        assert sorted(pods.wait_ready(selector).values()) == plane.nodes
    pods.wait_served()
    for pod in pods.ready(WEB):
        assert pods.address in plane.type("n1", f"kubectl exec {pod} -- nslookup web.default.svc.cluster.local").stdout


def test_pacemaker_and_the_doctor_find_no_fault(plane: ControlPlane) -> None:
    assert_sane(plane.cluster)
    for node in plane.nodes:
        plane.type(node, "foodctl doctor")


def test_loopback_needs_a_certificate(plane: ControlPlane) -> None:
    ask, files = 'curl -sS --max-time 30 --data \'{"key": "AA=="}\'', "/etc/food/kubernetes"
    url = f"--cacert {files}/ca.pem https://127.0.0.1:2379/v3/kv/range"
    assert "revision" in plane.type("n2", f"{ask} --cert {files}/cert.pem --key {files}/key.pem {url}").stdout
    for refused in (url, "http://127.0.0.1:2379/v3/kv/range"):
        assert "revision" not in plane.type("n2", f"{ask} {refused}", check=False).stdout
    for key in ("/run/food/food/gateway.pem", f"{files}/key.pem"):
        assert "denied" in plane.type("n2", f"runuser -u nobody -- cat {key}", check=False).stderr


def test_objects_of_up_to_one_and_a_half_mib_are_stored(plane: ControlPlane) -> None:
    first, second = map(plane.apis.get, plane.nodes)
    namespace(plane, "large")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {"group": GROUP, "scope": "Namespaced", "names": {"plural": "blobs", "kind": "Blob"}}
    spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    first.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", named(f"blobs.{GROUP}", spec=spec))
    blobs, blob = collection("blobs", "large", f"{GROUP}/v1"), {"apiVersion": f"{GROUP}/v1", "kind": "Blob"}
    plane.wait(lambda: first.has(blobs) and second.has(blobs), "the custom resource")
    for path, prefix, kind, size in (
        (collection("configmaps", "large"), "configmaps", {}, MIB),
        (collection("secrets", "large"), "secrets", {}, MIB),
        (blobs, f"{GROUP}/blobs", blob, 3 * MIB // 2 - 1024),  # the metadata takes the rest
    ):
        old, new = (
            {"v": b64encode(c * size).decode() if prefix == "secrets" else c.decode() * size} for c in (b"a", b"b")
        )
        with watched(plane, path) as watchers:
            made = first.call("POST", path, named("it", data=old, **kind))
            second.call("PUT", f"{path}/it", made | {"data": new})
            assert first.get(f"{path}/it")["data"] == new
            wait_seen(plane, watchers, path, f"/registry/{prefix}/large/")
            assert all("it" in watcher.cache and watcher.lists == 1 for watcher in watchers.values())
    with pytest.raises(Refused, match="etcdserver: request is too large"):
        first.call("POST", blobs, named("more", data={"v": "a" * (3 * MIB // 2 + 1024)}, **blob))


def test_lists_in_pages_are_finished_while_80_mb_are_written(plane: ControlPlane) -> None:
    """The API server has no cache for Events, so each of their pages is read from food, at the first one's revision."""
    first, second = map(plane.apis.get, plane.nodes)
    maps, events, count, limit = namespace(plane, "pages"), collection("events", "pages"), 100, 10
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


def test_a_restart_of_food_cancels_no_watch(plane: ControlPlane) -> None:
    path = namespace(plane, "restart")
    with watched(plane, path) as watchers, no_watch_is_cancelled(plane, watchers):
        plane.apis["n1"].call("POST", path, named("before"))
        time.sleep(2)  # food replays its newest writes at a start, which would hide a lost history
        daemons = [*map(plane.cluster.daemon, plane.nodes)]
        plane.type("n1", f"pcs resource restart {CLONE}")
        plane.cluster.settle()
        assert not {*enumerate(daemons)} & {*enumerate(map(plane.cluster.daemon, plane.nodes))}
        plane.apis["n2"].call("POST", path, named("after"))
        wait_seen(plane, watchers, path, "/registry/configmaps/restart/")
        assert all({"before", "after"} <= watcher.cache.keys() for watcher in watchers.values())
        for node in plane.nodes:  # a list waits until the cache's watch is back and has reported its progress
            for resource in ("pods", "secrets", "nodes", "services", "namespaces", "serviceaccounts"):
                plane.wait(lambda: plane.apis[node].has(f"/api/v1/{resource}"), f"a list of {resource}")  # noqa: B023  # called at once
    for program in ELECTED:  # a leader may have exited meanwhile, and its lease would name it to the next test
        wait_renewed(plane, "n1", time.time(), program)


# --- Disruptions ---


def test_the_address_stays_when_one_probe_of_its_api_server_fails(plane: ControlPlane) -> None:
    (node,) = vip_holders(plane.cluster)
    for signal, status in (("STOP", "000"), ("CONT", "200")):
        plane.lab.signal(node, "^kube-apiserver ", signal)
        query = ["attrd_updater", "--query", "--name=kubernetes-api"]
        plane.wait(lambda: f'value="{status}"' in plane.lab.run(node, query).stdout, f"status {status}")  # noqa: B023  # called at once
    plane.cluster.settle()
    assert vip_holders(plane.cluster) == [node]


def move(plane: ControlPlane, load: Load, node: str) -> None:
    move_primary(plane, plane.other(node))


def kill_daemon(plane: ControlPlane, load: Load, node: str) -> None:
    plane.cluster.wait_restarted(node, plane.cluster.kill(node))


def kill_gateway(plane: ControlPlane, load: Load, node: str) -> None:
    pattern = r"food\.gateway"
    plane.lab.signal_pids(node, "KILL", pid := plane.lab.pid_of(node, pattern))
    plane.wait(lambda: {*plane.lab.pids_of(node, pattern)} - {pid}, "another gateway")


def foodctl_restart(plane: ControlPlane, load: Load, node: str) -> None:
    daemons = [*map(plane.cluster.daemon, plane.nodes)]
    plane.type(node, "foodctl restart")
    assert not {*enumerate(daemons)} & {*enumerate(map(plane.cluster.daemon, plane.nodes))}


@pytest.mark.parametrize("event", [move, kill_daemon, kill_gateway, foodctl_restart])
def test_an_event_at_the_primary_loses_nothing_and_restarts_no_workload(plane: ControlPlane, event, figures) -> None:
    # An API server uses only food on its own node, so a crash of that gateway may cost the leaders there their lease.
    load, leaders, node = Load(plane, event.__name__.replace("_", "-")), plane.leaders("n1"), plane.cluster.primary()
    interrupted = [node] if event is kill_gateway else []
    with load.checked(*plane.nodes, interrupted=interrupted), Pods(plane).always_served(), load.writing(*plane.apis):
        event(plane, load, node)
        plane.cluster.repair()
        wait_renewed(plane, "n1", time.time() + LEASE_S)  # by then, a leader that has lost its lease has exited
    assert {(name, at) for name, at in leaders.items() if at not in interrupted} <= plane.leaders("n1").items()
    if not interrupted:
        assert all(write.acknowledged for node in plane.nodes for write in load.writers[node].writes)
    figures(f"Kubernetes, {event.__name__}: longest pause in writes", load.longest_pause_s(*plane.nodes), "s")


def wait_renewed(plane: ControlPlane, node: str, after: float, program: str = CONTROLLER_MANAGER) -> None:
    """Wait until the program's leader has renewed its lease after this wall-clock time."""

    def is_renewed() -> bool:
        return datetime.fromisoformat(plane.lease(node, program)["renewTime"]).timestamp() > after

    plane.wait(is_renewed, "a renewed lease")


@contextlib.contextmanager
def keeps_its_leadership(plane: ControlPlane, node: str) -> Iterator[None]:
    """Assert that the node's controller manager leads throughout the body, and that no container restarts there."""
    assert plane.leaders(node)[CONTROLLER_MANAGER] == node
    before = plane.lease(node)
    with Pods(plane).none_restarts([node]):
        yield
        wait_renewed(plane, node, time.time())
    after = plane.lease(node)
    assert after == before | {"renewTime": after["renewTime"]}


@pytest.mark.parametrize("lost", ["primary", "backup"])
def test_a_power_loss_costs_no_leadership_with_the_default_timeouts(plane: ControlPlane, lost: str, figures) -> None:
    """`lost` is the role of the lost node's food. The fencing outlasts the lease, so only the takeover can save it."""
    survivor = plane.leaders("n1")[CONTROLLER_MANAGER]
    node, load = plane.other(survivor), Load(plane, f"lost-{lost}")
    assert not plane.lab.pids_of(survivor, "^kube-(controller-manager|scheduler) .*--leader-elect-")
    assert plane.lease(survivor)["leaseDurationSeconds"] == LEASE_S
    move_primary(plane, node if lost == "primary" else survivor)
    wait_takeover_ready(plane.cluster)
    with (
        load.checked(survivor),
        keeps_its_leadership(plane, survivor),
        fencing_held(plane.cluster, survivor),
        load.writing(survivor),
    ):
        plane.lab.kill(node)
        wait_renewed(plane, survivor, time.time() + LEASE_S)
    figures(f"Kubernetes, power loss of food's {lost}: longest pause in writes", load.longest_pause_s(survivor), "s")
    plane.cluster.repair()
    plane.wait_ready()


@pytest.mark.parametrize("lost", ["follower", "leader"])
def test_a_power_loss_restarts_nothing_on_the_survivor(plane: ControlPlane, lost: str, figures) -> None:
    """`lost` is the role of the node's controller manager. The node also has food's primary and the virtual IP."""
    pods, load = Pods(plane), Load(plane, f"lost-{lost}")
    leading = plane.leaders("n1")[CONTROLLER_MANAGER]
    node = leading if lost == "leader" else plane.other(leading)
    survivor = plane.other(node)
    pods.spread()
    move_primary(plane, node)
    # The address leaves a node again until the probe's delayed result has reached the CIB.
    query = ["cibadmin", "--query", f"--xpath=//node_state[@uname='{node}']//nvpair[@name='kubernetes-api']"]
    plane.wait(lambda: 'value="200"' in plane.lab.run(node, query, check=False).stdout, f"the probe of {node}")
    move_address(plane, node)
    wait_takeover_ready(plane.cluster)
    user, kept = pods.user(survivor), pods.ready(WEB, on=survivor).items()
    with load.checked(survivor), user.running():
        with waiter_gets_its_turn(plane, survivor), load.writing(survivor, VIP):
            assert vip_holders(plane.cluster) == [node]
            began = time.time()
            plane.lab.kill(node)
        plane.wait(lambda: len(pods.ready(WEB, on=survivor)) == 2, "the replacement of the lost pod")
        replaced = time.time()
        pods.wait_served()
    assert kept <= pods.ready(WEB).items() and plane.leaders(survivor)[CONTROLLER_MANAGER] == survivor
    assert began <= user.last_failure < replaced
    title = f"Kubernetes {plane.version}, power loss of the {lost}: until"
    figures(f"{title} the survivor's API server takes writes", load.longest_pause_s(survivor), "s")
    figures(f"{title} the virtual IP takes writes", load.longest_pause_s(VIP), "s")
    figures(f"{title} the Service is correct", round(user.last_failure - began), "s")
    figures(f"{title} the pod is replaced", round(replaced - began), "s")
    plane.cluster.repair()
    plane.wait_ready()
    pods.wait_served()


def test_a_stateful_pod_moves_after_the_fencing_and_never_runs_twice(plane: ControlPlane, figures) -> None:
    """The node is cut off, so its pod runs on through the takeover and the failed fencings, until it loses power."""
    cluster = plane.cluster
    plane.follow(*steps("Replace the pods of StatefulSets"))
    pod = StatefulPod(plane)
    node = pod.wait_running()
    survivor = plane.other(node)
    move_primary(plane, node)
    wait_takeover_ready(cluster)
    wrap_fence_agent(cluster, node)
    cluster.sh(node, "echo 1 >/run/fence-answer")  # so that it cannot win the fence race
    with fencing_fails(cluster, survivor):
        cluster.sh(node, f"ip route add blackhole {layout.CLIENT_ADDRESS}")  # the witness runs there
        plane.lab.cut(node)
        plane.wait(lambda: pod.is_terminating(survivor), "the eviction of the pod")
        assert plane.lab.path(survivor, FENCE_CALLS).read_text() and out_of_service(plane, survivor) == {}
        assert cluster.on() == plane.nodes and pod.nodes_in_turn() == [node]
    plane.type(survivor, f"pcs stonith fence {node}")
    fenced = time.time()
    plane.wait(lambda: pod.nodes_in_turn() != [node], "the pod's replacement")
    figures("Kubernetes, from a late fencing until a StatefulSet's pod runs again", round(time.time() - fenced), "s")
    assert out_of_service(plane, survivor) == {node: "pacemaker"}

    cluster.repair()
    plane.wait_ready()
    plane.wait(lambda: out_of_service(plane, survivor) == {}, "the removal of the taint")
    Pods(plane).wait_served()
    assert pod.wait_running() == survivor and pod.nodes_in_turn() == [node, survivor]
    pod.delete()
    plane.type("n1", "pcs alert delete kubernetes-fence")


def out_of_service(plane: ControlPlane, node: str) -> dict[str, str]:
    """Return the value of the out-of-service taint of each node that has it, according to this node's API server."""
    return {
        one["metadata"]["name"]: taint["value"]
        for one in plane.apis[node].get("/api/v1/nodes")["items"]
        for taint in one["spec"].get("taints", ())
        if taint["key"] == "node.kubernetes.io/out-of-service"
    }


def test_the_other_node_serves_while_one_is_in_standby(plane: ControlPlane, figures) -> None:
    """The node has food's primary and the virtual IP. Its API server stops serving, because it uses no other food."""
    survivor = plane.leaders("n1")[CONTROLLER_MANAGER]
    node, load = plane.other(survivor), Load(plane, "standby")
    leave, come_back = ([(at, line.replace("n2", node)) for at, line in step] for step in steps("Maintain the nodes"))
    move_primary(plane, node)
    move_address(plane, node)
    with load.checked(survivor), keeps_its_leadership(plane, survivor), load.writing(*plane.apis):
        plane.follow(leave)
        plane.wait(lambda: vip_holders(plane.cluster) == [survivor], f"the virtual IP on {survivor}")
        load.wait_served(survivor, VIP)
        plane.follow(come_back)
        plane.cluster.settle()
    figures("Kubernetes, standby: longest pause in the other node's writes", load.longest_pause_s(survivor), "s")
    plane.wait_ready()
    Pods(plane).wait_served()


def test_a_cold_start_brings_the_pods_back(plane: ControlPlane) -> None:
    Pods(plane).spread()
    make_objects(plane, "cold-start")
    before = everything(plane, "n1")
    plane.lab.kill(*plane.nodes)
    plane.cluster.repair()
    plane.wait_ready()
    assert everything(plane, "n1") == everything(plane, "n2") == before
    Pods(plane).wait_served()


# --- Snapshots ---


@contextlib.contextmanager
def goes_back_to_a_snapshot(plane: ControlPlane, name: str, *, keeps_versions: bool) -> Iterator[None]:
    """Save a snapshot, and change objects and pods. Assert that the body takes Kubernetes back to the snapshot.

    Watchers keep running, as kubelets do: they must notice that the newest objects are gone.
    """
    pods, path = Pods(plane), make_objects(plane, name)
    before, saved_pods = everything(plane, "n1"), pods.wait_ready(WEB)
    plane.follow(*steps("Backup"))
    plane.type("n1", f"kubectl delete pods -l {WEB}")  # so the snapshot's Service has only dead addresses
    pods.wait_served()
    with watched(plane, path) as watchers:
        for number in range(300):  # more revisions than the API servers make when they start
            plane.apis["n1"].call("POST", path, named(f"too-late-{number}"))
        wait_seen(plane, watchers, path, f"/registry/configmaps/{name}/")
        yield
        plane.wait_ready()
        after = everything(plane, "n1")
        assert after == everything(plane, "n2")
        assert after == before if keeps_versions else without_versions(after) == without_versions(before)
        wait_seen(plane, watchers, path, f"/registry/configmaps/{name}/")
    pods.wait_served()
    assert pods.ready(WEB) == saved_pods


def test_restore_with_replace_leaves_no_dead_pod_in_a_service(plane: ControlPlane) -> None:
    restored = goes_back_to_a_snapshot(plane, "replaced", keeps_versions=False)  # all keys get one new revision
    with Pods(plane).none_restarts(plane.nodes, OTHER_PODS), restored:
        plane.follow(STOP)
        plane.follow(*steps("Go back to a snapshot"))
        plane.follow(START)


def test_a_snapshot_brings_everything_back_after_all_disks_are_lost(plane: ControlPlane) -> None:
    with goes_back_to_a_snapshot(plane, "restored", keeps_versions=True):
        plane.lab.kill(*plane.nodes)
        for node in plane.nodes:
            shutil.rmtree(plane.lab.path(node, f"{layout.PERSISTENT[layout.DISK]}/food"))
        plane.lab.start(*plane.nodes)
        plane.lab.wait_online()
        plane.follow(STOP)
        for node in plane.nodes:
            plane.cluster.wait_state(node, "member bootstrap")
        plane.follow(*steps("Restore after all disks are lost"))
        plane.follow(START)
    wait_takeover_ready(plane.cluster)
    assert plane.apis["n2"].has(collection("events", "restored") + "/e")


def test_kubernetes_works_with_authentication(plane: ControlPlane) -> None:
    """Later tests start anew, with an empty store or with etcd's data, so this one turns it off again."""
    with contextlib.ExitStack() as undo:
        for words in ("user delete root", "auth disable"):
            undo.callback(plane.type, "n1", f"foodctl {words}")
        plane.follow(*steps("Enable authentication"))
        with goes_back_to_a_snapshot(plane, "authenticated", keeps_versions=False):
            plane.follow(STOP)
            plane.follow(*steps("Go back to a snapshot"))
            plane.follow(START)
        for node in plane.nodes:
            plane.type(node, "foodctl doctor")


# --- Starting anew ---


def test_the_address_leaves_a_node_that_is_reset_and_the_node_joins_again(plane: ControlPlane) -> None:
    move_address(plane, "n2")
    with Pods(plane).none_restarts(["n1"], "^kube-"):
        plane.follow(RESET)
        plane.wait(lambda: vip_holders(plane.cluster) == ["n1"], "the virtual IP on n1")
        plane.join(plane.follow(JOIN_AGAIN))
        plane.follow(ALLOW_PODS)
    plane.wait_ready()
    Pods(plane).wait_served()


def start_with_etcd(plane: ControlPlane) -> None:
    """Replace the cluster with one that runs kubeadm's own etcd, and leave food empty and without its etcd port."""
    for node in plane.nodes:
        plane.follow([(node, command) for _, command in RESET])
    plane.follow(DELETE_KEYS)
    assert plane.stored("n1", "/") == {}
    plane.cluster.empty_store()  # its leases remain
    plane.type("n1", "pcs resource update food etcd_port= && crm_resource --wait")
    for node in plane.nodes:  # an etcd before 3.5.11 has only /health
        probes = {f"{kind}Probe": {"httpGet": {"path": "/health"}} for kind in ("liveness", "readiness", "startup")}
        (plane.home(node) / "patches").mkdir()
        (plane.home(node) / "patches/etcd.json").write_text(
            json.dumps({"spec": {"containers": [{"name": "etcd", **probes}]}})
        )
    recipe = (plane.home("n1") / "kubeadm.yaml").read_text()
    recipe = recipe.replace("nodeRegistration:", "patches: {directory: patches}\nnodeRegistration:")
    own_etcd = f"etcd: {{local: {{imageTag: {etcd_tag()}}}}}\n{kubelets.KUBE_PROXY}"
    (plane.home("n1") / "stacked.yaml").write_text(recipe[: recipe.index("etcd:\n")] + own_etcd)
    init = [(node, command.replace("kubeadm.yaml", "stacked.yaml")) for node, command in INIT]
    plane.join(plane.follow(init), "--patches=patches")
    start_pods(plane)
    assert all(kubelets.containers(plane.lab, node, "^etcd-") for node in plane.nodes)


def test_a_cluster_moves_in_from_its_own_etcd_while_its_pods_serve(plane: ControlPlane) -> None:
    copy, switch, start, upload = steps("Move an existing cluster in")
    start_with_etcd(plane)
    recipe = plane.home("n1") / "kubernetes.pcs.sh"  # Pacemaker has the address already
    recipe.write_text(re.findall(r"^pcs .*", recipe.read_text(), re.M)[0])
    pods = Pods(plane)
    pods.wait_served()
    pods.wait_ready(DNS)
    make_objects(plane, "moved")
    before = everything(plane, "n1")
    with pods.none_restarts(plane.nodes, f"^web-|{OTHER_PODS}"), pods.always_served():
        for step in (STOP, copy, switch, start):
            plane.follow(step)
        plane.wait_ready()
    assert everything(plane, "n1") == everything(plane, "n2") == before
    assert not any(kubelets.containers(plane.lab, node, "^etcd-") for node in plane.nodes)
    plane.follow(upload)
    assert "external" in plane.type("n1", "kubectl -n kube-system get configmap kubeadm-config -o yaml").stdout
    plane.type("n1", f"kubectl delete pods -l {WEB}")
    pods.wait_served()
    assert plane.stored("n2", "/registry/pods/default/").keys() == pods.ready(WEB).keys()


# --- Without a witness ---


def test_without_a_witness_the_doctors_timeouts_outlast_the_fencing(plane: ControlPlane, figures) -> None:
    plane.type("n1", "foodctl setup witness= takeover_ms=")
    printed = plane.follow(*steps("Give clients longer timeouts", "layouts.md"))
    options = re.findall(r"- (\{name: leader-elect.*)", printed)
    (lease_s,) = re.findall(r"lease-duration, value: (\d+)s", printed)
    grace = f"{{name: node-monitor-grace-period, value: {lease_s}s}}"
    sections = f"controllerManager: {{extraArgs: [{', '.join([*options, grace])}]}}\n"
    sections += f"scheduler: {{extraArgs: [{', '.join(options)}]}}\n"
    for node in plane.nodes:
        recipe = plane.home(node) / "kubeadm.yaml"
        recipe.write_text(recipe.read_text().replace("apiServer:\n", f"{sections}apiServer:\n"))
        for part in ("controller-manager", "scheduler"):
            plane.type(node, f"kubeadm init phase control-plane {part} --config kubeadm.yaml")
    for node in plane.nodes:
        restarted = "^kube-(controller-manager|scheduler) .*--leader-elect-renew-deadline"
        plane.wait(lambda: len(plane.lab.pids_of(node, restarted)) == 2, "the new timeouts")  # noqa: B023  # called at once
    plane.wait(lambda: plane.lease("n1")["leaseDurationSeconds"] == int(lease_s), "a leader with the new timeouts")

    survivor = plane.leaders("n1")[CONTROLLER_MANAGER]
    node, load = plane.other(survivor), Load(plane, "no-witness")
    move_primary(plane, node)
    plane.cluster.wait_failover_ready()
    wrap_fence_agent(plane.cluster, survivor, takes_s=FENCE_DEVICE_S)
    with load.checked(survivor), keeps_its_leadership(plane, survivor), load.writing(survivor):
        plane.lab.kill(node)
        plane.lab.wait_fenced(node)
    assert load.longest_pause_s(survivor) > RENEW_DEADLINE_S, "the default timeouts would have been enough"
    figures("Kubernetes without a witness, power loss: longest pause in writes", load.longest_pause_s(survivor), "s")
