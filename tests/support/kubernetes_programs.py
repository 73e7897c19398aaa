"""Finds Kubernetes' own programs: in PATH, or else from conda-forge, which takes micromamba and the network."""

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
    """Says how to get the programs."""


def link_programs(directory: Path) -> Path:
    """Makes a directory with links to the programs, and to nothing else: the packages also bring a kubelet."""
    directory.mkdir()
    for name, path in (_find(None) or _find(DOWNLOADS / "env/bin") or _download()).items():
        (directory / name).symlink_to(path)
    return directory


def version(programs: Path) -> str:
    """Such as v1.34.3."""
    return subprocess.check_output([programs / API_SERVER, "--version"], text=True).split()[-1]


def _find(directory: Path | None) -> dict[str, Path]:
    """All or none, since programs of different versions do not work together."""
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
    raise Missing(f"micromamba did not get Kubernetes: {remedy}. It said: {(done.stdout + done.stderr).strip()}")
