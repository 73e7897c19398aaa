"""Extends the systems of systems.py with backup, restore, and the restart of one member.

With `backup_file`, a system starts from that backup. "The follower" is always the same member, and never the leader.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from bench.systems import ROOT, SIZE, BenchError, EtcdGrpc, GatewayGrpc
from support.daemons import report
from support.gateways import Gateway

COMMAND_TIMEOUT_S = 300.0


class MaintainedFood(GatewayGrpc):
    def __init__(self, directory: Path, backup_file: Path | None = None):
        super().__init__(directory)
        self._backup_file = backup_file

    def _start(self) -> None:
        super()._start()
        if self._backup_file:
            self._foodctl("restore", str(self._backup_file))

    def pids(self, only_leader: bool = False) -> list[int]:
        nodes = [self._cluster["n1"]] if only_leader else self._cluster
        return [process.pid for node in nodes for process in (node.process, self._opened[node.name].process) if process]

    def backup(self, path: Path) -> None:
        self._foodctl("backup", str(path))

    def kill_follower(self) -> None:
        self._opened["n3"].close()
        self._cluster["n3"].kill()

    def start_follower(self) -> None:
        self._cluster["n3"].start()
        self._opened["n3"] = Gateway.beside(self._cluster["n3"])

    def follower_serves(self, revision: int) -> bool:
        return report(self._cluster["n3"]).get("revision", 0) >= revision and self._opened["n3"].ready()

    def _foodctl(self, *arguments: str) -> None:
        _run_command(sys.executable, "-m", "food.foodctl", "--endpoints", ",".join(self._cluster.endpoints), *arguments)


class MaintainedEtcd(EtcdGrpc):
    def __init__(self, directory: Path, backup_file: Path | None = None):
        super().__init__(directory)
        self._backup_file = backup_file
        self._members: dict[int, subprocess.Popen[bytes]] = {}

    def _start(self) -> None:
        if self._backup_file:
            for number in range(SIZE):
                _run_command("etcdutl", "snapshot", "restore", str(self._backup_file), *self._identity(number))
        super()._start()
        self._leader = self.addresses.index(self._target().rpartition(":")[0])
        self._follower = (self._leader + 1) % SIZE

    def _start_member(self, number: int) -> None:
        super()._start_member(number)
        self._members[number] = self._servers[-1]

    def leader(self) -> str:
        return f"{self.addresses[self._leader]}:{self.port}"

    def pids(self, only_leader: bool = False) -> list[int]:
        return [self._members[number].pid for number in ([self._leader] if only_leader else range(SIZE))]

    def backup(self, path: Path) -> None:
        _run_command("etcdctl", "--endpoints", self.leader(), "snapshot", "save", str(path))

    def kill_follower(self) -> None:
        self._members[self._follower].kill()
        self._members[self._follower].wait()

    def start_follower(self) -> None:
        self._start_member(self._follower)

    def follower_serves(self, revision: int) -> bool:
        return int(self._status(self.addresses[self._follower]).get("header", {}).get("revision", 0)) >= revision


Maintained = MaintainedFood | MaintainedEtcd


def _run_command(*argv: str) -> None:
    done = subprocess.run(argv, capture_output=True, text=True, check=False, cwd=ROOT, timeout=COMMAND_TIMEOUT_S)
    if done.returncode != 0:
        raise BenchError(f"{' '.join(argv)} exited with {done.returncode}: {done.stderr.strip()[-500:]}")
