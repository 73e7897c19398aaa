"""The third host of a pair: food's witness and corosync-qnetd, as processes on the lab's client host."""

from __future__ import annotations

import subprocess
import sys

from lab import layout, packages
from machines.emulator import SLOW_CLOCKS, SLOWDOWN
from machines.vm_lab import VmLab
from support.paths import ROOT

QNETD, WITNESS = "corosync-qnetd", "food-witness"
FOOD = ("env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "food")
# Without this, the nodes would learn from a TCP reset that the services are gone.
SILENCE = """table inet third_host {
    chain input { type filter hook input priority 0; tcp dport { 5403, 10001 } drop; }
    chain output { type filter hook output priority 0; tcp sport { 5403, 10001 } drop; }
}
"""


class ThirdHost:
    """Starts and stops the two services. Their output goes to SERVICE.log in the lab's directory."""

    def __init__(self, lab: VmLab) -> None:
        packages.ensure((QNETD, "nftables"))
        self._lab, self._records = lab, str(lab.directory / "witness")
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        files = f"lock_file={lab.directory}/qnetd.pid,local_socket_file={lab.directory}/qnetd.sock"
        self._commands = {
            # It drops a client whose heartbeats are late, so its clock must be as slow as the machines'.
            QNETD: [*(SLOW_CLOCKS if SLOWDOWN != 1 else ()), QNETD, "-f", "-d", "-s", "off", "-S", files],
            WITNESS: [*FOOD, "witness", "serve", self._records],
        }

    def __enter__(self) -> ThirdHost:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop(*self._processes)

    def start(self, *services: str) -> None:
        for service in services:
            with open(self._lab.directory / f"{service}.log", "a") as log:
                self._processes[service] = self._lab.popen_client(self._commands[service], stdout=log, stderr=log)

    def stop(self, *services: str) -> None:
        for service in services:
            process = self._processes.pop(service)
            process.terminate()
            process.wait()

    def power_off(self) -> None:
        self._lab.run_client(["nft", "-f", "-"], input=SILENCE)
        self.stop(QNETD, WITNESS)

    def power_on(self) -> None:
        self._lab.run_client(["nft", "delete", "table", "inet", "third_host"])
        self.start(QNETD, WITNESS)

    def add_cluster(self, name: str) -> str:
        """Wait until the witness serves, add a cluster to it, and return the text of its witness file."""
        lab, listing = self._lab, [*FOOD, "witness", "list", self._records]
        lab.wait(lambda: not lab.run_client(listing, check=False).returncode, what="the witness")
        return lab.run_client([*FOOD, "witness", "add", self._records, name, "--address", layout.CLIENT_ADDRESS]).stdout
