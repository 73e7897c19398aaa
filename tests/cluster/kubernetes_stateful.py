"""A StatefulSet with one pod, which records where it runs in a file that all of the lab's nodes share."""

from __future__ import annotations

import itertools

from cluster.control_plane import ControlPlane
from cluster.kubernetes_images import BUSYBOX
from support.kubernetes_api import collection, named

NAME = "db"
SETS, POD = collection("statefulsets", "default", "apps/v1"), f"{collection('pods')}/{NAME}-0"
CONTAINER = {
    "name": NAME,
    "image": BUSYBOX,
    "command": ["sh", "-c", "while :; do echo $NODE >>/record; sleep 0.2; done"],
    "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
    "volumeMounts": [{"name": "record", "mountPath": "/record"}],
}
# Kubernetes evicts the pod as soon as it considers the node lost, which shortens the test.
TOLERATION = {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}


class StatefulPod:
    def __init__(self, plane: ControlPlane):
        self._plane = plane
        self._record = plane.cluster.directory / "stateful-record"
        self._record.write_text("")
        labels = {"app": NAME}
        pod = {
            "containers": [CONTAINER],
            "volumes": [{"name": "record", "hostPath": {"path": str(self._record)}}],
            "tolerations": [TOLERATION | {"tolerationSeconds": 0}],
        }
        spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
        plane.apis["n1"].call("POST", SETS, named(NAME, spec=spec))

    def nodes_in_turn(self) -> list[str]:
        """Return the nodes on which the pod has run, in order. Two copies at once would alternate in this list."""
        return [node for node, _ in itertools.groupby(self._record.read_text().split())]

    def wait_running(self) -> str:
        """Wait until the pod writes, and return its node."""
        size = self._record.stat().st_size
        self._plane.wait(lambda: self._record.stat().st_size > size, "a running pod of the StatefulSet")
        return self.nodes_in_turn()[-1]

    def is_terminating(self, asked: str) -> bool:
        return "deletionTimestamp" in self._plane.apis[asked].get(POD)["metadata"]

    def delete(self) -> None:
        self._plane.type("n1", f"kubectl delete statefulset {NAME} --cascade=foreground")
