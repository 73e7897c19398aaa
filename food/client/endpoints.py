"""Resolve a client's default endpoints.

Explicit endpoints come first, then FOOD_ENDPOINTS, then the instance on this machine, then a running `food dev`.
"""

from __future__ import annotations

import errno
import glob
import os
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress

from food.client.discovery import zmq_address
from food.client.errors import FoodError, Unavailable
from food.client.selinux import connect_errno, selinux_denial
from food.shared.cluster.resource_name import DEFAULT_RESOURCE
from food.shared.net.addresses import is_loopback

RUN_DIR = "/run/food"
STORE_LOCATION_FILE = (
    "/etc/food/{}.place"  # written by the guardian for each clone; unlike RUN_DIR, it survives a reboot
)
PACEMAKER_CIB = "/var/lib/pacemaker/cib/cib.xml"
ELSEWHERE = "use a container, or connect an etcd client to food's etcd_port"


def require_linux() -> None:
    """Raise FoodError unless this is Linux. The client needs CLOCK_BOOTTIME for leases, epoll and eventfd."""
    if sys.platform != "linux":
        raise FoodError(f"food's client needs Linux, and this is {sys.platform}: {ELSEWHERE}")


def default_endpoints(node_id: str | None = None, run_dir: str = RUN_DIR) -> list[str]:
    """Return the endpoints in FOOD_ENDPOINTS, or else the local instance's socket.

    If `node_id`, a Pacemaker resource ID, is given, return that local instance's socket and ignore FOOD_ENDPOINTS.
    Raise Unavailable if no single local instance is found.
    """
    require_linux()
    if not node_id and os.environ.get("FOOD_ENDPOINTS"):
        return split_endpoints(os.environ["FOOD_ENDPOINTS"])
    return [local_socket(node_id, run_dir)]


def dev_run_dir() -> str:
    """Return the per-user runtime directory in which `food dev` creates its socket."""
    base = f"/run/user/{os.getuid()}"
    if os.getuid() != 0 and not os.path.isdir(base):  # in a container, or after su; only root could create it
        base = os.path.expanduser("~/.cache")
    return f"{os.environ.get('XDG_RUNTIME_DIR') or base}/food"


def is_listening(path: str) -> bool:
    """Return whether a daemon listens on a Unix socket. A dead daemon's socket file stays until the next start."""
    return connect_errno(path) not in (errno.ECONNREFUSED, errno.ENOENT)  # ZeroMQ will report a lack of descriptors


def local_socket(node_id: str | None = None, run_dir: str = RUN_DIR) -> str:
    """Return the path of the local instance's client.sock, falling back to that of `food dev`.

    `node_id` selects one of several instances. Raise Unavailable if there is none, the choice is ambiguous, or SELinux
    denies access.
    """
    name = glob.escape(node_id) if node_id else "*"
    found = sorted(glob.glob(f"{glob.escape(run_dir)}/{name}/client.sock"))
    if len(found) == 1 and not node_id:  # the caller may mean a stopped clone, and must not write to this one instead
        require_only_clone(found[0].split("/")[-2], run_dir)
    if not found:
        found = sorted(filter(is_listening, glob.glob(f"{glob.escape(dev_run_dir())}/{name}/client.sock")))
    if len(found) < 2:  # several are refused below in any case
        # Check for an SELinux denial. A denied directory hides its socket, so if none was found, try the likely paths.
        directories = glob.glob(f"{glob.escape(run_dir)}/{name}") or [f"{run_dir}/{node_id or DEFAULT_RESOURCE}"]
        likely_paths = found or [f"{directory}/client.sock" for directory in sorted(directories)]
        for path in likely_paths:
            if denial := selinux_denial(path):
                raise Unavailable(denial)
    if not found and node_id and (others := sorted(glob.glob(f"{glob.escape(run_dir)}/*/client.sock"))):
        names = ", ".join(path.split("/")[-2] for path in others)
        raise Unavailable(
            f"no {run_dir}/{node_id}/client.sock: no food resource with that ID runs on this machine, only {names}"
        )
    if not found:
        raise Unavailable(
            f"no {run_dir}/{node_id or '*'}/client.sock: food does not run on this machine, or you are neither root "
            "nor in group food; name nodes with --endpoints host:port,… or FOOD_ENDPOINTS. To try food without a "
            "cluster, run `food dev` in another terminal"
        )
    if len(found) > 1:
        names = ", ".join(path.split("/")[-2] for path in found)
        raise Unavailable(f"several clones run on this machine ({names}): choose one with --id")
    return found[0]


def require_only_clone(running: str, run_dir: str) -> None:
    """Raise Unavailable if this machine has a stopped food clone besides the `running` one.

    A client that names no clone may mean the stopped one, and must not write to another. A running clone with the
    default name is always accepted.
    """
    if running == DEFAULT_RESOURCE:
        return
    traces = [*glob.glob(f"{glob.escape(run_dir)}/*/"), *glob.glob(STORE_LOCATION_FILE.format("*"))]
    others = {os.path.basename(path.removesuffix(".place").rstrip("/")) for path in traces} - {running}
    if others and (stopped := sorted(without_deleted(others))):
        raise Unavailable(
            f"several food clones are on this machine ({running} running, {', '.join(stopped)} stopped): choose with "
            f"--id. If {stopped[0]} was deleted, remove {STORE_LOCATION_FILE.format(stopped[0])} and "
            f"{run_dir}/{stopped[0]}"
        )


def without_deleted(clones: set[str]) -> set[str]:
    """Return those of `clones` that are still in Pacemaker's CIB, or all of them if the CIB is unreadable.

    A deleted clone leaves its files behind, as it does its data. Usually only root can read the CIB.
    """
    try:
        with open(PACEMAKER_CIB, encoding="utf-8", errors="replace") as file:
            return clones.intersection(re.findall(r'<primitive\b[^>]*\sid="([^"]*)"', file.read()))
    except OSError:
        return clones


def socket_for_keys(endpoints: Sequence[str], node_id: str | None) -> Callable[[], str]:
    """Return a function that finds the client.sock from which to request the encryption keys.

    That is the first Unix socket among `endpoints`, or else the local instance's.
    """
    own = next((endpoint for endpoint in endpoints if zmq_address(endpoint).startswith("ipc://")), None)
    return lambda: own or local_socket(node_id)


def local_run_dir(endpoints: Sequence[str], node_id: str | None) -> str:
    """Return the run directory of the instance that `endpoints` reach through a Unix socket or loopback, or else ""."""
    addresses = [*map(zmq_address, endpoints)]
    hosts = [address.removeprefix("tcp://").rpartition(":")[0].strip("[]") for address in addresses]
    if (
        any(address.startswith("ipc://") for address in addresses)
        or "localhost" in hosts
        or any(map(is_loopback, hosts))
    ):
        with suppress(Unavailable):
            return os.path.dirname(socket_for_keys(endpoints, node_id)().removeprefix("ipc://"))
    return ""


def split_endpoints(text: str) -> list[str]:
    """Split a comma-separated list of endpoints. Raise ValueError if one is malformed."""
    endpoints = [part.strip() for part in text.split(",") if part.strip()]
    for endpoint in endpoints:
        zmq_address(endpoint)
    return endpoints
