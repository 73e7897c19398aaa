"""A node with a real agent, guardian and daemon; only the cluster's CLI tools are fake.

Corosync's list names this node only, so it forms a cluster and serves writes alone.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from support.agent_node import AgentNode, launcher
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.client.status import Status
from food.conditions.catalog import Code

ADDRESS = "127.0.3.1"
PORT = 18_600


class RealNode(AgentNode):
    """An AgentNode with the real daemon."""

    def __init__(self, directory: Path, address: str = ADDRESS) -> None:
        super().__init__(directory)
        self.cli.list_nodes({"n1": address})
        for name in ("FAKE_DAEMON", "OCF_RESKEY_daemon"):
            del self.environment[name]
        self.environment["OCF_RESKEY_port"] = str(PORT)

    def set_daemon_constants(self, constants: Mapping[str, float], prelude: str = "") -> None:
        """Override constants, named with their modules, in the daemons that start after this call."""
        (self.directory / "daemon.py").write_text(launcher("food.daemon", constants, prelude))
        self.environment["OCF_RESKEY_daemon"] = str(self.directory / "daemon.py")

    def client(self, timeout_s: float = HANG_TIMEOUT_S) -> Client:
        return Client([str(self.run_dir / "client.sock")], timeout_s=timeout_s)

    def up(self, **environment: str) -> None:
        """Start and promote the node."""
        assert self("start", **environment) == 0, self.errors
        assert self("promote", **environment) == 0, self.errors

    def _answered_status(self) -> Status:
        """Ask until the daemon answers, because one query waits only a second."""
        with self.client() as client:
            return eventually("a status", lambda: any((status := client.status()).answers.values()) and status)

    def report(self) -> dict[str, Any]:
        """Return the daemon's status, as a client receives it."""
        (status,) = self._answered_status().answers.values()
        assert status
        return status

    def conditions(self, code: Code) -> list[str]:
        """Return the texts of the node's current warnings with this code."""
        return [one.text for one in self._answered_status().conditions.get("n1", ()) if one.code is code]

    def gateway(self) -> int:
        """Return the PID of the etcd gateway."""
        (pid,) = self.running("food.gateway")
        return pid
