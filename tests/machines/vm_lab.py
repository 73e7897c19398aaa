"""A lab whose nodes are emulated machines. Their network is a namespace: they reach only one another and the test."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from lab import Lab, layout, network
from lab.cluster import ENVIRONMENT, REQUEST_TIMEOUT_S
from machines import image
from machines.emulator import SLOWDOWN, Line, Machine
from support.waiting import eventually

TIMEOUT_FACTOR = 4  # multiplies the timeouts of the lab's waits
POLL_SLEEP_S = 1.0
MEMORY_MIB = {"n1": 1024, "n2": 1024, "n3": 640}
FILE_SYSTEMS = {"n1": "ext4", "n2": "xfs", "n3": "ext4"}


class VmLab(Lab):
    """The machines boot with food installed, from this checkout or from `commit`, and without a cluster.

    `lines` has the journals of all, in the order of their arrival. `directory` keeps them as NODE.log.
    The `absent` nodes get no machine.
    """

    def __init__(
        self, directory: Path, nodes: int, commit: str = "", absent: Sequence[str] = (), processors: int = 1
    ) -> None:
        super().__init__("machines", nodes, reboot=True, print_progress=lambda _: None)
        self.directory, self._commit, self._processors = directory, commit, processors
        self._present = [node for node in self.nodes if node not in absent]
        self.lines: list[Line] = []
        self.machines: dict[str, Machine] = {}

    def __enter__(self) -> VmLab:
        try:
            self.up()
        except BaseException:
            self.down()
            raise
        return self

    def up(self) -> None:
        # The namespace lasts as long as this process does.
        self._network = subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE)
        namespace = f"/proc/{self._network.pid}/ns/net"
        eventually("the network", lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))
        self._enter = ["nsenter", f"--net={namespace}", "setpriv", "--pdeathsig", "KILL"]
        network.create_bridge(self._network.pid)
        root_disk, shared_disk = image.root_disk(self._commit), self.directory / "shared-disk"
        image.run("truncate", "--size=8M", shared_disk)
        for node in self._present:
            image.run(*self._enter, "ip", "tuntap", "add", node, "mode", "tap")
            image.run(*self._enter, "ip", "link", "set", node, "master", network.BRIDGE, "up")
            machine = Machine(node, self.directory, self._enter, self.lines)
            machine.launch(root_disk, FILE_SYSTEMS[node], self._processors, MEMORY_MIB[node], shared_disk)
            self.machines[node] = machine
        self.wait_booted(*self._present)

    def down(self) -> None:
        while self.machines:
            self.machines.popitem()[1].destroy()
        self._network.communicate()

    # --- Commands ---

    def argv(self, host: str, argv: Sequence[str]) -> list[str]:
        return [*self._enter, *argv] if host == layout.CLIENT else self.machines[host].shell(argv)

    def popen(self, node: str, argv: Sequence[str], *, env: Mapping[str, str] | None = None, **keywords: Any) -> Any:
        given = ["env", *(f"{name}={value}" for name, value in env.items())] if env else []
        return subprocess.Popen(self.argv(node, [*given, *argv]), env=ENVIRONMENT, **keywords)

    def run(self, node: str, argv: Sequence[str], *, timeout_s: float = REQUEST_TIMEOUT_S, **keywords: Any) -> Any:
        return super().run(node, argv, timeout_s=SLOWDOWN * timeout_s, **keywords)

    def sh(self, node: str, script: str, **keywords: Any) -> str:
        return self.run(node, ["sh", "-ec", script], **{"timeout_s": 600, **keywords}).stdout

    # --- Power and network ---

    def on(self, node: str) -> bool:
        return self.machines[node].is_reachable

    def _powered(self) -> list[str]:
        return [node for node in self._present if self.on(node)]

    def kill(self, *nodes: str) -> None:
        self._qmp(nodes, "stop", "system_reset")

    def start(self, *nodes: str) -> None:
        self._qmp(nodes, "system_reset", "cont")

    def shut_down(self, *nodes: str) -> None:
        began = time.monotonic()
        for node in nodes:
            self.run(node, ["systemctl", "poweroff"], check=False)  # the ssh connection may close first
        for node in nodes:
            self.wait_for_journal("emulator: SHUTDOWN", began, node)

    def reset(self, *nodes: str) -> None:
        self._qmp(nodes, "stop", "system_reset", "cont")

    def _qmp(self, nodes: Sequence[str], *commands: str) -> None:
        for command in commands:
            for node in nodes:
                self.machines[node].qmp(command)

    def partition(self, *nodes: str, isolated: str = "on") -> None:
        """Cut the links between these nodes. They still reach the clients and the hypervisor."""
        for node in nodes:
            image.run(*self._enter, "bridge", "link", "set", "dev", node, "isolated", isolated)

    def heal(self, *nodes: str) -> None:
        self.partition(*nodes or self.nodes, isolated="off")

    def unplug(self, *nodes: str) -> None:
        """Cut these nodes off from all other hosts, including the clients."""
        for node in nodes:
            image.run(*self._enter, "ip", "link", "set", node, "nomaster")

    def plug_in(self, *nodes: str) -> None:
        for node in nodes:
            image.run(*self._enter, "ip", "link", "set", node, "master", network.BRIDGE)

    # --- Waiting ---

    def wait(self, predicate: Callable[[], object], timeout_s: float = 120.0, what: str = "the condition") -> None:
        """Wait for a condition, sleeping between polls: crm_mon takes the machine's only CPU for most of a second."""

        def poll() -> bool:
            began = time.monotonic()
            if predicate():
                return True
            time.sleep(POLL_SLEEP_S + 2 * (time.monotonic() - began))
            return False

        super().wait(poll, SLOWDOWN * TIMEOUT_FACTOR * timeout_s, what)

    def wait_booted(self, *nodes: str) -> None:
        self.wait(lambda: {*nodes} <= {*self._powered()}, what=f"the boot of {', '.join(nodes)}")

    def journal_matches(self, pattern: str, since: float, node: str = "") -> list[Line]:
        lines = (line for line in self.lines if line.at >= since and node in ("", line.node))
        return [line for line in lines if re.search(pattern, line.text)]

    def wait_for_journal(self, pattern: str, since: float, node: str = "") -> Line:
        self.wait(
            lambda: self.journal_matches(pattern, since, node), what=f"{pattern!r} in the journal of {node or 'a node'}"
        )
        return self.journal_matches(pattern, since, node)[0]
