"""What Pacemaker reports to each node about the others: which process runs there, how it exited, and any fencing.

These reports always lag. Each observer has its own copy of the cluster state, which receives updates in order. It also
has a fencing history, which lags independently, is empty after a start, and then relearns old events. Corosync's
membership never lags. Reports can also be false: an operator may push an old status section, and a fence agent may
report a success that did not happen.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from food.core.two_nodes.proof import PeerCheck, ProcessId
from simulator.false_fencing import FalseFencing

if TYPE_CHECKING:
    from simulator.node import Node
    from simulator.simulation import Simulation

LATE_MS = 400  # the usual maximum delay until an update is written, and until it reaches an observer
VERY_LATE_MS = 2_500
LONG_AGO = 0  # every node was fenced once before the run began
CLI_MS = 30  # a peer check runs two CLI tools in sequence
SLOW_CLI_MS = 6_000  # the maximum; longer than the core waits before it repeats its request


class Status(NamedTuple):
    """A node's part of the status section."""

    process: ProcessId | None = None
    ended: bool = False
    stopped: bool = True
    off: bool = False
    left: bool = False
    operation: tuple[int, int] | None = (0, 1)
    former: ProcessId | None = None

    def after(self, event: str, process: ProcessId | None, operation: tuple[int, int]) -> Status:
        if event == "ended":  # its guardian reports the exit, next to the process ID
            return self._replace(ended=True, former=process or self.former)
        if event == "left":  # Pacemaker was stopped in maintenance mode, and food keeps running
            return Status(stopped=False, left=True, operation=self.operation)
        if event == "fenced":
            return Status(stopped=False, off=True, left=True, operation=None)
        # After "started by hand", the last operation that Pacemaker knows of is still a stop.
        return Status(process, stopped=event != "runs", operation=operation, former=self.former)


class NodeView:
    """One observer's copy of one node's state."""

    def __init__(self) -> None:
        self.statuses = [Status()]  # every status so far: a saved CIB file may contain any of them
        self.pushed = 0, Status()  # until when a pushed old status is shown instead, and that status
        # Pending updates in order, with arrival times.
        self.updates: list[tuple[int, str, ProcessId | None, tuple[int, int]]] = []
        self.fencings = [(0, LONG_AGO)]  # (arrival time, fencing number)

    def add(self, arrives_ms: int, event: str, process: ProcessId | None, operation: tuple[int, int]) -> None:
        earlier_ms = self.updates[-1][0] if self.updates else 0
        self.updates.append((max(arrives_ms, earlier_ms), event, process, operation))

    def status(self, now_ms: int) -> Status:
        while self.updates and self.updates[0][0] <= now_ms:
            self.statuses.append(self.statuses[-1].after(*self.updates.pop(0)[1:]))
        until_ms, old = self.pushed
        return old if now_ms < until_ms else self.statuses[-1]

    def fenced(self, now_ms: int) -> tuple[int, ...]:
        return tuple(which for arrives_ms, which in self.fencings if arrives_ms <= now_ms)


class Cluster:
    def __init__(self, sim: Simulation, seed: int) -> None:
        self._sim = sim
        self._rng = Random(seed)  # a separate generator, so that the rest of the run is unaffected
        self._views: dict[tuple[str, str], NodeView] = defaultdict(NodeView)  # by observer and node
        self.runs_peer_checks = True  # False if the caller provides the results of peer checks itself
        self._fencings = 0
        self._running_checks: dict[
            str, Callable[[PeerCheck | None], None]
        ] = {}  # by observer: the callback that completes its running peer check
        self._running: dict[str, ProcessId] = {}  # by node: the process whose exit has not been reported yet
        self._calls: dict[str, int] = {}  # by node: the number of its last operation since it booted
        self._lost: set[str] = set()  # nodes that are not in Corosync
        self._joins: dict[str, int] = {}
        self._was_lost: set[tuple[str, ProcessId]] = set()  # processes whose node left Corosync while they were running
        self.false_reports: list[FalseFencing] = []

    def _view(self, observer: str, name: str) -> NodeView:
        return self._views[observer, name]

    def _others(self, name: str) -> list[NodeView]:
        return [self._view(other, name) for other in self._sim.names if other != name]

    def _publish(self, name: str, event: str, process: ProcessId | None = None) -> None:
        now_ms = self._sim.now
        self._calls[name] = self._calls.get(name, 0) + 1
        for view in self._others(name):
            view.add(now_ms + self._delay_ms(), event, process, (now_ms, self._calls[name]))

    def _delay_ms(self) -> int:
        late = self._sim.chaos and self._rng.random() < 0.1
        return self._rng.randrange(VERY_LATE_MS if late else LATE_MS)

    # --- Events ---

    def on_start(self, node: Node) -> None:
        self.on_terminated(node.name, stopped=True)  # Pacemaker stops a dead instance before it restarts it
        self.join(node.name)
        self._running_checks.pop(node.name, None)
        process = ProcessId(node.disk.member.store, node.disk.starts)
        self._running[node.name] = process
        self._sim.after(self._delay_ms(), self._publish_process, node.name, process)
        for other in self._sim.names:  # its fencing history starts empty, and relearns the old events
            view = self._view(node.name, other)
            view.fencings = [(self._sim.now + self._delay_ms(), which) for _, which in view.fencings]
            view.pushed = 0, Status()

    def lose(self, name: str) -> None:
        """Remove a node from Corosync's membership."""
        self._lost.add(name)
        if name in self._running:
            self._was_lost.add((name, self._running[name]))

    def join(self, name: str) -> None:
        if name in self._lost:
            self._lost.remove(name)
            self._joins[name] = self._joins.get(name, 0) + 1

    def start_pacemaker(self, name: str) -> None:
        """Start Pacemaker on a node, where it finds food already running."""
        if name in self._running:
            self._publish_process(name, self._running[name])

    def _publish_process(self, name: str, process: ProcessId) -> None:
        """Publish the process ID in a node attribute, as the guardian does."""
        if self._running.get(name) != process or not self._sim.node(name).up or self._sim.node(name).frozen:
            return
        event = "started by hand" if self._sim.chaos and self._rng.random() < 0.05 else "runs"
        self.join(name)
        self._publish(name, event, process)
        if self._sim.chaos and self._rng.random() < 0.1:
            self._sim.after(self._rng.randrange(2_000), self._stop_in_maintenance, name, process)

    def _stop_in_maintenance(self, name: str, process: ProcessId) -> None:
        """Stop Pacemaker on a node for a while, in maintenance mode."""
        if self._running.get(name) != process or self._sim.node(name).frozen or not self._sim.chaos:
            return
        self._sim.count("Pacemaker stopped in maintenance")
        self._publish(name, "left")
        if self._rng.random() < 0.5:
            self.lose(name)
        self._sim.after(self._rng.randrange(1_500), self._publish_process, name, process)

    def on_crash(self, name: str) -> None:
        """Schedule Pacemaker's report that the node's process has exited."""
        if name in self._running:
            self._sim.after(self._delay_ms(), self._report_exit, name, self._running[name])

    def _report_exit(self, name: str, process: ProcessId) -> None:
        if self._running.get(name) == process:
            if self._rng.random() < 0.3:
                self._publish(name, "ended", process if process.start % 2 else None)  # only a backup's proof stays
                self._sim.after(self._delay_ms(), self._confirm_exit, name, process)
            else:
                self._confirm_exit(name, process)

    def _confirm_exit(self, name: str, process: ProcessId) -> None:
        if self._running.get(name) == process:
            self.on_terminated(name, stopped=self._rng.random() < 0.5)

    def on_terminated(self, name: str, stopped: bool) -> None:
        if self._running.pop(name, None) is None:
            return
        if stopped:
            self._publish(name, "stopped")
            return
        self.lose(name)
        self._calls[name] = 0
        if self._rng.random() < 0.3:
            self._sim.count("in Corosync before its fencing is reported")
            self.join(name)
        self._report_fencing(name)

    def _report_fencing(self, name: str) -> int:
        self._fencings += 1
        self._publish(name, "fenced")
        for view in self._others(name):
            view.fencings.append((self._sim.now + self._delay_ms(), self._fencings))
        return self._fencings

    def report_false_fencing(self, node: Node) -> FalseFencing:
        """Report the node as fenced although its process is still running."""
        self.false_reports.append(FalseFencing(node, self._report_fencing(node.name)))
        return self.false_reports[-1]

    def push_old_status(self, name: str, for_ms: int) -> None:
        """Show an old status for `for_ms`, as if an operator had pushed a saved CIB and Pacemaker then repaired it."""
        now_ms = self._sim.now
        for view in self._others(name):
            # Exclude what no rule can handle: an old fencing that looks new, its old status, and a node that left
            # Corosync.
            in_corosync = (name, self._running.get(name)) not in self._was_lost
            view.status(now_ms)
            old = self._rng.choice([status for status in view.statuses if in_corosync or not status.off])
            view.pushed = now_ms + for_ms, old

    def misleads(self, observer: Node, victim: Node) -> bool:
        """Return whether an unrefuted false report forces the observer to consider a running process dead."""
        false_reports = [
            report for report in self.false_reports if report.is_about(victim) and report.misleads(observer)
        ]
        return bool(false_reports) and (victim.name, self._running[victim.name]) in self._was_lost

    def settle(self) -> None:
        """Restore Pacemaker on all nodes, with correct status, and fail the peer checks that still hang."""
        for complete in list(self._running_checks.values()):
            complete(None)
        for name, process in self._running.items():
            self._publish_process(name, process)

    # --- Peer checks ---

    def peer_check_if_due(self, observer: Node) -> None:
        name = self.runs_peer_checks and observer.running.peer_checks.start_due_check(observer.now)
        if name and observer.name not in self._running_checks:
            self.peer_check(observer, name)

    def peer_check(self, observer: Node, name: str) -> None:
        """Start a peer check: read the fencing history now and the node state later, then deliver the result."""
        view, incarnation, now_ms = self._view(observer.name, name), observer.incarnation, self._sim.now
        began = observer.running.peer_checks.time_and_poll_round(observer.now)

        def read_state(fenced: tuple[int, ...]) -> None:
            status, lost = view.status(self._sim.now), name in self._lost
            absent = status.process is None and (status.stopped or status.off)
            found = PeerCheck(name, status.process, status.ended, status.stopped, status.off, absent, fenced)
            found = found._replace(operation=status.operation, left=status.left, former=status.former, began=began)
            found = found._replace(lost=lost, joins=self._joins.get(name, 0))
            fails = self._sim.chaos and self._rng.random() < 0.1
            self._sim.after(self._cli_ms(), complete, None if fails else found)

        def complete(found: PeerCheck | None) -> None:
            if self._running_checks.get(observer.name) is complete and observer.incarnation == incarnation:
                del self._running_checks[observer.name]
                found = None if observer.frozen or observer.unaware else found  # the guardian reports a pause first
                for report in self.false_reports if found else ():
                    report.on_peer_check(observer, found)
                observer.control(lambda: observer.running.peer_checks.on_result(found, observer.now))
                observer.schedule_iteration()

        self._running_checks[observer.name] = complete
        self._sim.after(self._cli_ms(), read_state, view.fenced(now_ms))

    def _cli_ms(self) -> int:
        if self._sim.chaos and self._rng.random() < self._sim.profile.slow_cli:
            self._sim.count("slow CLI tool")
            return int(SLOW_CLI_MS * self._rng.random() ** 3)
        return CLI_MS
