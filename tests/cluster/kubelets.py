"""Installs kubeadm, a kubelet, containerd and a pod network on the lab's two nodes, as their operator would.

The files in the directory `kubelet` adapt these programs to nodes that share the machine's kernel.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import string
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster.kubernetes_images import image_names, write_archive
from lab import Lab, layout
from lab.init import BOOT_SCRIPT
from support.kubernetes_programs import NODE_PROGRAMS, RUNTIME_PROGRAMS, unpack_runtime, version

FILES = Path(__file__).with_name("kubelet")
KUBE_PROXY = (FILES / "kube-proxy.yaml").read_text()
CTR = "ctr", "--namespace=k8s.io"
# Counters and random values, which the kernel changes by itself.
VOLATILE = re.compile(r"/random/|/ns_last_pid$|[-_/](nr|state|count|allocated_dquots)$|/quota/|/perf_event_max_sample")


def pod_subnet(node: str) -> str:
    return f"10.244.{layout.number_of(node)}.0/24"


def machine_settings() -> dict[str, str]:
    """Return the settings of the machine's kernel, and its loaded modules' parameters for connection tracking."""
    paths = [*Path("/proc/sys").rglob("*"), *Path("/sys/module/nf_conntrack/parameters").glob("*")]
    found = {}
    for path in paths:
        with contextlib.suppress(OSError):  # directories, and files that can only be written
            if path.stat().st_mode & 0o200 and not VOLATILE.search(str(path)):
                found[str(path)] = path.read_text()
    return found


@contextlib.contextmanager
def own_cgroup() -> Iterator[Path]:
    """Provide an empty cgroup below this process's own. It has no controllers, so a kubelet can set no limit there."""
    mounts = subprocess.check_output(["findmnt", "--types=cgroup2", "--list", "--output=TARGET", "-n"], text=True)
    (own,) = re.findall(r"^0::/(.*)", Path("/proc/self/cgroup").read_text(), re.M)
    cgroup = Path(mounts.split()[0], own, f"food-kubelets-{os.getpid()}")
    cgroup.mkdir()
    try:
        yield cgroup
    finally:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)


def install(lab: Lab, programs: Path, cgroup: Path) -> None:
    """Install the programs and the images on both nodes, and start containerd. `programs` has the Kubernetes ones."""
    plugins, names = unpack_runtime(programs), image_names(programs, version(programs))
    archive = programs.with_name("images.tar")
    write_archive(archive, programs, names)
    containerd = string.Template((FILES / "containerd.toml").read_text())

    def install_on(node: str) -> None:
        (cgroup / node).mkdir()
        files = _node_files(lab, node, cgroup / node)
        files["/etc/containerd/lab.toml"] = containerd.substitute(pause=names["pause"], plugins=plugins)
        for path, text in files.items():
            lab.run(node, ["install", "-D", "/dev/stdin", path], input=text)
        linked = [str(programs / name) for name in (*NODE_PROGRAMS, *RUNTIME_PROGRAMS)]
        lab.run(node, ["ln", "--symbolic", "--force", *linked, "/usr/local/bin"])
        lab.run(node, [BOOT_SCRIPT])
        lab.wait(lambda: not lab.run(node, [*CTR, "version"], check=False).returncode, what="containerd")
        lab.run(node, [*CTR, "images", "import", str(archive)], timeout_s=300)

    with ThreadPoolExecutor() as pool:
        list(pool.map(install_on, lab.nodes))
    archive.unlink()


def _node_files(lab: Lab, node: str, cgroup: Path) -> dict[str, str]:
    (peer,) = {*lab.nodes} - {node}
    values = {"CGROUP": cgroup, "GATEWAY": layout.CLIENT_ADDRESS}
    values |= {"PEER": lab.address(peer), "PEER_PODS": pod_subnet(peer)}
    addresses = {"type": "host-local", "subnet": pod_subnet(node), "routes": [{"dst": "0.0.0.0/0"}]}
    bridge = {"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "isGateway": True, "ipam": addresses}
    return {
        BOOT_SCRIPT: (FILES / "boot").read_text(),
        **{f"/usr/local/sbin/{name}": (FILES / name).read_text() for name in ("run-kubelet", "systemctl", "modprobe")},
        "/etc/kubelet.d/lab.conf": (FILES / "kubelet.conf").read_text(),
        "/etc/kubelet.env": "".join(f"{name}='{value}'\n" for name, value in values.items()),
        "/etc/cni/net.d/10-pods.conf": json.dumps(bridge),
        "/etc/resolv.conf": f"nameserver {layout.CLIENT_ADDRESS}\n",  # CoreDNS must not ask the machine's server
    }


def containers(lab: Lab, node: str, pods: str = ".") -> set[tuple[str, str]]:
    """Return the ID and the process ID of each running container of the pods whose names match a regular expression.

    This asks containerd, because the API servers learn of a restart only later.
    """
    chosen = lab.run(node, [*CTR, "containers", "list", "--quiet", f'labels."io.kubernetes.pod.name"~="{pods}"']).stdout
    running = re.findall(r"^(\S+) +(\d+) +RUNNING", lab.run(node, [*CTR, "tasks", "list"]).stdout, re.M)
    return {(container, pid) for container, pid in running if container in chosen}
