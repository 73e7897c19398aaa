"""Runs in which the leases are long enough for checkpoints, and their holders often pause (protocol.md, K10 to K12).

The nodes' clocks differ in speed, so each rule compares times on one primary's clock.
"""

from __future__ import annotations

from collections import defaultdict
from typing import NamedTuple

from food.core.raft.messages import Epoch, Kind
from food.core.state import lease_clock
from food.core.state.commands import CHECKPOINT, CHECKPOINT_VERSION, decode_committed
from simulator.applications import TTL_MS, Applications, LeaseHolder
from simulator.invariants import Invariants, must
from simulator.limits import MEDIUM
from simulator.rules import Rule
from simulator.simulation import PLAIN_RUNS, Simulation

COVERS_THE_TTL = Rule("a checkpoint is not shorter than what remains of a confirmed TTL", "K10, K12")
CLEARED_FIRST = Rule("a renewal is confirmed only if no later primary can find an earlier checkpoint", "K11")
ALL_KNOW = Rule("a checkpoint is logged only under its log version", "K10")
LIMITS = MEDIUM | {(lease_clock, "CHECKPOINT_MS"): TTL_MS // 5}


class Checkpoint(NamedTuple):
    epoch: Epoch
    index: int
    remaining_ms: int  # 0 if the entry clears it
    appended_ms: int  # by the clock of that epoch's primary


class CheckpointInvariants(Invariants):
    def __init__(self, sim):
        super().__init__(sim)
        self.checkpoints = defaultdict(list)  # by lease, committed or not, in the order of their append

    def _write(self, node, before, entry):
        is_new = (entry.epoch, entry.index) not in self._written
        super()._write(node, before, entry)
        if not is_new or entry.kind != Kind.COMMAND:
            return
        *_, op, args = decode_committed(entry.data)
        for number, remaining_ms in args[0] if op == CHECKPOINT else ():
            must(node.running.local.environment.log_version >= CHECKPOINT_VERSION, ALL_KNOW, entry.index)
            self.checkpoints[number].append(Checkpoint(entry.epoch, entry.index, remaining_ms, node.now))
            self._sim.count("checkpoint" if remaining_ms else "checkpoint cleared")
            if remaining_ms:
                must(node.now + remaining_ms >= self._held_until_ms(node, number, entry.epoch), COVERS_THE_TTL)

    def _committed(self, number, last_index):
        """Return a lease's newest committed checkpoint up to a log index, as a list of at most one."""
        in_range = (one for one in self.checkpoints[number] if one.index <= min(last_index, len(self.ledger)))
        return [one for one in in_range if self.ledger[one.index - 1].epoch == one.epoch][-1:]

    def _inherited_ttl_ms(self, node, number, epoch):
        former = [one for one in self._committed(number, node.running.local.commit) if one.remaining_ms]
        if not former:
            return super()._inherited_ttl_ms(node, number, epoch)
        if former[0].epoch == epoch:  # its own checkpoints were compared with what it had inherited
            return former[0].appended_ms + former[0].remaining_ms - self._served_from[epoch][1]
        self._sim.count("checkpoint inherited")
        return former[0].remaining_ms

    def on_renewal_reply(self, node, request, result):
        super().on_renewal_reply(node, request, result)
        if result.status != 0 or not result.value:
            return
        (number,), led, commit = request.args, self._last_led[node.name], node.running.local.commit
        unapplied = [one for one in self.checkpoints[number] if one.epoch == led and one.index > commit]
        for one in self._committed(number, commit) + unapplied:
            # The primary may have appended it in this iteration, after it computed the reply.
            covers = one.epoch == led and one.appended_ms + one.remaining_ms >= request.clock_ms + result.value
            must(one.epoch > led or not one.remaining_ms or covers, CLEARED_FIRST, one.index)


class PausingHolder(LeaseHolder):
    """A holder that renews about twice in a TTL, but repeats a refused renewal at once."""

    is_refused = False

    def send_next(self):
        if not self.lease or self.is_refused or self.rng.random() < 0.2:
            super().send_next()

    def on_result(self, request, result):
        self.is_refused = result.status == "busy"
        super().on_result(request, result)


class PausingHolders(Applications):
    def begin(self):
        self.all = [PausingHolder(self.sim, number) for number in range(1, 5)]
        for holder in self.all:
            self.sim.after(holder.number, holder.step)


class LongLeases(Simulation):
    def __init__(self, seed, trace=False):
        super().__init__(100 * seed + PLAIN_RUNS + seed % 7, trace, limits=LIMITS)
        self.applications = PausingHolders(self, seed)

    def _new_invariants(self):
        return CheckpointInvariants(self)
