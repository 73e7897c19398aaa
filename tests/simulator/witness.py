"""A simulated witness, and scripted simulations that have one (protocol.md, T14 to T21)."""

from __future__ import annotations

from functools import cached_property

from food.core.raft.log import unpack_members
from food.core.raft.messages import Entry, Member, MemberList, Position
from food.core.state.commands import LOG_VERSION
from food.shared.wire.witness import NO_WITNESS, Record, WitnessCall, WitnessReply, unpack_record
from simulator import rules
from simulator.invariants import Invariants, must
from simulator.node import Node
from simulator.rules import Rule
from simulator.scripted import ScriptedSimulation

ONE_GOES_ON = Rule("at most one store goes on without its peer from a membership of two", "T14")


class Witnesses:
    """The records of all witnesses that a run has had, by ID."""

    def __init__(self) -> None:
        self.records: dict[str, tuple[bytes, int]] = {}  # each with its modification revision
        self._count = 0

    def add(self) -> str:
        self._count += 1
        self.records[f"w{self._count}"] = b"", 1
        return f"w{self._count}"

    def claimant(self, members: MemberList) -> str:
        record = unpack_record(self.records[members.witness][0])
        return record.claimant if record.number == members.number else ""

    def execute(self, call: WitnessCall) -> WitnessReply:
        if call.witness not in self.records:
            return WitnessReply(call.number)
        if call.record is not None and call.revision == self.records[call.witness][1]:
            self.records[call.witness] = call.record, call.revision + 1
        return WitnessReply(call.number, *self.records[call.witness])


class WitnessedInvariants(Invariants):
    """The usual invariants, except that a node may drop a running peer if the membership has a witness."""

    @cached_property
    def _went_on(self) -> dict[MemberList, str]:
        """By membership: the store that went on without its peer."""
        return {}

    def _check_new_membership(self, node: Node, before: Position, entry: Entry) -> None:
        new, (at, old) = unpack_members(entry.data), self._membership_at(before)
        if old is None or (new.members, new.away) != (old.members, old.away):
            must(old is None or new.witness == old.witness, rules.AS_REQUESTED, entry.index)
            return super()._check_new_membership(node, before, entry)
        must(new.number == old.number + 1, rules.LIST_NUMBER, entry.index)
        barrier = self._leaders[entry.epoch].barrier
        must(node.running.local.commit >= max(at, barrier), rules.ONE_CHANGE_AT_A_TIME, entry.index)
        self.lists.setdefault(new.number, []).append(new)
        self._former[new] = old
        return None

    def _check_continues_alone(self, node: Node, left: Member, at: int, old: MemberList, index: int) -> None:
        if not old.witness or at > len(self.ledger):
            return super()._check_continues_alone(node, left, at, old, index)
        return self._on_went_on(node, old, index)

    def _check_both_hold(self, node: Node, held: set[str], entry: Entry) -> None:
        old = self._former.get(node.running.local.log.members)
        exemption = node.running.local.quorum_exemption
        if not (old and old.witness and exemption and exemption[0] == old.number):
            return super()._check_both_hold(node, held, entry)
        return self._on_went_on(node, old, entry.index)

    def _on_went_on(self, node: Node, members: MemberList, index: int) -> None:
        store = node.disk.member.store
        must(self._went_on.setdefault(members, store) == store, ONE_GOES_ON, index)


class ScriptedWitness(ScriptedSimulation):
    """A scripted simulation in which each tick also carries out the due calls to the witness."""

    def __init__(self, size: int = 2) -> None:
        super().__init__(size, LOG_VERSION)
        self.invariants.__class__ = WitnessedInvariants
        self.witnesses = Witnesses()
        self.parameters = dict.fromkeys(self.names, NO_WITNESS)
        self.kept = dict.fromkeys(self.names, NO_WITNESS)  # as the guardians keep them
        self.cut_from_witness: set[str] = set()
        self.calls: list[tuple[str, WitnessCall]] = []  # all that were made, with the caller

    def set_parameter(self, witness: str, *names: str) -> None:
        self.parameters |= dict.fromkeys(names or self.names, witness)

    def record(self) -> Record:
        return unpack_record(self.witnesses.records[self.invariants.members.witness][0])

    def run_iteration(self, *names: str) -> None:
        for node in (self.node(name) for name in names or self.names if self.node(name).up):
            members = node.running.local.committed_members
            if members and members.witness in (NO_WITNESS, self.parameters[node.name]):
                self.kept[node.name] = members.witness
            node.change_environment(witness=self.parameters[node.name], kept_witness=self.kept[node.name])
            node.run_iteration()
            if node.up and (call := node.running.witness.start_due_call(node.now)):
                self.calls.append((node.name, call))
                if node.name not in self.cut_from_witness:
                    node.running.witness.on_reply(self.witnesses.execute(call))


def witnessed_pair(size: int = 2) -> ScriptedWitness:
    """Return a pair with a witness, in which n1 is primary and n2 is its backup. Further nodes are learners."""
    sim = ScriptedWitness(size)
    for name in sim.names[2:]:
        sim.node(name).crash()
    for name in ("n1", "n2"):
        sim.set_bootstrap_nodes(name, "n1", "n2")
    sim.run(1_000)
    sim.promote("n1")
    sim.set_parameter(sim.witnesses.add())
    for name in sim.names[2:]:
        sim.start(name)
    sim.run(2_000)
    sim.show_running("n1", "n2")
    sim.show_running("n2", "n1")
    sim.propose("n1", b"old")
    sim.run(400)
    assert sim.write_status(b"old") == 0 and sim.invariants.members.witness == "w1"
    return sim
