"""Runs Kubernetes' control plane on the lab's two nodes, set up as deploy/handbook/guides/kubernetes.md says.

There is no kubelet. `ControlPlane.run_manifests` starts and stops the programs in its place, and restarts none that has
exited by itself. kubeadm runs inside the nodes, which have their own /etc and no route to anywhere else.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
from base64 import b64decode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster.operations import Cluster
from cluster.recipes import RECIPES, VIP
from lab import layout
from lab.cluster import ENVIRONMENT
from support.kubernetes_api import Api, collection
from support.kubernetes_programs import API_SERVER, CONTROLLER_MANAGER, SCHEDULER, SERVERS, link_programs, version
from support.paths import ROOT

PAGE = ROOT / "deploy" / "handbook" / "guides" / "kubernetes.md"
DOCUMENTED_SUBNET = "192.0.2"
CONFIG, MANIFESTS = "/etc/kubernetes", "/etc/kubernetes/manifests"
API_PORT = 6443
TIMEOUT_S = 300.0  # an API server needs 10 s of CPU time before it serves, which takes long on a busy machine
CLONE_NEWNET = 0x40000000
ELECTED = CONTROLLER_MANAGER, SCHEDULER
LEASES = collection("leases", "kube-system", "coordination.k8s.io/v1")
AUTHORITIES = "ca.crt ca.key sa.key sa.pub front-proxy-ca.crt front-proxy-ca.key"  # what `kubeadm join` copies
LOG_LINES_SHOWN = 15


def steps(heading: str) -> list[list[tuple[str, str]]]:
    """Return the code blocks of a section of the page, each as a list of (node, command)."""
    section = PAGE.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```\n(.*?)```", section, re.S)
    assert blocks, f"the page has no commands under {heading!r}"
    return [re.findall(r"^ *(n[12])# (.*)$", block, re.M) for block in blocks]


def in_the_lab(text: str) -> str:
    return text.replace(f"{DOCUMENTED_SUBNET}.", f"{layout.SUBNETS[0]}.")


class ControlPlane:
    def __init__(self, cluster: Cluster):
        self.cluster, self.lab, self.nodes = cluster, cluster.lab, cluster.hosts
        self.programs = link_programs(cluster.directory / "bin")
        self.version = version(self.programs)
        self.processes: dict[tuple[str, str], subprocess.Popen[Any]] = {}  # by node and program
        self.apis: dict[str, Api] = {}  # by node, and at the virtual IP
        self._in_client = ThreadPoolExecutor(1, initializer=self._enter_client)
        for node in self.nodes:
            self._copy_recipes(node)

    def close(self) -> None:
        for key in [*self.processes]:
            self._stop(key)
        for api in self.apis.values():
            api.close()
        self._in_client.shutdown()

    def other(self, node: str) -> str:
        return next(one for one in self.nodes if one != node)

    # --- The operator ---

    def home(self, node: str) -> Path:
        """Return the operator's working directory on a node."""
        return self.cluster.directory / node

    def _copy_recipes(self, node: str) -> None:
        self.home(node).mkdir()
        for recipe in RECIPES.iterdir():
            text = re.sub(r"(kubernetesVersion:) .*", rf"\1 {self.version}", in_the_lab(recipe.read_text()))
            text = re.sub(r"(advertiseAddress:) .*", rf"\1 {self.lab.address(node)}", text)
            (self.home(node) / recipe.name).write_text(text)

    def type(self, node: str, command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        command = in_the_lab(command)
        self.cluster.log(f"{node}# {command}")
        if piped := re.fullmatch(r"(.*) \| ssh (n[12]) (.*)", command):  # the lab has no sshd
            between = self.cluster.directory / "piped"
            self._shell(node, f"{piped[1]} >{between}")
            return self._shell(piped[2], f"{piped[3]} <{between}")
        return self._shell(node, command, check)

    def follow(self, step: list[tuple[str, str]]) -> None:
        for node, command in step:
            self.type(node, command)

    def _shell(self, node: str, command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        # Hide other programs from kubeadm: its preflight would run modprobe, and the kernel is the host's.
        others = [Path(found).parent for name in ("etcd", "etcdctl") if (found := shutil.which(name))]
        path = [self.programs, *([] if command.startswith("kubeadm") else [*others, ENVIRONMENT["PATH"]])]
        line = f"cd {self.home(node)}; export HOME=$PWD PATH={':'.join(map(str, path))}; {command}"
        return self.lab.run(node, ["sh", "-ec", line], check=check, timeout_s=TIMEOUT_S)

    def generate(self, *phases: str, config: str = "kubeadm.yaml") -> None:
        """Generate the files that `kubeadm init` writes on the first node, and `kubeadm join` on the second."""
        first, second = self.nodes
        self.type(first, f"kubeadm init phase certs all --config {config}")
        shared = f"{AUTHORITIES} $(cd {CONFIG}/pki; ls etcd/ca.* 2>/dev/null)"
        self.type(second, f"mkdir -p {CONFIG}/pki")
        self.type(first, f"tar -C {CONFIG}/pki -c {shared} | ssh {second} tar -C {CONFIG}/pki -x")
        self.type(second, f"kubeadm init phase certs all --config {config}")
        for node in self.nodes:
            for phase in ("kubeconfig super-admin", "kubeconfig controller-manager", "kubeconfig scheduler", *phases):
                self.type(node, f"kubeadm init phase {phase} --config {config}")
        self.apis = self.apis or self._connect()

    def etcdctl(self, node: str, arguments: str) -> Any:
        """Run etcdctl with the options of the page's backup command, and return its parsed JSON."""
        options = steps("Backup")[0][0][1].partition(" snapshot save")[0]
        return json.loads(self._shell(node, f"{options} --command-timeout=60s -w json {arguments}").stdout)

    def stored(self, node: str, prefix: str) -> dict[str, int]:
        """Return each key's mod_revision, read from food because an API server would answer from its cache."""
        found = self.etcdctl(node, f"get --prefix --keys-only {prefix}").get("kvs", ())
        return {b64decode(kv["key"]).decode().removeprefix(prefix): kv["mod_revision"] for kv in found}

    # --- Clients ---

    def _enter_client(self) -> None:
        """Move this thread into the client host's network namespace. The sockets that it creates stay there."""
        with open(f"/proc/{self.lab.status()['client']}/ns/net") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(os.strerror(ctypes.get_errno()))

    def _connect(self) -> dict[str, Api]:
        text = self.lab.path(self.nodes[0], f"{CONFIG}/super-admin.conf").read_text()
        assert f"server: https://{VIP}:{API_PORT}" in text
        files = [
            self.cluster.directory / name for name in ("certificate-authority", "client-certificate", "client-key")
        ]
        for file in files:
            file.write_bytes(b64decode(re.findall(rf"{file.name}-data: (\S+)", text)[0]))
        addresses = {node: self.lab.address(node) for node in self.nodes} | {VIP: VIP}
        return {
            name: Api((address, API_PORT), *files, lambda: self._in_client.submit(socket.socket).result())
            for name, address in addresses.items()
        }

    def leaders(self, node: str) -> set[str]:
        """Return the nodes of the leading scheduler and controller manager, according to this node's API server."""
        held = {
            one["metadata"]["name"]: one["spec"].get("holderIdentity", "")
            for one in self.apis[node].get(LEASES)["items"]
        }
        return {held.get(name, "").partition("_")[0] for name in ELECTED}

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

    # --- Replacement for the kubelet ---

    def container(self, node: str, name: str) -> Any:
        """Return the container specification from a program's manifest."""
        printed = self._shell(node, f"kubectl label --local -f {MANIFESTS}/{name}.yaml read=yes -o json").stdout
        return json.loads(printed)["spec"]["containers"][0]

    def run_manifests(self, *nodes: str, names: tuple[str, ...] = SERVERS) -> None:
        """Stop the programs whose manifest was removed, and start the missing ones.

        The first node's programs become the leaders, unless there are leaders already.
        """
        nodes = nodes or tuple(self.nodes)
        wanted = [(node, name) for node in nodes for name in (*SERVERS, "etcd") if self._has_manifest(node, name)]
        for key in [key for key in self.processes if key[0] in nodes and key not in wanted]:
            self._stop(key)
        new = [key for key in wanted if key not in self.processes and key[1] in names]
        for node, name in new:
            if name == API_SERVER:
                self.start(node, self.container(node, name)["command"])
        for node, name in new:
            self.wait(lambda node=node: self.apis[node].has("/readyz"), f"the API server of {node}")
            if name in ELECTED:
                self.start(node, self.container(node, name)["command"])
            if name == ELECTED[-1]:
                self.wait(lambda node=node: "" not in self.leaders(node), "a leading scheduler and controller manager")

    def _has_manifest(self, node: str, name: str) -> bool:
        return self.lab.path(node, f"{MANIFESTS}/{name}.yaml").is_file()

    def start(self, node: str, argv: list[str]) -> None:
        program = self.programs / argv[0] if argv[0] in SERVERS else shutil.which(argv[0])
        with self.log(node, argv[0]).open("a") as log:
            self.processes[node, argv[0]] = self.lab.popen(node, [str(program), *argv[1:]], stdout=log, stderr=log)

    def _stop(self, key: tuple[str, str]) -> None:
        process = self.processes.pop(key)
        process.kill()
        process.wait()

    def power_off(self, *nodes: str) -> None:
        self.lab.kill(*nodes)
        for key in [key for key in self.processes if key[0] in nodes]:
            self._stop(key)

    def assert_running(self) -> None:
        """Assert that no program has exited, which would need a restart by the kubelet."""
        exited = [key for key, process in self.processes.items() if process.poll() is not None]
        assert not exited, "\n".join([f"exited: {exited}", *self.log_tails(exited)])

    def wait(self, condition: Any, what: str) -> float:
        return self.cluster.wait(lambda: self.assert_running() or condition(), what, TIMEOUT_S)

    def log(self, node: str, name: str) -> Path:
        return self.cluster.directory / f"{node}-{name}.log"

    def log_tails(self, keys: list[tuple[str, str]]) -> Iterator[str]:
        for key in keys:
            yield f"--- {self.log(*key)}"
            yield from self.log(*key).read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
