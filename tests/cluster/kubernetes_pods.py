"""Checks the pods of the Kubernetes guide's Deployment `web`, and the Service in front of them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

from cluster import kubelets
from cluster.control_plane import ControlPlane
from cluster.kubernetes_load import ServiceUser
from support.kubernetes_api import Api, collection

WEB, DNS = "app=web", "k8s-app=kube-dns"  # label selectors
OTHER_PODS = "^(coredns|kube-proxy)-"  # matches the names of all pods except those of `web` and the control plane
REPLICAS = 2
REQUESTS = 30  # a Service picks a pod at random, so it misses one of three with a chance of 5 in a million


def _is_ready(one: Any) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in one["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in one["metadata"]


class Pods:
    def __init__(self, plane: ControlPlane):
        self._plane = plane
        self.address = self._api.get(f"{collection('services')}/web")["spec"]["clusterIP"]

    @property
    def _api(self) -> Api:
        return self._plane.apis[self._plane.cluster.on()[0]]

    def user(self, node: str) -> ServiceUser:
        return ServiceUser(self.address, self._plane.sockets_of(node))

    def ready(self, selector: str, on: str | None = None) -> dict[str, str]:
        """Return the node of each ready pod, by the pod's name. `on` limits that to one node."""
        pods = filter(_is_ready, self._api.get("/api/v1/pods", labelSelector=selector)["items"])
        nodes = {one["metadata"]["name"]: one["spec"]["nodeName"] for one in pods}
        return {name: node for name, node in nodes.items() if on in (None, node)}

    def wait_ready(self, selector: str) -> dict[str, str]:
        self._plane.wait(lambda: len(self.ready(selector)) == REPLICAS, f"{REPLICAS} ready pods with {selector}")
        return self.ready(selector)

    def wait_served(self) -> None:
        """Wait until the Service answers every request on each running node, from exactly the ready pods."""
        for node in self._plane.cluster.on():
            self._plane.wait(lambda node=node: self._is_served(node), f"a Service with only live pods on {node}")

    def _is_served(self, node: str) -> bool:
        user, expected, answered = self.user(node), self.ready(WEB).keys(), set()
        for _ in range(REQUESTS):
            answered.add(user.ask())
            if len(expected) != REPLICAS or not answered <= expected:
                return False
        return answered == expected

    def spread(self) -> None:
        """Move one pod of `web` to the other node if both are on one, as the guide says."""
        plane = self._plane
        if len({*self.wait_ready(WEB).values()}) == 1:
            plane.wait(self._both_nodes_take_pods, "two ready nodes without taints")
            plane.type("n1", f"kubectl delete pod {min(self.ready(WEB))}")
        assert sorted(self.wait_ready(WEB).values()) == plane.nodes
        self.wait_ready(DNS)
        self.wait_served()

    def _both_nodes_take_pods(self) -> bool:
        return all(_is_ready(one) and not one["spec"].get("taints") for one in self._api.get("/api/v1/nodes")["items"])

    @contextlib.contextmanager
    def always_served(self) -> Iterator[None]:
        """Assert that no request to the Service fails during the body."""
        users = [self.user(node) for node in self._plane.nodes]
        with users[0].running(), users[1].running():
            yield
        assert [user.last_failure for user in users] == [0, 0]

    @contextlib.contextmanager
    def none_restarts(self, nodes: Sequence[str], pods: str = ".", interrupted: Sequence[str] = ()) -> Iterator[None]:
        """Assert that the containers on these nodes keep running during the body. `pods` matches their pods' names.

        On the nodes in `interrupted`, food's port closes for a while. A leading controller manager or scheduler there
        exits if it cannot renew its lease in time.
        """
        before = {node: kubelets.containers(self._plane.lab, node, pods) for node in nodes}
        for node in interrupted:
            before[node] -= kubelets.containers(self._plane.lab, node, "^kube-(controller-manager|scheduler)-")
        yield
        for node, containers in before.items():
            assert containers and containers <= kubelets.containers(self._plane.lab, node, pods), node
