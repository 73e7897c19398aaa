"""Converts a cluster's clone to external=true. Each node then has a systemd that runs the installed unit."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from cluster.operations import RESOURCE, Cluster
from lab import Lab
from lab.host_process import HostProcess
from support import units
from support.waiting import eventually

UNIT = f"food@{RESOURCE}"
HOME = units.lives_in("/run/systemd-of-food", "/usr/local/lib/systemd/system")


class Units:
    """Controls one systemd unit on any of the lab's nodes. `environment` is added to that of systemd."""

    def __init__(self, lab: Lab, unit: str = UNIT, **environment: str) -> None:
        self.lab, self._unit, self._environment = lab, unit, HOME | environment
        self.running: dict[str, HostProcess] = {}

    def _cgroup(self, node: str) -> str:
        return f"food-{self.lab.settings.name}-{node}"

    def systemctl(self, node: str, *arguments: str, check: bool = True) -> str:
        return self.lab.run(node, ["systemctl", "--user", *arguments], env=HOME, check=check).stdout

    def start(self, node: str) -> None:
        if node not in self.running:
            self.running[node] = self.lab.popen(node, units.boot(self._cgroup(node)), env=self._environment)
            eventually("systemd", lambda: self.systemctl(node, *units.READY_PROBE, check=False))
        self.systemctl(node, "start", self._unit)

    def stop(self, node: str) -> None:
        self.systemctl(node, "stop", self._unit)

    def powered_off(self, node: str) -> None:
        self.running.pop(node).wait()
        units.clear(self._cgroup(node))

    def close(self) -> None:
        for node, manager in self.running.items():
            self.stop(node)
            manager.kill()
            manager.wait()
            units.clear(self._cgroup(node))


@contextlib.contextmanager
def started_outside(cluster: Cluster) -> Iterator[Units]:
    """Delete the clone, start the units on its data, and recreate it with external=true. Undo that on exit."""

    def guardians(node: str) -> list[int]:
        return cluster.lab.pids_of(node, "local/bin/food")

    found = Units(cluster.lab)
    cluster.settle()
    cluster.operator("pcs", "resource", "delete", RESOURCE)
    with contextlib.ExitStack() as undo:  # also after a failure: later tests need the clone
        undo.callback(cluster.create)
        undo.callback(cluster.wait, lambda: not any(map(guardians, cluster.lab.nodes)), "the units' processes to exit")
        undo.callback(found.close)
        for node in cluster.lab.nodes:
            found.start(node)
        cluster.operator("pcs", "resource", "create", RESOURCE, "ocf:food:food", "external=true", "promotable")
        undo.callback(cluster.operator, "pcs", "resource", "delete", RESOURCE)
        yield found
