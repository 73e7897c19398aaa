"""A test node with a real agent and guardian, a fake daemon and fake Pacemaker CLI tools.

The other test nodes extend it: real_node.py has the real daemon, and external_node.py starts that with systemd.
"""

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
from support.fake_cli import FakeCli, write_atomically, write_secret
from support.paths import AGENT, ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, HOUR_S, eventually

from food.guardian import locks

PYTHON = [sys.executable, "-Es"]  # the agent's first line names the system's Python; tests run it with their own
HOUR = {"OCF_RESKEY_CRM_meta_timeout": str(1000 * HOUR_S)}  # for an action that must not wait for its timeout
RECURRING = {"OCF_RESKEY_CRM_meta_interval": "10000"}  # for a monitor that is not a probe
PROMOTED_MONITOR = RECURRING | {"OCF_RESKEY_CRM_meta_role": "Promoted"}
PROMPT_ATTRIBUTES = {"controllers.attributes.QUIET_S": 0.05}  # there is no Pacemaker that a write could delay


def parameters(**values: object) -> dict[str, str]:
    """Return the environment in which Pacemaker passes these resource parameters."""
    return {f"OCF_RESKEY_{name}": str(value) for name, value in values.items()}


def launcher(package: str, constants: Mapping[str, float], prelude: str = "") -> str:
    """Return a script that overrides `constants`, each named "module.NAME", runs `prelude`, and then the package."""
    lines = [f"#!{sys.executable} -Es", "import sys", f"sys.path.insert(0, {str(ROOT)!r})"]
    for name, value in constants.items():
        lines += [f"import {name.rpartition('.')[0]}", name, f"{name} = {value}"]  # it must exist
    return "\n".join([*lines, prelude, f"from {package}.__main__ import main", "sys.exit(main())"])


class AgentNode:
    """`node(action, **environment)` runs the agent as Pacemaker does, and returns its exit status."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.cli = FakeCli(directory / "tools")
        self.run_dir = directory / "run" / "food"
        self.data_dir, self.log_dir = directory / "data", directory / "log"
        self.log_dir.mkdir()
        self.set_constants({})
        self.environment = {
            **self.cli.environment(),
            "FOOD_COMMAND": str(directory / "food"),
            "FOOD_RUN_DIR": str(directory / "run"),
            "FOOD_LOG_DIRECTORY": str(self.log_dir),
            "FAKE_DAEMON": "agent",
            "OCF_RESOURCE_INSTANCE": "food",
            "OCF_RESKEY_data_dir": str(self.data_dir),
            "OCF_RESKEY_user": pwd.getpwuid(os.geteuid()).pw_name,
            "OCF_RESKEY_key_file": str(write_secret(directory / "secret")),
            "OCF_RESKEY_daemon": str(SUPPORT / "fake_daemon.py"),
            "OCF_RESKEY_CRM_meta_timeout": str(HANG_TIMEOUT_MS),
            "OCF_RESKEY_CRM_meta_on_node": "n1",
            "OCF_RESKEY_CRM_meta_promoted_max": "1",
        }
        self.program = [*PYTHON, str(AGENT)]
        self.errors = ""

    def set_constants(self, constants: Mapping[str, float], prelude: str = "") -> None:
        """Override constants of food.guardian in the guardians that start after this call, and run `prelude` there."""
        named = {f"food.guardian.{name}": value for name, value in {**PROMPT_ATTRIBUTES, **constants}.items()}
        (self.directory / "food").write_text(launcher("food.guardian", named, prelude))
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

    @property
    def log(self) -> str:
        path = self.log_dir / "food.log"
        return path.read_text(errors="replace") if path.exists() else ""

    def replies(self, **by_action: dict[str, Any] | str | None) -> None:
        write_atomically(self.run_dir / "replies", json.dumps(by_action))

    def send_from_daemon(self, *packets: dict[str, Any]) -> None:
        with (self.run_dir / "say").open("a") as file:
            file.write("".join(json.dumps(packet) + "\n" for packet in packets))

    def heard(self, field: str) -> list[Any]:
        """Return this field of each of the guardian's packets to the fake daemon that has it."""
        return [packet[field] for packet in map(json.loads, self._lines("heard")) if field in packet]

    def _lines(self, name: str) -> list[str]:
        """Return the complete lines of a file to which the fake daemon appends."""
        path = self.run_dir / name
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def take_score(self, score: int) -> None:
        """Make the fake daemon request a promotion score, and wait until Pacemaker has it."""
        self.send_from_daemon({"order": 1, "score": score, "why": "test"})
        eventually(f"the score {score}", lambda: self.cli.score == str(score))

    def set_attribute(self, name: str, value: str) -> None:
        """Make the fake daemon request a node attribute, and wait until Pacemaker has it."""
        self.send_from_daemon({"order": 2, "attributes": {name: value}})
        eventually(name, lambda: self.cli.attribute(name) == value)

    def take_role(self, role: str) -> None:
        """Make the fake daemon report a role, and wait until the guardian has replied to a request sent after it."""
        self.send_from_daemon({"role": role}, {"order": 99, "attributes": {}})
        eventually("the guardian's reply", lambda: 99 in self.heard("done"))

    def agent_requests(self, action: str) -> list[bytes]:
        frames = [bytes.fromhex(line) for line in self._lines("asked")]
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

    def scrubbers(self) -> set[int]:
        """Return the PIDs of the running daemon's scrubber processes."""
        daemon = self.pid(locks.DAEMON_LOCK)
        children = _read_proc(daemon, f"task/{daemon}/children").split() if daemon else ()
        return {int(pid) for pid in children if b"food.scrubber" in _read_proc(int(pid), "cmdline")}

    def processes(self) -> list[int]:
        """Return the PIDs of all of this node's processes, whether or not they hold a lock."""
        mark = f"FOOD_RUN_DIR={self.environment['FOOD_RUN_DIR']}".encode()
        pids = [int(name) for name in os.listdir("/proc") if name.isdigit()]
        return [pid for pid in pids if pid != os.getpid() and mark in _read_proc(pid, "environ").split(b"\0")]

    def running(self, word: object) -> list[int]:
        """Return the PIDs of this node's processes whose command line contains `word`."""
        return [pid for pid in self.processes() if str(word).encode() in _read_proc(pid, "cmdline")]

    def close(self) -> None:
        """Kill all of this node's processes, as a power failure does."""

        def all_are_dead() -> bool:
            pids = self.processes()
            for number in (signal.SIGSTOP, signal.SIGKILL):  # stopped first, so that none reacts to another's death
                for pid in pids:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, number)
            return not (pids or self.pid(locks.GUARDIAN_LOCK) or self.pid(locks.DAEMON_LOCK))

        eventually("the node's processes have exited", all_are_dead)


def _read_proc(pid: int, name: str) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/{name}", "rb") as file:  # it may have exited
        return file.read()
    return b""
