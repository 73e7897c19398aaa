"""Find the Kubernetes binaries in PATH, or install them from conda-forge, which needs micromamba and the network."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from support.paths import ROOT

SERVERS = API_SERVER, CONTROLLER_MANAGER, SCHEDULER = "kube-apiserver", "kube-controller-manager", "kube-scheduler"
NODE_PROGRAMS = "kubeadm", "kubectl", "kubelet"
PROGRAMS = (*SERVERS, *NODE_PROGRAMS, "kube-proxy", "coredns")
PACKAGES = "kubernetes-server=1.34", "kubernetes-client=1.34", "kubernetes-node=1.34", "coredns"
RUNTIME_PROGRAMS = "containerd", "containerd-shim-runc-v2", "ctr", "runc"
RUNTIME_PACKAGES = "containerd", "runc", "containernetworking-plugins", "busybox-static"  # Debian's
DOWNLOADS = ROOT / ".venv" / "kubernetes"


class Missing(Exception):
    """The Kubernetes binaries are unavailable. The message says how to get them."""


def link_programs(directory: Path, names: Sequence[str] = PROGRAMS) -> Path:
    """Create a directory with links to these programs, and return it."""
    directory.mkdir()
    for name, path in (_find(names, None) or _find(names, DOWNLOADS / "env/bin") or _download(names)).items():
        (directory / name).symlink_to(path)
    return directory


def unpack_runtime(programs: Path) -> Path:
    """Add links to the container runtime and BusyBox to `programs`, and return the directory of the network plugins.

    The packages are only unpacked. Installing them would enable a service, and could remove the machine's Docker.
    """
    root = DOWNLOADS / "runtime"
    if not root.exists():
        DOWNLOADS.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=DOWNLOADS) as work:
            download = f"apt-get download {' '.join(RUNTIME_PACKAGES)}"
            script = f"{download} || {{ apt-get update; {download}; }}; for deb in *.deb; do dpkg -x $deb root; done"
            subprocess.run(["sh", "-ec", script], cwd=work, check=True)
            Path(work, "root").rename(root)
    path = ":".join(str(root / name) for name in ("usr/bin", "usr/sbin", "bin"))
    for name, found in _find((*RUNTIME_PROGRAMS, "busybox"), path).items():
        (programs / name).symlink_to(found)
    return root / "usr/lib/cni"


def version(programs: Path) -> str:
    """Return the Kubernetes version, such as v1.34.3."""
    return subprocess.check_output([programs / API_SERVER, "--version"], text=True).split()[-1]


def _find(names: Sequence[str], path: Path | str | None) -> dict[str, Path]:
    """Return all programs in `path` (None: PATH), or {} if one is missing: versions must not be mixed."""
    found = {name: Path(file).absolute() for name in names if (file := shutil.which(name, path=path))}
    return found if len(found) == len(names) else {}


def _download(names: Sequence[str]) -> dict[str, Path]:
    remedy = f"put {', '.join(names)} into PATH"
    if not shutil.which("micromamba"):
        raise Missing(f"Kubernetes is missing: {remedy}, or else micromamba, which gets them from conda-forge")
    place = ["--root-prefix", str(DOWNLOADS / "mamba"), "--prefix", str(DOWNLOADS / "env")]
    argv = ["micromamba", "create", "--yes", "--quiet", *place, "--override-channels", "--channel", "conda-forge"]
    done = subprocess.run([*argv, *PACKAGES], capture_output=True, text=True, check=False)
    if found := _find(names, DOWNLOADS / "env/bin"):
        return found
    raise Missing(f"micromamba did not get Kubernetes: {remedy}. Its output: {(done.stdout + done.stderr).strip()}")
