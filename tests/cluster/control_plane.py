"""Operates Kubernetes on the lab's two nodes with the commands of deploy/handbook/guides/kubernetes.md."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster import kubelets
from cluster.operations import Cluster
from cluster.recipes import RECIPES, VIP
from lab import layout
from lab.cluster import ENVIRONMENT
from support import handbook
from support.kubernetes_api import NO_ANSWER, Api, Refused, collection
from support.kubernetes_programs import CONTROLLER_MANAGER, SCHEDULER

DOCUMENTED_SUBNET = "192.0.2"
API_PORT = 6443
TIMEOUT_S = 300.0  # an API server needs 10 s of CPU time before it serves, which takes long on a busy machine
CLONE_NEWNET = 0x40000000
ELECTED = CONTROLLER_MANAGER, SCHEDULER
LEASES = collection("leases", "kube-system", "coordination.k8s.io/v1")
LOG_LINES_SHOWN = 15
# Options that are appended to the page's commands. They answer a question, or accept a cgroup without controllers.
APPENDED = {
    r"foodctl (setup|restart|restore --replace)": "--yes",
    r"kubeadm reset": "--force",
    r"kubeadm (init --config|join)": "--ignore-preflight-errors=SystemVerification",
}

Step = list[tuple[str, str]]  # the commands of a code block, each with its node


def steps(heading: str, page: str = "kubernetes.md") -> list[Step]:
    """Return the code blocks of a section of a guide."""
    section = handbook.section(f"guides/{page}", heading)
    blocks = re.findall(r"```\n(.*?)```", section, re.S)
    assert blocks, f"the page has no commands under {heading!r}"
    return [re.findall(r"^ *(n[12])# (.*)$", block, re.M) for block in blocks]


def in_the_lab(text: str) -> str:
    return text.replace(f"{DOCUMENTED_SUBNET}.", f"{layout.SUBNETS[0]}.")


class ControlPlane:
    def __init__(self, cluster: Cluster, version: str):
        self.cluster, self.lab, self.nodes, self.version = cluster, cluster.lab, cluster.hosts, version
        self.apis: dict[str, Api] = {}  # by node, and at the virtual IP
        for node in self.nodes:
            self._copy_recipes(node)

    def close(self) -> None:
        for api in self.apis.values():
            api.close()

    def other(self, node: str) -> str:
        return next(one for one in self.nodes if one != node)

    # --- The operator ---

    def home(self, node: str) -> Path:
        """Return the operator's working directory on a node."""
        return self.cluster.directory / node

    def _copy_recipes(self, node: str) -> None:
        self.home(node).mkdir(exist_ok=True)
        for recipe in RECIPES.glob("kube*"):
            text = re.sub(r"(kubernetesVersion:) .*", rf"\1 {self.version}", in_the_lab(recipe.read_text()))
            text = re.sub(r"(advertiseAddress:) .*", rf"\1 {self.lab.address(node)}", text)
            (self.home(node) / recipe.name).write_text(text + kubelets.KUBE_PROXY * (recipe.name == "kubeadm.yaml"))

    def type(self, node: str, command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        options = [option for start, option in APPENDED.items() if re.match(start, command)]
        command = " ".join([in_the_lab(command), *options])
        self.cluster.log(f"{node}# {command}")
        if piped := re.fullmatch(r"(.*) \| ssh (n[12]) (.*)", command):  # the lab has no sshd
            between = self.cluster.directory / "piped"
            self._shell(node, f"{piped[1]} >{between}")
            return self._shell(piped[2], f"{piped[3]} <{between}")
        return self._shell(node, command, check)

    def follow(self, step: Step) -> str:
        """Type the commands of a code block, and return their output."""
        return "".join(self.type(node, command).stdout for node, command in step)

    def join(self, printed: str, *options: str) -> None:
        """Run the command for a control plane node that kubeadm has printed, on the second node."""
        (command,) = re.findall(r"kubeadm join .*--control-plane .*", printed.replace("\\\n", ""))
        self.type(self.nodes[1], " ".join([command, *options]))

    def _shell(self, node: str, command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        path = f"{ENVIRONMENT['PATH']}:{Path(shutil.which('etcdctl') or '/').parent}"
        line = f"cd {self.home(node)}; export HOME=$PWD PATH={path}; {command}"
        return self.lab.run(node, ["sh", "-ec", line], check=check, timeout_s=TIMEOUT_S)

    def etcdctl(self, node: str, arguments: str) -> Any:
        """Run etcdctl with the options of the page's backup command, and return its parsed JSON."""
        options = steps("Backup")[0][0][1].partition(" snapshot save")[0]
        return json.loads(self._shell(node, f"{options} --command-timeout=60s -w json {arguments}").stdout)

    def stored(self, node: str, prefix: str) -> dict[str, int]:
        """Return each key's mod_revision, read from food because an API server would answer from its cache."""
        found = self.etcdctl(node, f"get --prefix --keys-only {prefix}").get("kvs", ())
        return {b64decode(kv["key"]).decode().removeprefix(prefix): kv["mod_revision"] for kv in found}

    # --- Clients ---

    def sockets_of(self, host: str) -> Callable[[], socket.socket]:
        """Return a function that creates a socket in the network namespace of a host, until that host reboots."""
        pid = layout.read_pid(self.lab.directory / "hosts" / host / "pid")

        def enter_and_create() -> socket.socket:
            with open(f"/proc/{pid}/ns/net") as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                    raise RuntimeError(os.strerror(ctypes.get_errno()))
            return socket.socket()

        def create() -> socket.socket:
            with ThreadPoolExecutor(1) as thread:  # only that thread changes its namespace
                return thread.submit(enter_and_create).result()

        return create

    def connect(self) -> None:
        """Create the clients of the API servers, on the client host, with the credentials of the last kubeadm init."""
        self.close()
        text = self.lab.path(self.nodes[0], "/etc/kubernetes/admin.conf").read_text()
        assert f"server: https://{VIP}:{API_PORT}" in text
        files = [
            self.cluster.directory / name for name in ("certificate-authority", "client-certificate", "client-key")
        ]
        for file in files:
            file.write_bytes(b64decode(re.findall(rf"{file.name}-data: (\S+)", text)[0]))
        addresses = {node: self.lab.address(node) for node in self.nodes} | {VIP: VIP}
        sockets = self.sockets_of(layout.CLIENT)
        self.apis = {name: Api((address, API_PORT), *files, sockets) for name, address in addresses.items()}

    def lease(self, node: str, program: str = CONTROLLER_MANAGER) -> dict[str, Any]:
        """Return the spec of a program's leader election Lease, according to this node's API server."""
        return self.apis[node].get(f"{LEASES}/{program}")["spec"]

    def leaders(self, node: str) -> dict[str, str]:
        """Return the nodes of the leading scheduler and controller manager, according to this node's API server."""
        return {name: self.lease(node, name)["holderIdentity"].partition("_")[0] for name in ELECTED}

    def refilled_caches(self, node: str) -> dict[str, int]:
        """Return the watch caches that this API server has initialized more than once, with their counts.

        That happens if food cancels a watch. A custom resource's cache is initialized on first use. ServiceAccounts
        count two from the start.
        """
        page = self.apis[node].text("GET", "/metrics")
        found = re.findall(r"^apiserver_watch_cache_initializations_total(\S+) (\d+)$", page, re.M)
        # Every five to ten minutes, it also compares them with the store.
        assert not re.findall(r'^apiserver_storage_consistency_checks_total.*"failure".*', page, re.M)
        assert len(found) > 40, "does the metric have another name?"
        return {labels: int(count) for labels, count in found if int(count) > 1}

    # --- Waiting ---

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and retry after errors of the API.

        An API server has a connection to food for each resource, and each detects a lost node separately.
        """

        def holds() -> object:
            with contextlib.suppress(Refused, *NO_ANSWER):
                return condition()
            return False

        self.cluster.wait(holds, what, TIMEOUT_S)

    def wait_ready(self) -> None:
        """Wait until the API servers are ready, at both nodes and at the virtual IP."""
        for name, api in self.apis.items():
            self.wait(lambda api=api: api.has("/readyz"), f"the API server at {name}")

    def diagnostics(self) -> Iterator[str]:
        """Yield the pods and the end of each kubelet's log, for the report of a failed test."""
        for node in self.cluster.on():
            said = self._shell(node, "kubectl get nodes,pods,endpointslices -A -o wide --request-timeout=10s", False)
            yield f"--- {node}\n{said.stdout}"
            log = self.lab.path(node, "/var/log/kubelet.log")
            yield from log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
