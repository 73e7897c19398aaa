"""Find the Kubernetes binaries in PATH, or install them from conda-forge, which needs micromamba and the network."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from support.paths import ROOT

SERVERS = API_SERVER, CONTROLLER_MANAGER, SCHEDULER = "kube-apiserver", "kube-controller-manager", "kube-scheduler"
PROGRAMS = (*SERVERS, "kubeadm", "kubectl")
PACKAGES = "kubernetes-server", "kubernetes-client"
DOWNLOADS = ROOT / ".venv" / "kubernetes"


class Missing(Exception):
    """The Kubernetes binaries are unavailable. The message says how to get them."""


def link_programs(directory: Path) -> Path:
    """Create a directory with links to only these programs: their packages also contain a kubelet."""
    directory.mkdir()
    for name, path in (_find(None) or _find(DOWNLOADS / "env/bin") or _download()).items():
        (directory / name).symlink_to(path)
    return directory


def version(programs: Path) -> str:
    """Return the Kubernetes version, such as v1.34.3."""
    return subprocess.check_output([programs / API_SERVER, "--version"], text=True).split()[-1]


def _find(directory: Path | None) -> dict[str, Path]:
    """Return all programs in `directory` (None: PATH), or {} if one is missing: versions must not be mixed."""
    found = {name: Path(path).absolute() for name in PROGRAMS if (path := shutil.which(name, path=directory))}
    return found if len(found) == len(PROGRAMS) else {}


def _download() -> dict[str, Path]:
    remedy = f"put {', '.join(PROGRAMS)} into PATH"
    if not shutil.which("micromamba"):
        raise Missing(f"Kubernetes is missing: {remedy}, or else micromamba, which gets them from conda-forge")
    place = ["--root-prefix", str(DOWNLOADS / "mamba"), "--prefix", str(DOWNLOADS / "env")]
    argv = ["micromamba", "create", "--yes", "--quiet", *place, "--override-channels", "--channel", "conda-forge"]
    done = subprocess.run([*argv, *PACKAGES], capture_output=True, text=True, check=False)
    if found := _find(DOWNLOADS / "env/bin"):
        return found
    raise Missing(f"micromamba did not get Kubernetes: {remedy}. Its output: {(done.stdout + done.stderr).strip()}")
