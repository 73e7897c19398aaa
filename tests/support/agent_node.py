"""A test node with a real agent and guardian, a fake daemon and fake Pacemaker CLI tools."""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgpack
from support.fake_cli import FakeCli, write_secret
from support.paths import AGENT, ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, HOUR_S, eventually

from food.guardian import locks

PYTHON = [sys.executable, "-Es"]  # the agent's first line names the system's Python; tests run it with their own
HOUR = {"OCF_RESKEY_CRM_meta_timeout": str(1000 * HOUR_S)}  # for an action that must not wait for its timeout


def override_constants(constants: Mapping[str, float]) -> str:
    """Return a line of Python that overrides guardian constants, each named as "module.NAME"."""
    statements = ["import food"]
    for name, value in constants.items():
        module = f"food.guardian.{name.rpartition('.')[0]}"
        statements += [f"import {module}", f"food.guardian.{name}", f"food.guardian.{name} = {value}"]  # it must exist
    return "; ".join(statements)


class AgentNode:
    """`node(action, **environment)` runs the agent as Pacemaker does, and returns its exit status."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cli = FakeCli(directory / "tools")
        self.run_dir = directory / "run" / "food"
        self.set_constants({})
        self.environment = {
            **self.cli.environment(),
            "FOOD_COMMAND": str(directory / "food"),
            "FOOD_RUN_DIR": str(directory / "run"),
            "FAKE_DAEMON": "agent",
            "OCF_RESOURCE_INSTANCE": "food",
            "OCF_RESKEY_data_dir": str(directory / "data"),
            "OCF_RESKEY_user": pwd.getpwuid(os.geteuid()).pw_name,
            "OCF_RESKEY_key_file": str(write_secret(directory / "secret")),
            "OCF_RESKEY_daemon": str(SUPPORT / "fake_daemon.py"),
            "OCF_RESKEY_CRM_meta_timeout": str(HANG_TIMEOUT_MS),
            "OCF_RESKEY_CRM_meta_on_node": "n1",
            "OCF_RESKEY_CRM_meta_promoted_max": "1",
        }
        self.program = [*PYTHON, str(AGENT)]
        self.errors = ""

    def set_constants(self, constants: Mapping[str, float]) -> None:
        """Override constants in the guardians that start after this call."""
        lines = [
            f"#!{sys.executable} -Es",
            "import sys",
            f"sys.path.insert(0, {str(ROOT)!r})",
            override_constants(constants),
        ]
        lines += ["from food.guardian.__main__ import main", "sys.exit(main())"]
        (self.directory / "food").write_text("\n".join(lines))
        (self.directory / "food").chmod(0o755)

    def count_waits(self) -> None:
        """Run the agent on a virtual clock that only its own waits advance, so that the machine appears idle."""
        self.program = [*PYTHON, str(SUPPORT / "counted_agent.py"), str(self.directory / "waited")]

    @property
    def waited_s(self) -> float:
        """The time that the last action spent waiting. Requires `count_waits`."""
        return float((self.directory / "waited").read_text())

    def __call__(self, *action: str, **environment: str) -> int:
        argv = [*self.program, *action]
        done = subprocess.run(
            argv,
            env={**self.environment, **environment},
            capture_output=True,
            text=True,
            check=False,
            timeout=2 * HANG_TIMEOUT_S,
        )
        self.output, self.errors = done.stdout, done.stderr
        assert len(self.shown_reason.encode()) <= 128, f"Pacemaker would cut off the end of {self.shown_reason!r}"
        return done.returncode

    @property
    def reason(self) -> str:
        """The last action's whole exit reason. If the agent has shortened it, that is the line before."""
        found = re.findall(r"^food: (.*)\nocf-exit-reason:", self.errors, re.MULTILINE)
        return str(found[-1]) if found else self.shown_reason

    @property
    def shown_reason(self) -> str:
        found = re.findall(r"^ocf-exit-reason:(.*)$", self.errors, re.MULTILINE)
        return str(found[-1]) if found else ""

    def replies(self, **by_action: dict[str, Any] | str | None) -> None:
        (self.run_dir / "replies").write_text(json.dumps(by_action))

    def send_from_daemon(self, *packets: dict[str, Any]) -> None:
        with (self.run_dir / "say").open("a") as file:
            file.write("".join(json.dumps(packet) + "\n" for packet in packets))

    def take_role(self, role: str) -> None:
        """Make the fake daemon report a role, and wait until the guardian has replied to a request sent after it."""
        self.send_from_daemon({"role": role}, {"order": 1, "attributes": {}})
        eventually("the guardian's reply", lambda: '"done":1,' in (self.run_dir / "heard").read_text())

    def agent_requests(self, action: str) -> list[bytes]:
        frames = [bytes.fromhex(line) for line in (self.run_dir / "asked").read_text().splitlines()]
        return [frame for frame in frames if msgpack.unpackb(frame)["action"] == action]

    def pid(self, lock: str) -> int | None:
        return locks.holder(str(self.run_dir / lock))

    def kill(self, lock: str, number: int = signal.SIGKILL) -> None:
        """Signal the holder of a lock file.

        SIGKILL to a guardian hits its process group: the daemon, and the crash reporter, which would take over.
        """
        pid = self.pid(lock)
        assert pid
        self._send_signal(pid, lock, number)

    def _send_signal(self, pid: int, lock: str, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):  # a crash reporter may be exiting by itself
            if number == signal.SIGKILL and os.getpgid(pid) == pid:
                os.killpg(pid, number)
            else:
                os.kill(pid, number)
        if number == signal.SIGKILL:
            eventually("the process has exited", lambda: self.pid(lock) is None)

    def crash_reporters(self) -> set[int]:
        """Return the PIDs of the guardian's crash reporters."""
        guardian = self.pid(locks.GUARDIAN_LOCK)
        found: set[int] = set()
        with contextlib.suppress(OSError):
            for pid in Path(f"/proc/{guardian}/task/{guardian}/children").read_text().split():
                with contextlib.suppress(OSError):  # a CLI tool may have exited meanwhile
                    if Path(f"/proc/{pid}/comm").read_text() == "food-successor\n":
                        found.add(int(pid))
        return found

    def close(self) -> None:
        for lock in (locks.GUARDIAN_LOCK, locks.DAEMON_LOCK):
            if pid := self.pid(lock):
                self._send_signal(pid, lock, signal.SIGKILL)
