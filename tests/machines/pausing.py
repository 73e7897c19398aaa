"""A machine that the hypervisor pauses, and whose fence agent reports that as off."""

from __future__ import annotations

import subprocess
import time

from machines.scenarios import FENCED, Machines

VALUE = "written alone"


def pause_until_peer_dies(cluster: Machines, paused: str, other: str) -> float:
    """Pause a node, let its peer write alone and die, then resume the node and wait until it fences the peer.

    Return the time at which it was resumed.
    """
    lab, began = cluster.lab, time.monotonic()
    cluster.operator("foodctl", "put", "pause", "before")
    lab.machines[paused].qmp("stop")
    lab.wait_for_journal(FENCED, began, other)
    cluster.operator("foodctl", "--timeout", "120", "put", "pause", VALUE, node=other)
    lab.kill(other)
    resumed = time.monotonic()
    lab.machines[paused].qmp("cont")
    lab.wait_for_journal(FENCED, resumed, paused)
    return resumed


def read(cluster: Machines, node: str, timeout_s: int = 20) -> subprocess.CompletedProcess[str]:
    return cluster.lab.run(node, ["foodctl", "--timeout", str(timeout_s), "get", "pause"], check=False, timeout_s=600)
