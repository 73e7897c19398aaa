"""A node on which food is started outside Pacemaker, with a real agent, guardian and daemon, and fake CLI tools.

The unit runs under a real systemd (units.py). That needs root; without root, a loop in a shell restarts the guardian.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
from pathlib import Path

from support.paths import ROOT
from support.real_node import RealNode
from support.units import Manager
from support.waiting import eventually

from food.guardian import locks

UNIT = ROOT / "deploy" / "food@.service"
ADDRESS = "127.0.1.9"


class Loop:
    """Replaces systemd when not running as root: restarts the guardian whenever it exits."""

    def __init__(self, unit: str, environment: dict[str, str]) -> None:
        [line] = re.findall(r"^ExecStart=(.*)$", unit, re.MULTILINE)
        script = f"while :; do setsid {line.replace('%i', 'food')}; sleep 0.5; done"
        self.process = subprocess.Popen(["sh", "-c", script], env=environment, start_new_session=True)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        pass


class ExternalNode(RealNode):
    """`enable` starts the unit, `disable` stops it; the agent adopts what runs."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, ADDRESS)
        self.environment["OCF_RESKEY_external"] = "true"
        self.options = f"--run-dir {self.run_dir}"
        for name in ("data_dir", "user", "port", "key_file"):  # these belong to the unit, not to the resource
            self.options += f" --{name.replace('_', '-')} {self.environment.pop(f'OCF_RESKEY_{name}')}"
        self.unit: Manager | Loop | None = None

    def enable(self) -> None:
        """Start the unit, and wait until the daemon accepts requests."""
        text = UNIT.read_text().replace("/usr/local/bin/food", self.environment["FOOD_COMMAND"])
        assert text.count("/etc/default") == 1
        text = text.replace("/etc/default", str(self.directory))
        (self.directory / "food@food").write_text(f'FOOD_OPTIONS="{self.options}"\n')
        if os.geteuid() == 0:
            self.unit = Manager(text, self.environment)
            self.unit("start", "food@food")
        else:
            self.unit = Loop(text, {**self.environment, "FOOD_OPTIONS": self.options})
        self.wait_for_daemon()

    def wait_for_daemon(self, *before: int | None) -> None:
        """Wait for a daemon whose PID is not in `before`."""
        socket = self.run_dir / "control.sock"
        eventually("daemon", lambda: self.pid(locks.DAEMON_LOCK) not in (None, 0, *before) and socket.exists())

    def hold(self, held: bool) -> None:
        """Suspend or resume the service manager. While suspended, it does not restart the guardian."""
        assert self.unit is not None
        self.unit.process.send_signal(signal.SIGSTOP if held else signal.SIGCONT)

    def disable(self, number: int = signal.SIGTERM) -> None:
        """Stop the unit. With SIGKILL, simulate a power failure instead."""
        assert self.unit is not None
        if number == signal.SIGTERM and isinstance(self.unit, Manager):
            self.unit("stop", "food@food")
        self.unit.kill()
        if guardian := self.pid(locks.GUARDIAN_LOCK):
            with contextlib.suppress(ProcessLookupError):  # it may exit by itself at this moment
                if number == signal.SIGKILL:
                    os.kill(guardian, signal.SIGSTOP)  # or it would start another crash reporter
                    for reporter in self.crash_reporters():
                        os.kill(reporter, number)
                os.kill(guardian, number)
        eventually(
            "the processes have exited", lambda: not self.pid(locks.GUARDIAN_LOCK) and not self.pid(locks.DAEMON_LOCK)
        )
        self.unit.close()
        self.unit = None

    def close(self) -> None:
        if self.unit is not None:
            self.disable(signal.SIGKILL)
        super().close()

    def pids(self) -> tuple[int | None, int | None]:
        return self.pid(locks.GUARDIAN_LOCK), self.pid(locks.DAEMON_LOCK)

    def promoted(self) -> None:
        assert self("start") == 0, self.errors
        eventually("a score", lambda: self.cli.score is not None)
        assert self("promote") == 0, self.errors
        eventually("the primary's score", lambda: self.cli.score == "1000")
