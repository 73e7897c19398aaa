"""Check the lab's prerequisites (root, tools, Debian packages), and install packages without starting services."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.errors import LabError

LAB = (
    "corosync",
    "iproute2",
    "nftables",
    "pacemaker",
    "pacemaker-cli-utils",
    "pacemaker-resource-agents",
    "pcs",
    "procps",
    "resource-agents",
    "util-linux",
)
FOOD = (
    "python3-cryptography",
    "python3-hpack",
    "python3-msgpack",
    "python3-prometheus-client",
    "python3-sortedcontainers",
    "python3-uvloop",
    "python3-wsproto",
    "python3-zmq",
)
TESTS = (
    "corosync-qdevice",
    "corosync-qnetd",
    "crmsh",
    "curl",
    "debhelper",
    "dh-python",
    "e2fsprogs",
    "etcd-client",
    "etcd-server",
    "gcc",
    "git",
    "haproxy",
    "libc6-dev",
    "libfaketime",
    "libxml2-utils",
    "lintian",
    "nghttp2-client",
    "nginx-light",
    "patroni",
    "postgresql",
    "prometheus",
    "python3-etcd",
    "python3-etcd3",
    "python3-grpcio",
    "python3-idna",
    "python3-venv",
    "python3-websocket",
    "rclone",
    "rpm",
    "spin",
    "strace",
    "systemd",
)
PYTHON = "/usr/bin/python3"  # the one that the packages in FOOD belong to
TOOLS = {
    "corosync": "corosync",
    "crm_mon": "pacemaker-cli-utils",
    "ip": "iproute2",
    "mount": "mount",
    "nft": "nftables",
    "nsenter": "util-linux",
    "pacemakerd": "pacemaker",
    "pcs": "pcs",
    "pgrep": "procps",
    "setpriv": "util-linux",
    "unshare": "util-linux",
}
POLICY = Path("/usr/sbin/policy-rc.d")
SEARCH_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def require_root() -> None:
    if os.geteuid() != 0:
        raise LabError("the lab creates namespaces and mounts: run it as root")


def require_tools() -> None:
    """Raise LabError, naming the packages to install, if a tool is missing."""
    lacking = {tool: package for tool, package in TOOLS.items() if shutil.which(tool, path=SEARCH_PATH) is None}
    if lacking:
        wanted = " ".join(sorted(set(lacking.values())))
        raise LabError(
            f"missing: {', '.join(lacking)}; on Debian: apt-get install --no-install-recommends {wanted} "
            "(or: deploy/lab packages)"
        )


def missing(packages: Sequence[str]) -> list[str]:
    """Return the Debian packages that are not installed; raise LabError if there is no dpkg."""
    if shutil.which("dpkg-query") is None:
        raise LabError(f"this is not Debian (no dpkg-query): install what provides {', '.join(packages)} by hand")
    absent = []
    for package in packages:
        query = subprocess.run(
            ["dpkg-query", "--show", "--showformat", "${db:Status-Status}", package],
            capture_output=True,
            text=True,
            check=False,
        )
        if query.stdout != "installed":
            absent.append(package)
    return absent


def ensure(packages: Sequence[str] = (*LAB, *FOOD), print_progress: Callable[[str], object] = print) -> list[str]:
    """Install the missing packages without starting their services, and return their names.

    Raises LabError if not run as root, if this is not Debian, or if apt-get fails.
    """
    absent = missing(packages)
    if not absent:
        return []
    require_root()
    print_progress(f"installing Debian packages (services are not started): {' '.join(absent)}")
    with _no_services():
        _apt_get("update")  # a fresh machine has no package lists, or old ones
        _apt_get("install", "--yes", "--no-install-recommends", *absent)
    return absent


def _apt_get(*arguments: str) -> None:
    done = subprocess.run(
        ["apt-get", *arguments],
        env={**os.environ, "DEBIAN_FRONTEND": "noninteractive"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode != 0:
        raise LabError(f"apt-get {' '.join(arguments)} failed: {done.stdout[-1000:].strip()}")


@contextmanager
def _no_services() -> Iterator[None]:
    """Keep package installation from starting services.

    invoke-rc.d starts nothing if policy-rc.d exits with 101. An existing policy is the administrator's, and is kept.
    """
    if POLICY.exists():
        yield
        return
    POLICY.write_text("#!/bin/sh\nexit 101\n")
    POLICY.chmod(0o755)
    try:
        yield
    finally:
        POLICY.unlink(missing_ok=True)
