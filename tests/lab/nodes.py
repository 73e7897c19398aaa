"""One host of the lab (a node, or the client host): its directory, its namespaces, its init process.

Only the supervisor uses this. It is every host's parent: when it dies, the kernel kills them all
(setpriv --pdeathsig, then unshare --kill-child, then the end of the pid namespace).
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

from lab import initial_files, layout, network
from lab.errors import LabError
from lab.host_process import child_of
from lab.layout import Settings

BOOT_TIMEOUT_S = 20.0
EXIT_TIMEOUT_S = 15.0
POLL_S = 0.002
ISOLATION = ("--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--mount-proc", "--kill-child")
SPAWN = ("setpriv", "--pdeathsig", "KILL", "unshare", *ISOLATION, "--")


class Host:
    """A machine of the lab, on or off. Its disk keeps its files when it is off."""

    def __init__(self, lab: Path, name: str, settings: Settings) -> None:
        self.name = name
        self.disk = lab / "hosts" / name
        self.pid_file = self.disk / "pid"
        self.pid = 0
        self.boots = 0
        self._lab = lab
        self._is_node = name != layout.CLIENT
        self._process: subprocess.Popen[str] | None = None
        self._write_disk(settings)

    @property
    def on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def runs_corosync(self) -> bool:
        """Whether the host has a Corosync that is neither suspended nor dead."""
        if not self.on:
            return False
        for path in Path(f"/proc/{self.pid}/root/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # the process has exited
                name, state = (path / "stat").read_bytes().split()[1:3]
                if name == b"(corosync)" and state not in b"TZ":
                    return True
        return False

    @property
    def port(self) -> str:
        """The name of the bridge's end of this host's veth pair."""
        return network.port_of(self.name, self.boots)

    def boot(self) -> None:
        """Start the init process and wait for its mounts, or raise LabError. Call `start_services` next."""
        self.boots += 1
        self._process = subprocess.Popen(
            [*SPAWN, sys.executable, "-IS", str(layout.PACKAGE / "init.py"), str(self.disk / "init.json")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            cwd="/",
        )
        try:
            self._await_ready(self._process)
        except BaseException:
            self.kill()
            raise
        layout.write_pid(self.pid_file, self.pid)

    def start_services(self, members: int = 1) -> None:
        """Tell the init process that the network is ready. It starts Pacemaker once Corosync has `members` members."""
        assert self._process is not None and self._process.stdin and self._process.stdout
        self._process.stdin.write(f"go {members}\n")
        self._process.stdin.close()
        self._process.stdout.close()

    def kill(self) -> None:
        """Kill the init process, and wait until all of the host's processes have exited."""
        if self._process is None:
            return
        for pid in (self.pid, self._process.pid):
            if pid and self._process.poll() is None:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    continue
                self._await_exit(self._process)
        self._await_exit(self._process)
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe:
                pipe.close()
        self._process, self.pid = None, 0
        self.pid_file.unlink(missing_ok=True)

    def shut_down(self) -> None:
        """Ask the init process to shut down cleanly, without waiting for it."""
        if self.on:
            os.kill(self.pid, signal.SIGTERM)

    def _await_exit(self, process: subprocess.Popen[str]) -> None:
        try:
            process.wait(EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise LabError(
                f"{self.name} (pid {self.pid}) was killed {EXIT_TIMEOUT_S:.0f} s ago and still has processes: "
                "one hangs in the kernel, or one that entered with nsenter waits for its parent to reap it"
            ) from None

    def _await_ready(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        if not select.select([process.stdout], [], [], BOOT_TIMEOUT_S)[0]:
            raise LabError(f"{self.name} did not boot within {BOOT_TIMEOUT_S:.0f} s")
        line = process.stdout.readline()
        if line != "ready\n":
            text = (line + (process.stdout.read() if process.poll() is not None else "")).strip()
            raise LabError(f"{self.name} did not boot: {text or 'no reason given'}")
        self.pid = self._init_pid(process.pid)

    def _init_pid(self, unshare_pid: int) -> int:
        """Return the host machine's PID for the node's init process, the only child of unshare."""
        deadline = time.monotonic() + BOOT_TIMEOUT_S
        while time.monotonic() < deadline:
            child = child_of(unshare_pid)
            if child is not None:
                return child
            time.sleep(POLL_S)
        raise LabError(f"{self.name} has no init process")

    def _write_disk(self, settings: Settings) -> None:
        self.disk.mkdir(parents=True)
        initial_files.write_node_disk(self.disk, self.name, settings, self._lab / "install")
        overlays = []
        for top in filter(os.path.isdir, (f"/{top}" for top in layout.OVERLAYS)):
            upper, work = self.disk / top[1:], self.disk / "work" / top[1:]
            for part in (upper, work):
                part.mkdir(parents=True, exist_ok=True)
            lower = [str(self._lab / layer / top[1:]) for layer in ("install", "layer")]
            overlays.append(
                {
                    "target": top,
                    "lower": [*filter(os.path.isdir, lower), top],
                    "upper": str(upper),
                    "work": str(work),
                }
            )
        spec = {
            "overlays": overlays,
            "binds": [[str(self.disk / name), target] for name, target in layout.PERSISTENT.items()],
            "fence_socket": str(self._lab / "fence.sock") if self._is_node else "",
            "cluster": self._is_node,
            "membership_s": settings.membership_s,
        }
        layout.write(self.disk / "init.json", json.dumps(spec, indent=1))
