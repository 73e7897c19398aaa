"""The paths, names and addresses of a lab.

A lab's directory:

    supervisor.sock   requests from `Lab` and deploy/lab
    fence.sock        requests from the fence agents inside the nodes (bind-mounted there)
    lab.json          the `Settings` it was started with
    supervisor.log    the supervisor's output after startup
    layer/{usr,etc}   files that every node sees: fence agent, the lab's agents, corosync.conf
    install/...       what deploy/install wrote, a read-only layer of every node
    hosts/NAME/       one node: its disk (upper layers, log, food, pacemaker, corosync), `pid`, `init.json`
"""

from __future__ import annotations

import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

from lab.errors import LabError

PACKAGE = Path(__file__).resolve().parent
REPOSITORY = PACKAGE.parents[1]

# A real disk first, so that an fsync in a node has a realistic cost. /dev/shm is for machines whose disk is itself
# an overlay (containers): an overlay cannot be the upper layer of another.
BASES = (Path("/var/lib/food-lab"), Path("/dev/shm/food-lab"))

CLIENT = "client"
MAX_NODES = 7
SUBNETS = "10.77.0", "10.78.0"  # one for each of Corosync's links; the client's host has only the first one
PREFIX_LENGTH = 24
CLIENT_ADDRESS = f"{SUBNETS[0]}.254"
PACEMAKER_LOG = "/var/log/pacemaker/pacemaker.log"
# Directories of a node's disk and where the node sees them.
PERSISTENT = {
    "log": "/var/log",
    "food": "/var/lib/food",
    "pacemaker": "/var/lib/pacemaker",
    "corosync": "/var/lib/corosync",
    "pcsd": "/var/lib/pcsd",
}
DISK = "food"  # the entry of PERSISTENT that `Settings.disk_mib` limits
# The machine's directories that every node sees, and may change for itself. With the lists of packages, so that what is
# installed in a node does not count as installed on the machine.
OVERLAYS = ("usr", "etc", "var/cache", "var/lib/apt", "var/lib/dpkg")
COROSYNC_CONF = "/etc/corosync/corosync.conf"
_NAME = re.compile(r"[a-z0-9][a-z0-9-]{0,23}")


@dataclass(frozen=True)
class Settings:
    """A lab's configuration, which is fixed from `up` to `down`."""

    name: str
    nodes: int = 3
    fencing: bool = True
    token_ms: int = 500
    install: bool = False
    reboot: bool = False
    reboot_delay_s: float = 1.0
    properties: dict[str, str] = field(default_factory=dict)
    spare: int = 0
    disk_mib: int = 0
    links: int = 1
    install_cache: str = ""

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise LabError(f"lab name {self.name!r}: use 1 to 24 of a-z, 0-9 and -, starting with a letter or digit")
        if not 2 <= self.nodes <= MAX_NODES:
            raise LabError(f"nodes={self.nodes}: a lab has 2 to {MAX_NODES} nodes")
        if not 0 <= self.spare <= self.nodes - 2:
            raise LabError(f"spare={self.spare}: at least two nodes must not be spare")
        if not 1 <= self.links <= len(SUBNETS):
            raise LabError(f"links={self.links}: a lab has 1 or {len(SUBNETS)} links")

    @property
    def membership_s(self) -> float:
        """A limit on the time in which nodes that boot together form one Corosync membership.

        It allows for knet's links (half a token timeout), a lost token, the consensus timeout, and a busy machine.
        """
        return 3 * self.token_ms / 1000 + 20

    @property
    def node_names(self) -> list[str]:
        return [f"n{number}" for number in range(1, self.nodes + 1)]

    @property
    def first_names(self) -> list[str]:
        """The initial cluster nodes. Spare nodes are off and not in Corosync's node list."""
        return self.node_names[: self.nodes - self.spare]

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Settings:
        return cls(**json.loads(text))


def number_of(node: str) -> int:
    """Return the node's number, which is its Corosync ID and the last byte of its address."""
    return int(node.removeprefix("n"))


def address_of(node: str, link: int = 0) -> str:
    return f"{SUBNETS[link]}.{number_of(node)}"


def find(name: str) -> Path | None:
    """Return the directory of the named lab, whether running or stale, or None."""
    for base in BASES:
        if (base / name).is_dir():
            return base / name
    return None


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def start_time(pid: int) -> str:
    """Return a process's start time from /proc, or "" if it has exited.

    Together with the PID, it identifies the process even if the PID is reused.
    """
    try:
        with open(f"/proc/{pid}/stat", encoding="utf-8", errors="replace") as stat:
            return stat.read().rpartition(")")[2].split()[19]
    except (OSError, IndexError):
        return ""


def write_pid(path: Path, pid: int) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(f"{pid} {start_time(pid)}\n")
    os.replace(temporary, path)


def read_pid(path: Path) -> int | None:
    """Return the PID that `write_pid` stored, or None if the file is missing or that process has exited."""
    try:
        pid, started = path.read_text().split()
    except (OSError, ValueError):
        return None
    return int(pid) if started == start_time(int(pid)) else None
