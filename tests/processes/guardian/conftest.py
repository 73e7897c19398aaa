"""A node whose guardian the test starts itself, without the agent."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from faults.disk import shim
from support.agent_node import AgentNode
from support.waiting import HANG_TIMEOUT_S, eventually

from food.conditions.catalog import Code
from food.guardian import locks


class GuardianNode(AgentNode):
    """An AgentNode whose guardian is a child of the test. `options` holds the guardian's parameters."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.options = {"id": "food", "run_dir": str(self.run_dir)}
        for name in ("data_dir", "user", "key_file", "daemon"):
            self.options[name] = self.environment[f"OCF_RESKEY_{name}"]
        self.secret = Path(self.options["key_file"])
        self.environment = {name: text for name, text in self.environment.items() if not name.startswith("OCF_")}
        del self.environment["FAKE_DAEMON"]  # without an agent, it needs no control socket
        self.guardians: list[subprocess.Popen[str]] = []

    def start(self, *more: str, **environment: str) -> subprocess.Popen[str]:
        """Start a guardian with these additional arguments."""
        options = [word for name, value in self.options.items() for word in (f"--{name.replace('_', '-')}", value)]
        argv, environment = [self.environment["FOOD_COMMAND"], *options, *more], self.environment | environment
        self.guardians.append(
            subprocess.Popen(argv, env=environment, stderr=subprocess.PIPE, text=True, start_new_session=True)
        )
        return self.guardians[-1]

    def hello(self) -> dict[str, Any]:
        return eventually("hello", lambda: self.heard("hello"))[0]

    def up(self, role: str = "backup", score: int = 100, *more: str) -> None:
        """Start the guardian, and let its daemon take a role and a score."""
        self.start(*more)
        self.hello()
        self.send_from_daemon(self.cli.make_n2_promotable(), {"role": role})
        self.take_score(score)
        eventually("the reply", lambda: self.heard("done") == [1])
        assert self.heard("error") == [None]

    def stop(self) -> int:
        self.guardians[-1].terminate()
        return self.guardians[-1].wait(HANG_TIMEOUT_S)

    def clear(self, *more: str) -> int:
        """Run `food --clear`, as a stop does after the guardian was killed."""
        return self.start("--clear", "--node", "n1", *more).wait(HANG_TIMEOUT_S)

    @property
    def recorded_reason(self) -> str:
        path = self.run_dir / "reason"
        return path.read_text() if path.exists() else ""

    def complaints(self) -> dict[Code, str]:
        """Return the guardian's latest warnings, which the daemon shows in food-state."""
        packets = [*zip(self.heard("complaint_codes"), self.heard("complaints"), strict=False)]
        codes, texts = packets[-1] if packets else ((), ())
        return dict(zip(map(Code.parse, codes), texts, strict=True))

    def prepare_hang(self, path: Path) -> Path:
        """Prepare for all I/O on `path` to hang while the returned file says so."""
        switch = self.directory / "switch"
        self.environment |= shim.environment(shim.build(self.directory), path, switch)
        return switch

    def is_stopped(self) -> bool:
        return self.pid(locks.GUARDIAN_LOCK) is None and self.pid(locks.DAEMON_LOCK) is None

    def close(self) -> None:
        super().close()
        while self.guardians:
            with self.guardians.pop():  # which reaps it, and closes its pipe
                pass


@pytest.fixture
def node(tmp_path: Path) -> Iterator[GuardianNode]:
    with closing(GuardianNode(tmp_path)) as found:
        yield found
