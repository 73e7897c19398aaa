"""Checks that Kubernetes' objects, its watches and etcd's locks outlast a disruption."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from cluster.control_plane import ControlPlane
from cluster.kubernetes_load import Watcher, Writer
from cluster.kubernetes_pods import Pods
from support.kubernetes_api import Refused, collection, named, versions
from support.waiting import HANG_TIMEOUT_S

WRITES_MIN = 10  # by each writer, before and after each disruption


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
    tls = "--cacert", f"{files}/ca.pem", "--cert", f"{files}/cert.pem", "--key", f"{files}/key.pem"
    request = "https://127.0.0.1:2379/v3/lock/lock", "-d", json.dumps({"name": "cQ==", "lease": waiter})
    argv = ["curl", "-sS", "-H", "Grpc-Metadata-Hasleader: true", *tls, *request]
    call = plane.lab.popen(node, argv, stdout=subprocess.PIPE, text=True)
    plane.wait(lambda: len(plane.stored(node, "q/")) == 2, "the waiter's key")
    yield
    assert call.poll() is None
    plane.etcdctl(node, f"lease revoke {holder:x}")
    assert json.loads(call.communicate(timeout=HANG_TIMEOUT_S)[0]).get("key") == b64encode(b"q/%x" % waiter).decode()
    plane.etcdctl(node, f"lease revoke {waiter:x}")


class Load:
    """Writers and watchers of one namespace, at each node's API server. One more writer uses the virtual IP."""

    def __init__(self, plane: ControlPlane, name: str):
        self._plane, self._name, self._path = plane, name, namespace(plane, name)
        self.writers = {at: Writer(at.replace(".", "-"), api, self._path) for at, api in plane.apis.items()}

    @contextlib.contextmanager
    def checked(self, *staying: str, interrupted: Sequence[str] = ()) -> Iterator[None]:
        """Assert that the body loses no write, and that it cancels no watch and restarts no container on `staying`.

        `Pods.none_restarts` explains `interrupted`.
        """
        plane = self._plane
        with watched(plane, self._path) as watchers:
            watchers = {node: watchers[node] for node in staying}
            with no_watch_is_cancelled(plane, watchers), Pods(plane).none_restarts(staying, interrupted=interrupted):
                yield
                wait_seen(plane, watchers, self._path, f"/registry/configmaps/{self._name}/")
        objects = plane.apis[staying[0]].get(self._path)["items"]
        assert not any(writer.wrong(objects) for writer in self.writers.values())

    @contextlib.contextmanager
    def writing(self, *staying: str) -> Iterator[None]:
        """Write during the body, and afterwards until the writes through `staying` succeed again."""
        with contextlib.ExitStack() as stack:
            for writer in self.writers.values():
                stack.enter_context(writer.running())
            self.wait_served(*self.writers)
            yield
            self.wait_served(*staying)

    def wait_served(self, *addresses: str) -> None:
        since = time.time()
        for at in addresses:
            self._plane.wait(lambda at=at: len(self.writers[at].acknowledged(since)) >= WRITES_MIN, f"writes at {at}")

    def longest_pause_s(self, *addresses: str) -> float:
        times = (self.writers[at].acknowledged(0) for at in addresses)
        return round(max(after - before for one in times for before, after in pairwise(one)), 1)


def everything(plane: ControlPlane, node: str) -> dict[tuple[str, ...], Any]:
    """Return all objects of the kinds that do not change by themselves."""
    paths = [f"/api/v1/{name}" for name in ("configmaps", "secrets", "serviceaccounts", "namespaces", "services")]
    return {
        (path, one["metadata"].get("namespace", ""), one["metadata"]["name"]): one
        for path in (*paths, "/apis/rbac.authorization.k8s.io/v1/roles")
        for one in plane.apis[node].get(path)["items"]
    }


def without_versions(objects: dict[tuple[str, ...], Any]) -> dict[tuple[str, ...], Any]:
    return {key: one | {"metadata": one["metadata"] | {"resourceVersion": None}} for key, one in objects.items()}


def make_objects(plane: ControlPlane, name: str) -> str:
    """Create a namespace with ConfigMaps and an Event, whose key has a lease. Return the path of the ConfigMaps."""
    api, path = plane.apis["n1"], namespace(plane, name)
    for number in range(50):
        api.call("POST", path, named(f"o{number}", data={"v": str(number) * 1000}))
    api.call("POST", collection("events", name), named("e", involvedObject={"namespace": name}))
    for made in (f"{path}/kube-root-ca.crt", collection("serviceaccounts", name) + "/default"):
        plane.wait(lambda made=made: api.has(made), "the controllers' objects")
    return path
