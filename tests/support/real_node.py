"""A node with a real agent, guardian and daemon; only the cluster's CLI tools are fake.

Corosync's list names this node only, so it forms a cluster and serves writes alone.
"""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

from support.agent_node import AgentNode
from support.waiting import HANG_TIMEOUT_S

from food.client.client import Client

ADDRESS = "127.0.3.1"
PORT = 18_600
NODES = "nodelist.local_node_pos (u32) = 0\nnodelist.node.0.name (str) = n1\nnodelist.node.0.ring0_addr (str) = {}\n"


class RealNode(AgentNode):
    """An AgentNode with the real daemon."""

    def __init__(self, directory: Path, address: str = ADDRESS) -> None:
        super().__init__(directory)
        self.data_dir = directory / "data"
        self.log_dir = directory / "log"
        self.log_dir.mkdir()
        (self.cli.directory / "nodelist").write_text(NODES.format(address))
        for name in ("FAKE_DAEMON", "OCF_RESKEY_daemon"):
            del self.environment[name]
        self.environment |= {"OCF_RESKEY_port": str(PORT), "FOOD_LOG_DIRECTORY": str(self.log_dir)}

    def client(self, timeout_s: float = HANG_TIMEOUT_S) -> Client:
        return Client([str(self.run_dir / "client.sock")], timeout_s=timeout_s)

    def up(self, **environment: str) -> None:
        """Start and promote the node."""
        assert self("start", **environment) == 0, self.errors
        assert self("promote", **environment) == 0, self.errors

    def report(self) -> dict[str, Any]:
        """Return the daemon's status, as a client receives it."""
        with self.client() as client:
            (status,) = client.status().answers.values()
        assert status
        return status

    @property
    def log(self) -> str:
        path = self.log_dir / "food.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def close(self) -> None:
        for pid in self.processes():  # also those that hold no lock
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        super().close()

    def processes(self) -> list[int]:
        """Return the PIDs of all of this node's processes, whether or not they hold a lock."""
        mark = f"FOOD_RUN_DIR={self.environment['FOOD_RUN_DIR']}".encode()
        found = []
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and int(entry.name) != os.getpid():
                with contextlib.suppress(OSError):  # it has exited meanwhile
                    if mark in (entry / "environ").read_bytes().split(b"\0"):
                        found.append(int(entry.name))
        return found

    def gateway(self) -> int:
        """Return the PID of the etcd gateway."""
        (pid,) = (pid for pid in self.processes() if b"food.gateway" in Path(f"/proc/{pid}/cmdline").read_bytes())
        return pid
