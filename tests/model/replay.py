"""Run the steps of a counterexample on the real core, and observe what its clients see.

Each step delivers only the messages that the model's step stands for. A node's clock advances only when a step needs a
timeout, and a primary counts its own disk only when the model commits. If the core refuses a step, the replay notes
that and attempts the remaining ones.
"""

from __future__ import annotations

from unittest.mock import Mock, patch

from simulator.scripted import InFlight, bootstrapped

from food.core.raft.messages import (
    Ack,
    Append,
    Fetch,
    FetchReply,
    Heartbeat,
    Kind,
    Poll,
    PollReply,
    Refused,
    Seal,
    Sealed,
)
from food.core.roles.primary import HEARTBEAT_MS, Primary
from food.core.two_nodes.pair import SILENT_MS
from food.core.two_nodes.proof import ProcessId
from model.checker import Step

NAMES = ("n1", "n2")
POLLS = (Poll, PollReply)
ENTRIES = (Append, Heartbeat, Fetch, FetchReply)
ELECTION = (*POLLS, Seal, Sealed, Refused, Fetch, FetchReply)
PROMOTION_MS = 60_000


def names_in(nodes: int) -> list[str]:
    return [name for number, name in enumerate(NAMES) if nodes >> number & 1]


def peer_of(name: str) -> str:
    return NAMES[1 - NAMES.index(name)]


class Replay:
    """A pair of real nodes that has run `steps`. With `lies`, Pacemaker reports what the model's false proofs say."""

    def __init__(self, steps: list[Step], lies: bool = False) -> None:
        self.sim = self._new_pair()
        self.sim.invariants = Mock()  # they would end the run before a client sees the harm
        self.refused: list[Step] = []  # the steps after which the core's state differed from the model's
        self._lies = lies
        self._parameters = {node.name: node.running.environment.witness for node in self.sim.nodes}
        self._written: list[bytes] = []
        self._late_acks: list[InFlight] = []
        self._terminated: dict[str, list[ProcessId]] = {name: [] for name in NAMES}
        with patch.object(Primary, "on_saved"):
            for step in steps:
                getattr(self, f"_{step.action}")(NAMES[step.node], step.argument)
                if self._state(NAMES[step.node]) != (step.leads, step.epoch, names_in(step.voters)):
                    self.refused.append(step)
        for node in self.sim.nodes:
            node.running.saved(node.now)
            node.run_iteration()

    def _new_pair(self):
        return bootstrapped(2)

    def _state(self, name):
        replica = self.sim.replica(name)
        voters = [member.node for member in replica.local.log.members.members]
        return replica.primary is not None, replica.local.promise.number, voters

    # --- What clients see ---

    def missing_writes(self) -> set[bytes]:
        """Return the acknowledged writes that some linearizable read does not find, with the link cut or intact."""
        missing = set()
        for reachable in ([NAMES[0]], [NAMES[1]], NAMES):
            for name in reachable:
                for key in self.acknowledged_writes():
                    request = self.sim.read(name, "get", key)
                    self._deliver(reachable, (*ENTRIES, Ack))
                    if self.sim.status(request) == 0 and self.sim.result(request).value is None:
                        missing.add(key)
        return missing

    def acknowledged_writes(self) -> list[bytes]:
        return [key for key in self._written if self.sim.write_status(key) == 0]

    def nodes_that_write_alone(self) -> list[str]:
        return [name for name in NAMES if self.sim.write_status(self._write(name, 0)) == 0]

    # --- Messages, time and Pacemaker ---

    def _deliver(self, names, kinds):
        """Deliver messages of these kinds among these nodes. Keep other acknowledgments for later; drop the rest."""
        sim = self.sim
        while sim.wire:
            sent = sim.wire[0]
            if isinstance(sent.message, kinds) and sent.source in names and sent.target in names:
                sim.deliver(sent)
            elif isinstance(sim.wire.pop(0).message, Ack):
                self._late_acks.append(sent)

    def _deliver_late_acks(self, name):
        for ack in [ack for ack in self._late_acks if ack.target == name]:
            self._late_acks.remove(ack)
            self.sim.deliver_late(ack)

    def _tick(self, name, after_ms=0):
        node = self.sim.node(name)
        node.clock.change(self.sim.now, leap_ms=after_ms)
        if node.up:
            node.running.tick(node.now)
            node.run_iteration()

    def _exchange_poll(self, name):
        self._deliver((), ())
        self.sim.replica(name).peers.poll(self.sim.node(name).now)
        self.sim.node(name).run_iteration()
        self._deliver(NAMES, POLLS)
        if not self.sim.node(name).up:  # it has learned of its eviction (T10)
            self._restart(name, 0)
        self._tick(name)

    def _introduce(self, name):
        """Let a new process hear from its peer. Until then, it neither names itself nor follows the peer (M8)."""
        if not self.sim.replica(name).peers.known:
            self._exchange_poll(name)

    def _process(self, name):
        disk = self.sim.node(name).disk
        return ProcessId(disk.member.store, disk.starts)

    def _prove(self, name, is_true):
        """Report the peer's former processes as fenced, or as a lie its running one, and let the peer fall silent."""
        sim, peer = self.sim, peer_of(name)
        for process in self._terminated[peer] if is_true else [self._process(peer)] * self._lies:
            sim.replica(name).pair.on_peer_check(sim.peer_check(peer)._replace(process=process), sim.node(name).now)
            sim.show_terminated(name, peer)
        self._tick(name, SILENT_MS)

    def _demote(self, name):
        self.sim.replica(name).demote(self.sim.node(name).now, 0)
        self._tick(name)

    def _promote(self, name):
        now_ms = self.sim.node(name).now
        self.sim.replica(name).promote(now_ms, now_ms + PROMOTION_MS)
        self.sim.node(name).run_iteration()

    # --- The model's steps ---

    def _restart(self, name, _):
        self._terminated[name].append(self._process(name))
        node, witness = self.sim.node(name), self._parameters[name]
        node.crash()
        node.start()
        node.change_environment(witness=witness)
        node.run_iteration()

    def _poll(self, name, _):
        self._introduce(peer_of(name))
        self._exchange_poll(name)

    def _elect(self, name, voters):
        self._demote(name)
        if peer_of(name) in names_in(voters):
            self._introduce(peer_of(name))
        self._deliver((), ())
        self._promote(name)
        if names_in(voters) == [name] and self._terminated[peer_of(name)]:
            self.sim.show_terminated(name, peer_of(name))  # for T5
            self._tick(name)
        self._deliver(names_in(voters), ELECTION)
        if self.sim.replica(name).candidate:
            self._demote(name)

    def _write(self, name, _):
        key = b"write %d" % len(self._written)
        self._written.append(key)
        self.sim.propose(name, key, key)
        return key

    def _replicate(self, name, _):
        self._introduce(peer_of(name))
        self._deliver((), ())
        self._tick(name, HEARTBEAT_MS)
        self._deliver(NAMES, ENTRIES)

    def _commit_next(self, name, holders):
        if peer_of(name) in names_in(holders):
            self._deliver_late_acks(name)
        replica = self.sim.replica(name)
        if primary := replica.primary:
            log, index = replica.local.log, max(replica.local.commit + 1, primary.barrier)
            if index < log.last.index and log.entry(index + 1).kind == Kind.BARRIER:
                index += 1  # the model has one entry for an epoch's first membership and its barrier
            primary._saved_index = min(index, log.last.index)
            primary.maybe_commit()
            self.sim.node(name).run_iteration()

    def _read(self, name, _):
        """Do nothing: `missing_writes` reads."""

    def _split(self, name, _):
        """Do nothing: `nodes_that_write_alone` writes."""

    def _continue_alone(self, name, is_true):
        self._prove(name, is_true)

    def _exempt_peer(self, name, is_true):
        self._prove(name, is_true)

    def _elect_alone(self, name, is_true):
        self._demote(name)
        self._prove(name, is_true)
        self._promote(name)

    def _add(self, name, _):
        self._deliver_late_acks(name)
        self._poll(name, 0)
        if self.sim.replica(name).local.log.members.away:
            self.sim.show_running(name, peer_of(name))
            self._tick(name)
        else:
            self._change(name, NAMES)

    def _remove(self, name, _):
        self._change(name, [name])

    def _change(self, name, members):
        if self.sim.replica(name).primary:
            self.sim.change(name, *(self._process(member).store for member in members))

    def _undo(self, name, _):
        self._tick(name, self.sim.replica(name).environment.isolation_ms)
