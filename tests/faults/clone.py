"""Nodes with real agents, guardians and daemons, for failpoints.py. This process acts as Pacemaker.

For each failpoint it arms one node, does something that reaches the point, recovers what died as Pacemaker would, and
then checks everything: writes, reads, states, processes and scores.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import TracebackType
from typing import Self

from faults.failpoints import Point
from faults.provocations import LAUNCHER, PROVOCATIONS, WRITING
from support import cluster_status
from support.agent_node import RECURRING, AgentNode
from support.fake_cli import FakeCli, write_secret
from support.history import Final, Report, check
from support.load_process import LoadProcess
from support.paths import AGENT, ROOT
from support.real_node import RealNode
from support.setups import TAKEOVER_MS, Setup
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually
from support.witness import WitnessHost

from food.client.client import Client
from food.client.key_file import format_key_file
from food.guardian import locks
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import derive

PORT = 18_700
NODES = ("n1", "n2", "n3")
KILLING = ("die", "both", "parent")
# Provocations that must meet writes in flight, by the start of their names. During the others, the load is paced.
AT_FULL_SPEED = ("write", "demote", "kill the primary's daemon", "kill the guardian")
# After these, the other nodes of a cluster with the takeover must serve before Pacemaker does anything.
TAKEN_OVER = ("write", "kill", "lose half a reply")
EXIT_WAIT_S = 0.3  # time for a daemon to exit after a failed call. A slower one answers no monitor meanwhile
LOAD_OPTIONS = ("--writers", 3, "--readers", 1, "--rate", 10, "--timeout", HANG_TIMEOUT_S)
LOG_TAIL_CHARS = 3_000  # characters of each node's log, in the message of a failure


def enable_failpoints(node: AgentNode) -> None:
    """Enable failpoints in the node's guardian and daemon, and in its agent while one of the agent's is armed."""
    for process, path in (
        ("guardian", Path(node.environment["FOOD_COMMAND"])),
        ("daemon", node.directory / "daemon.py"),
    ):
        lines = [f"#!{sys.executable} -Es", "import sys", f"sys.path.insert(0, {str(ROOT / 'tests')!r})"]
        path.write_text(
            "\n".join([*lines, "from faults.failpoints import main", f"sys.exit(main({process!r}, sys.argv[1:]))"])
        )
    node.environment["FOOD_FAILPOINTS"] = str(node.directory)
    # The agent with failpoints is compiled at each start, which costs more than most actions.
    choose = (
        f'if grep -qs ^agent "$FOOD_FAILPOINTS/armed"; then set -- {LAUNCHER} agent "$@"; else set -- {AGENT} "$@"; fi'
    )
    node.program = ["sh", "-c", f'{choose}; exec "$0" -Es "$@"', sys.executable]


class Node(RealNode):
    """A node whose agent, guardian and daemon have failpoints. All nodes share the fake Pacemaker CLI tools."""

    def __init__(self, directory: Path, name: str, address: str, cli: FakeCli):
        directory.mkdir()
        super().__init__(directory, address)
        self.name, self.address, self.cli = name, address, cli
        self.endpoint = f"{address}:{PORT + 2}"
        enable_failpoints(self)
        self.environment |= {
            **cli.environment(),
            "OCF_RESKEY_daemon": str(directory / "daemon.py"),
            "OCF_RESKEY_port": str(PORT),
            "OCF_RESKEY_watchdog_ms": "5000",  # a busy machine must not fail the test
            "OCF_RESKEY_CRM_meta_on_node": name,
            "OCF_RESKEY_CRM_meta_timeout": "20000",  # some points make an action wait for all of it
        }

    def __call__(self, *action: str, **environment: str) -> int:
        if action == ("start",):  # the last stop must not seem to have ended the new daemon
            cluster_status.record_operation(self.cli, self.name, "start")
        status = super().__call__(*action, **environment)
        if action == ("stop",) and status == 0:
            cluster_status.record_operation(self.cli, self.name, "stop")
        return status

    @property
    def is_running(self) -> bool:
        return bool(self.pid(locks.GUARDIAN_LOCK) and self.pid(locks.DAEMON_LOCK))

    @property
    def score(self) -> int | None:
        """The promotion score in Pacemaker's configuration."""
        text = self.cli.read("score" if self.name == "n1" else f"score.{self.name}")
        return None if text is None else int(text)

    @property
    def hit(self) -> bool:
        return (self.directory / "hit").exists()

    def own_processes(self) -> set[int]:
        """Return the PIDs of the agent, guardian, crash reporter, daemon and scrubber, excluding CLI tools."""
        return {*self.running(self.directory), *self.running(LAUNCHER), *self.running(AGENT)}


class Clone:
    """A clone for failpoint tests: `with Clone(setup) as clone: clone.run(point)`."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self._witness = WitnessHost(PORT + 10) if setup.has_witness else None
        self._temporary = tempfile.TemporaryDirectory(prefix="food-", dir="/tmp")
        self.directory = Path(self._temporary.name)
        self.key_file = self.directory / "client-key"
        self.key_file.touch(0o600)
        cli = FakeCli(self.directory / "tools")
        self.nodes = {
            name: Node(self.directory / name, name, f"127.0.4.{number}", cli)
            for number, name in enumerate(NODES[: setup.nodes], 1)
        }
        cli.list_nodes({node.name: node.address for node in self})
        cluster_status.install(cli, self.nodes)
        self.primary: Node | None = None
        self.loads: list[LoadProcess] = []
        self.commands: list[subprocess.Popen[bytes]] = []
        self.tally = Counter[str]()  # for the summary of a run
        self.broken = False
        self._rotation = 0
        self.change_secret()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            parameters = {"OCF_RESKEY_takeover_ms": str(TAKEOVER_MS)} if self.setup.has_takeover else {}
            if self._witness:
                self._witness.start()
                (file,) = self._witness.add("failpoints")
                parameters["OCF_RESKEY_witness"] = str(write_secret(self.directory / "witness", file.format().encode()))
            for node in self:
                node.environment |= parameters
                self.start(node)
            self.promote_best()
            on_failure.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        for load in self.loads:
            load.__exit__()
        for command in self.commands:
            command.kill()
            command.wait()
        for node in self:
            node.close()
        if self._witness:
            self._witness.__exit__()
        self._temporary.cleanup()

    def __iter__(self) -> Iterator[Node]:
        return iter(self.nodes.values())

    def change_secret(self) -> None:
        """Write a new cluster secret to all nodes, and the matching client key."""
        secret = os.urandom(64)
        for node in self:
            write_secret(Path(node.environment["OCF_RESKEY_key_file"]), secret)
            node.cli.force_secret(derive(secret, "food", "").name)
        self.key_file.write_text(format_key_file(client_keys(derive(secret, "food", "")), "of the test"))

    def client(self, node: Node | None = None) -> Client:
        endpoints = [str(node.run_dir / "client.sock")] if node else [node.endpoint for node in self]
        return Client(endpoints, timeout_s=HANG_TIMEOUT_S, key_file=str(self.key_file))

    # --- What Pacemaker does ---

    def start(self, node: Node) -> None:
        """Start a node. The first attempt must succeed, whatever an earlier crash left behind."""
        status = node("start", OCF_RESKEY_CRM_meta_timeout=str(HANG_TIMEOUT_MS))
        assert status == 0, f"{node.name} does not start: {node.errors}"
        self.tally["starts"] += 1

    def stop(self, node: Node) -> None:
        assert node("stop") == 0, f"{node.name} does not stop: {node.errors}"
        # Only a guardian whose start was killed before it held its lock may end a moment later, by itself.
        eventually(f"no processes left on {node.name} after its stop", lambda: not node.own_processes())
        assert node.score is None, f"{node.name} has a score after its stop"

    def promote_best(self, without: Node | None = None) -> Node:
        """Promote the node with the best score, as Pacemaker does."""

        def promoted() -> Node | None:
            eligible = [node for node in self if node is not without and node.is_running and (node.score or -1) >= 0]
            best = max(eligible, key=lambda node: node.score or 0, default=None)
            if best is None or best("promote") == 0:
                return best
            # For example it did not know yet that it is no member any more. Pacemaker restarts it.
            best("demote")
            self.stop(best)
            self.start(best)
            return None

        best: Node = eventually("a promotion", promoted)
        self.primary = best
        self.tally["promotions"] += 1
        return best

    def recover(self, victim: Node, needed: bool) -> None:
        """Recover a node as Pacemaker does after a failure: demote, promote another node, stop, start.

        If the node is `needed` for a majority, the promotion comes after the restart.
        """
        leaderless = self.primary in (victim, None)
        if leaderless:
            victim("demote")
            self.primary = None
            if not needed:
                self.promote_best(without=victim)
        self.stop(victim)
        self.start(victim)
        if leaderless and needed:
            self.promote_best()

    def _recover_all(self) -> None:
        """Restart all nodes, the old primary last: the others must already have every write that it acknowledged."""
        late = self.primary if self.setup.nodes > 2 else None  # one of two waits for its peer after a start
        self.primary = None
        for node in self:
            eventually(f"{node.name} has exited", lambda n=node: not n.is_running)
            self.stop(node)
        for node in self:
            if node is not late:
                self.start(node)
        self.promote_best()
        if late:
            self.start(late)

    # --- One point ---

    @property
    def backups(self) -> list[Node]:
        """The backup nodes, in alternating order on each access."""
        self._rotation += 1
        found = [node for node in self if node is not self.primary]
        return found if self._rotation % 2 else found[::-1]

    def run(self, point: Point, later: int = 0) -> None:
        """Trigger the failpoint, delayed by `later` extra passes; then recover what died, and check everything."""
        self.broken = True  # until the end is reached
        try:
            self._run(point, later)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self._describe()}") from error
        self.broken = False

    def _describe(self) -> str:
        lines = [f"primary: {self.primary and self.primary.name}"]
        for node in self:
            lines += [
                f"{node.name}: running: {node.is_running}, score {node.score}; {node.errors}",
                node.log[-LOG_TAIL_CHARS:],
            ]
        return "\n".join(lines)

    def _run(self, point: Point, later: int) -> None:
        provoke = PROVOCATIONS[point.provoke]
        load = self._start_load(*["--shared"] * (provoke in WRITING))
        self._wait_ready()
        before = {node.name: len(node.log) for node in self}
        is_fast = point.provoke.startswith(AT_FULL_SPEED) and point.mode != "late"  # a late agent waits for seconds
        with load.at_full_speed(1) if is_fast else contextlib.nullcontext():
            victim, afterwards = provoke(self, point, point.at + later)
            eventually(f"{point.name} is passed", lambda: victim.hit)
        self._check_error_text(victim, point, before[victim.name])
        for node in self:
            assert node is victim or point.mode == "all" or node.is_running, f"{node.name} died, too"
        if point.mode == "all":
            self._recover_all()
        elif "retrying the start" in victim.log[before[victim.name] :] and victim.is_running:
            pass  # the agent's second try has succeeded
        elif self._needs_recovery(victim, point):
            if self.setup.has_takeover and point.provoke.startswith(TAKEN_OVER):
                since = time.monotonic()
                eventually("a write without Pacemaker's help", lambda: load.acknowledged(since))
                self.tally["takeovers"] += victim is self.primary
            self.recover(victim, needed=point.provoke == "change members" or self.setup.nodes == 2)
        if afterwards:
            afterwards()
        self._check_load(load)
        self.tally["failpoints"] += 1

    def _wait_ready(self) -> None:
        """Wait until the primary says that the others could go on without it."""

        def is_ready() -> bool:
            primary = client.status().best_informed
            return bool(primary and primary.failover_ready and (primary.takeover_ready or not self.setup.has_takeover))

        with self.client() as client:
            eventually("readiness for a failover", is_ready)

    def _start_load(self, *options: str) -> LoadProcess:
        path, endpoints = self.directory / f"load{len(self.loads)}.jsonl", ",".join(node.endpoint for node in self)
        load = LoadProcess(path, endpoints, "--key-file", self.key_file, *LOAD_OPTIONS, *options)
        self.loads.append(load)
        load.wait_for_progress(1)
        return load

    def _check_error_text(self, victim: Node, point: Point, log_from: int) -> None:
        """Wait until the log or the interrupted action reports the failure."""
        error_text = victim.errors
        eventually(
            f"{victim.name} reports {point.expected_text!r}",
            lambda: re.search(point.expected_text, error_text + victim.log[log_from:]),
        )

    def _needs_recovery(self, victim: Node, point: Point) -> bool:
        """Return whether Pacemaker would see a failure: a killed action or a failing monitor."""
        if point.process in ("agent", "foodctl"):
            return point.process == "agent"
        if point.mode in KILLING:
            eventually(f"{victim.name} has lost a process", lambda: not victim.is_running)
            return True
        return self._failed(victim, point)

    def _failed(self, victim: Node, point: Point) -> bool:
        """Return whether the node is unhealthy after an injected error; if so, assert that it gave a reason."""
        error_text = point.expected_text or victim.reason
        time.sleep(EXIT_WAIT_S)
        status = victim("monitor", **RECURRING)
        if victim.is_running and status == (8 if victim is self.primary else 0):
            return False
        assert error_text or victim.reason, f"{victim.name}: monitor returned {status} without a reason"
        return True

    def _check_load(self, load: LoadProcess) -> None:
        load.wait_for_progress(1)
        report = load.end()
        assert report.clean, report.problems
        assert report.acknowledged, "nothing was written"
        self.tally["writes acknowledged"] += report.acknowledged
        self.tally["reads"] += report.reads
        self.wait_converged()

    def wait_converged(self) -> None:
        """Wait until all nodes have the same state, the right scores, and no orphan processes."""
        with self.client() as client:
            eventually("equal states", lambda: len(_states(client)) == 1)
        eventually("scores", lambda: all((node.score == 1000) == (node is self.primary) for node in self))
        eventually("every node has a score", lambda: all(node.score is not None for node in self))
        for node in self:
            pids = {node.pid(locks.GUARDIAN_LOCK), node.pid(locks.DAEMON_LOCK)}
            eventually(
                f"no orphan on {node.name}",
                lambda n=node, p=pids: n.own_processes() == p | n.crash_reporters() | n.scrubbers(),
            )

    def finish(self) -> None:
        """Check that every acknowledged write is present, stop all nodes, and check that they left nothing behind."""
        with self.client() as client:
            for load in self.loads:
                items = (item for kind in "cw" for item in client.items(f"{load.name}/{kind}"))
                rows = {item.key.decode(): (item.value.decode(), item.revision) for item in items}
                report = Report(**check(load.history(), Final(rows, None)))
                assert report.clean, report.problems
        self.wait_converged()
        assert self.primary
        assert self.primary("demote") == 0
        for node in self:
            self.stop(node)
        assert not list((self.directory / "tools").glob("attribute.*")), "attributes are left"


def _states(client: Client) -> set[object]:
    """Return the distinct states of all nodes; each node that does not reply counts as a separate state."""
    statuses = client.status().answers
    return {(status["applied"], status["self"]["state_hash"]) if status else at for at, status in statuses.items()}
