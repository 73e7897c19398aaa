"""Runs whose store is always nearly full. Each node has its own quota, which rises slowly.

Quotas use a separate random generator, so other runs are unaffected.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

import msgpack

from food.core.memory_budget import LARGE
from food.core.raft.messages import Epoch, Kind
from food.core.state.machine import State
from simulator.invariants import must
from simulator.model_users import unwrapped
from simulator.rules import Rule

if TYPE_CHECKING:
    from simulator.node import Node
    from simulator.simulation import Simulation

WITHIN_QUOTA = Rule("no primary lets the store grow beyond its quota and the reserve", "Q1, Q2")
REFUSED_IS_NOT_DONE = Rule("a write that may be in the log is not refused for lack of space", "Q3")

FIRST_SEED, ONE_IN = 100, 5  # the seeds of tests/simulator/defect_seeds.py are lower
RAISE_MS, RAISE_BYTES = 400, 330


def has_quota(seed: int) -> bool:
    return seed >= FIRST_SEED and seed % ONE_IN == 2


def size_of(state: State) -> int:
    return sum(len(key) + len(row.value) + 320 for key, row in state.rows.items()) + 1024 * len(state.leases)


class Quotas:
    def __init__(self, sim: Simulation, seed: int) -> None:
        self._sim, self._rng = sim, Random(f"quota {seed}")
        self._highest: dict[Epoch, int] = {}  # the quota of that epoch's primary at its last write

    def begin(self) -> None:
        for node in self._sim.nodes:
            node.propose = self._propose
            self._set_quota(node, self._rng.randrange(700, 2_000))
        self._sim.after(RAISE_MS, self._raise)

    def _set_quota(self, node: Node, quota: int, set_quota: int | None = None) -> None:
        node.budget = node.budget._replace(default_quota=quota, configured_quota=set_quota)
        if node.replica:
            local = node.replica.local
            local.budget = node.budget._replace(history=local.budget.history)
            primary = node.replica.primary
            if primary and (primary.bulk_writes.deferred or node.replica.waiting.items):  # they get the new quota
                self._highest[primary.epoch] = max(self._highest[primary.epoch], quota)

    def _raise(self) -> None:
        if self._sim.chaos:
            for node in self._sim.nodes:
                self._set_quota(node, node.budget.quota + self._rng.randrange(RAISE_BYTES))
            self._sim.after(RAISE_MS, self._raise)

    def _propose(self, node: Node, request: object, command: bytes, *caller: bytes) -> None:
        replica, local = node.running, node.running.local
        replies_before, last = len(local.outbox.ready.replies), local.log.last
        replica.propose(request, command, *caller)
        if replica.primary:
            self._highest[replica.primary.epoch] = node.budget.quota
        if [result.status for _, result in local.outbox.ready.replies[replies_before:]] != ["no_space"]:
            return
        if not local.environment.no_space:
            self._sim.count("store full")
        session, seq, _, *write = msgpack.unpackb(command)
        waiting = local.log.between(local.commit, last.index)
        sent = [msgpack.unpackb(unwrapped(entry.data)[1]) for entry in waiting if entry.kind == Kind.COMMAND]
        in_flight = any(other[:2] == [session, seq] and other[3:] == write for other in sent)
        new = not session or (not in_flight and local.state.sessions[session].seq < seq)
        must(new and local.log.last == last, REFUSED_IS_NOT_DONE)

    def finish(self) -> None:
        """Check the committed log against the quotas, then set a large quota so that every client can be served."""
        state, epoch, began_at = State(), None, 0
        for entry in self._sim.invariants.ledger:
            if entry.epoch != epoch:
                epoch, began_at = entry.epoch, size_of(state)
            if entry.kind == Kind.COMMAND:
                state.apply(entry.index, entry.data)
                quota = self._highest.get(entry.epoch, 0)
                must(size_of(state) <= max(began_at, quota) + quota // 8, WITHIN_QUOTA, entry.index)
            elif entry.kind == Kind.VERSION:
                state.raise_log_version(entry.index, int(entry.data))
            elif entry.kind == Kind.MEMBERS:
                state.set_session_base(msgpack.unpackb(entry.data)[1])
        for node in self._sim.nodes:
            self._set_quota(node, LARGE.quota, LARGE.quota)
