"""Tracks the machines' power, disks and names during an outage: the ground truth for food's diagnosis."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Collection

from cluster.impatience.oracle import Violated
from cluster.impatience.timeline import Timeline
from cluster.operations import DATA, RESOURCE
from lab import Lab
from lab.initial_files import FENCE_DEVICE

OLD_DATA_DIR = f"{DATA}.old"
NODE_NAME = r"\b(?:n|host)\d\b"  # before and after a rename
BOOTS_MAX = 3  # of one node, until it has joined


def new_name(node: str) -> str:
    return node.replace("n", "host")


def configure_fencing(lab: Lab) -> None:
    """Let the fence device know the nodes by both names, and decide a fence race, so that the doctor has no warning.

    The delay is the device's own, because the rounds create the resource anew, without a priority.
    """
    parameters = {
        "pcmk_host_list": " ".join([*lab.nodes, *map(new_name, lab.nodes)]),
        "pcmk_host_map": ";".join(f"{new_name(node)}:{node}" for node in lab.nodes),
        "pcmk_delay_base": f"n1:2s;{new_name('n1')}:2s",
    }
    lab.run(lab.nodes[0], ["pcs", "stonith", "update", FENCE_DEVICE, *map("=".join, parameters.items())])


class Machines:
    """The state of all machines. Nodes are identified by their lab names, which a rename does not change."""

    def __init__(self, lab: Lab, timeline: Timeline) -> None:
        self.lab, self.timeline = lab, timeline
        self.off: set[str] = set()
        self.replaced: set[str] = set()  # the nodes that do not have their original disk
        self.names = {node: node for node in lab.nodes}  # as the cluster knows them
        self._joining: Counter[str] = Counter()  # the boots of each node that has not joined a quorum since

    @property
    def running(self) -> list[str]:
        return [node for node in self.lab.nodes if node not in self.off]

    def node_called(self, name: str) -> str:
        return next(node for node, known in self.names.items() if known == name)

    def halt(self, nodes: Collection[str], *, orderly: bool) -> None:
        self.timeline.log(f"FAULT: {'shutdown' if orderly else 'power loss'} of {', '.join(nodes)}")
        self.off |= {*nodes}
        if orderly:
            for node in nodes:
                self.lab.shut_down(node)
        else:
            self.lab.kill(*nodes)

    def boot(self, nodes: Collection[str]) -> None:
        """Boot nodes, once a partition with quorum has finished fencing them."""
        self.lab.wait(lambda: not self._awaits_fencing(nodes), what=f"the fencing of {', '.join(nodes)}")
        self.timeline.log(f"boot {', '.join(nodes)}")
        self.lab.start(*nodes)
        self.off -= {*nodes}
        self._joining.update(nodes)

    def _awaits_fencing(self, nodes: Collection[str]) -> bool:
        if not self.running or not self.has_quorum():
            return False
        tree = self.lab.crm_mon(self.running[0])
        states = [tree.find(f"nodes/node[@name='{self.names[node]}']") for node in nodes] if tree is not None else []
        return tree is None or any(
            state is not None and "true" in (state.get("online"), state.get("unclean")) for state in states
        )

    def check_power(self) -> None:
        """Raise Violated if a node was fenced after it had joined.

        Pacemaker rightly fences a node that boots later than a quorum. It boots again, as after a real fence action.
        """
        for node in self.running:
            if not self.lab.on(node):
                if not 0 < self._joining[node] < BOOTS_MAX:
                    raise Violated("fenced", node)
                self.timeline.log(f"{node} was fenced while it booted")
                self.off.add(node)
                self.boot([node])

    def mark_joined(self) -> None:
        self._joining.clear()

    def has_quorum(self) -> bool:
        shown = self.lab.run(self.running[0], ["corosync-quorumtool", "-s"], check=False).stdout
        return ["Quorate:", "Yes"] in map(str.split, shown.splitlines())

    def replace_disk(self, node: str, *, reinstall: bool) -> None:
        self.timeline.log(f"FAULT: {node} {'is reinstalled' if reinstall else 'gets an empty disk'}")
        old = self.lab.path(node, OLD_DATA_DIR)
        shutil.rmtree(old, ignore_errors=True)  # from an earlier round
        self.lab.path(node, DATA).rename(old)
        for record in self.lab.path(node, "/etc/food").glob(f"{RESOURCE}.*") if reinstall else ():
            record.unlink()
        self.replaced.add(node)

    def return_disks(self) -> None:
        """Shut down the nodes with a new disk, and boot them with their old one."""
        nodes = sorted(self.replaced)
        self.halt([node for node in nodes if node not in self.off], orderly=True)
        for node in nodes:
            self.timeline.log(f"{node} gets its old disk back")
            shutil.rmtree(self.lab.path(node, DATA), ignore_errors=True)
            self.lab.path(node, OLD_DATA_DIR).rename(self.lab.path(node, DATA))
        self.replaced.clear()
        self.boot(nodes)

    def rename(self, nodes: Collection[str]) -> None:
        """Give these nodes their new names, and all others their original ones. Every node must be off."""
        self.names = {node: new_name(node) if node in nodes else node for node in self.lab.nodes}
        self.timeline.log(f"the nodes are now called {', '.join(self.names.values())}")
        self.lab.rename(self.names)
