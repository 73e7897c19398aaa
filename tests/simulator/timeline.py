"""Let simulated nodes write the timeline, and check its rows against what has happened.

Other runs leave it out, because its entries would change the course of every recorded seed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from unittest.mock import patch

from food.conditions.timeline import ONGOING_MS, UNKNOWN_MS, Cause, Event, EventKind, merge_events
from food.core.raft.messages import LastRun
from food.core.replica import Replica
from simulator.invariants import Invariants
from simulator.node import Node
from simulator.simulation import Simulation

SLACK_MS = 400  # two ticks, and a heartbeat that is on its way


@contextmanager
def recording() -> Iterator[dict[str, int]]:
    """Tick each node's recorder as the daemon does, and provide the error of each node's wall clock, for changing it.

    Its real time and its Unix time are the simulation's.
    """
    clock_errors_ms: dict[str, int] = {}
    run_iteration = Node.run_iteration
    finish_iteration = Node._finish_iteration
    tick = Replica.tick
    running: list[Node] = []

    def iterate(node: Node) -> None:
        running[:] = [node]
        run_iteration(node)

    def set_wall_clock(node: Node) -> None:
        error_ms = clock_errors_ms.get(node.name, 0)
        node.running.primary_tracker.wall_clock_offset_ms = node.sim.now - node.now + error_ms

    def record_and_finish(node: Node) -> None:
        set_wall_clock(node)
        node.health.timeline.note_commit(node.now, node.sim.now)
        finish_iteration(node)

    def tick_and_record(replica: Replica, now_ms: int) -> None:
        (node,) = running
        set_wall_clock(node)
        tick(replica, now_ms)
        node.health.timeline.tick(now_ms, node.sim.now)

    with (
        patch.object(Node, "run_iteration", iterate),
        patch.object(Node, "_finish_iteration", record_and_finish),
        patch.object(Replica, "tick", tick_and_record),
    ):
        yield clock_errors_ms


def restart_after(node: Node, end: Cause, served_at_ms: int) -> None:
    """Start a node whose last daemon has left this record."""
    node.start()
    node.health.timeline.services.last_run = LastRun(end, served_at_ms)


def rows_of(nodes: list[Node]) -> list[Event]:
    return merge_events(row for node in nodes if node.up for row in node.running.local.promotion_history)


class Lingering(Simulation):
    """A run that lasts until the last rows are committed."""

    def _run(self) -> None:
        super()._run()
        self._until(self.now + SLACK_MS, lambda: False)


def check_run(seed: int) -> list[Event]:
    """Run a seed with the timeline, assert that no rule is broken and that the rows are true, and return them."""
    acknowledged: list[tuple[int, str]] = []
    on_write_reply = Invariants.on_write_reply

    def note_reply(invariants: Invariants, node: Node, session: int, seq: int, result) -> None:
        if result.status == 0:
            acknowledged.append((node.sim.now, node.name))
        on_write_reply(invariants, node, session, seq, result)

    with recording(), patch.object(Invariants, "on_write_reply", note_reply):
        sim = Lingering(seed)
        outcome = sim.run()
        assert outcome.broken is None, f"seed {seed}: {outcome.broken}"
    assert all(row.pause_ms >= UNKNOWN_MS for row in rows_of(sim.nodes)), f"seed {seed}: {rows_of(sim.nodes)}"
    rows = [row for row in rows_of(sim.nodes) if row.kind != EventKind.REFUSAL]  # during those, some writes succeed
    for row in rows:
        within = range(row.began_ms + SLACK_MS, row.resumed_ms - SLACK_MS) if row.number else ()
        assert not [at for at, node in acknowledged if node == row.node and at in within], f"seed {seed}: {row}"
    for former, row in pairwise(rows):
        assert row.epoch != former.epoch or row.began_ms > former.resumed_ms - SLACK_MS, f"seed {seed}: {row}"
    for node in sim.nodes:
        if node.up and node.running.serves_clients and len(node.running.local.voters) > 1:
            ongoing = [row for row in node.running.local.promotion_history if row.alone_ms == ONGOING_MS]
            assert not ongoing, f"seed {seed}: {ongoing}"
    return rows_of(sim.nodes)
