"""A simulated witness, and runs in which it must keep the writes safe although fencing lies (protocol.md, T14 to T20).

The oracle is the usual one for committed entries and reads. It makes no exception for false reports.
"""

from __future__ import annotations

from food.core.raft.log import unpack_members
from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Entry, Member, MemberList, Position
from food.core.state.commands import LOG_VERSION
from food.shared.wire.witness import NO_WITNESS, Record, WitnessCall, WitnessReply, unpack_record
from simulator import rules
from simulator.cluster import Cluster
from simulator.invariants import Invariants, must
from simulator.node import Node
from simulator.profiles import PAIR
from simulator.rules import Rule
from simulator.scripted import ScriptedSimulation
from simulator.simulation import SERVE_WITHIN_TICKS, Outcome, Simulation, _is_alone

ONE_GOES_ON = Rule("at most one store goes on without its peer from a membership of two", "T14")
CHAOS_MS = 24_000
PROFILE = PAIR._replace(name="witness", faults_ms=(2_000, 4_000), power=0.3, lists=0.15, sequences=0.0, quiet=1.0)
DELAYS_MS = (2, 2, 50, 50, 400, 2_500)  # the longest time that a message to or from the witness takes


class Witnesses:
    """The records of all witnesses that a run has had, by ID."""

    def __init__(self) -> None:
        self.records: dict[str, tuple[bytes, int]] = {}  # each with its modification revision
        self._count = 0

    def add(self) -> str:
        self._count += 1
        self.records[f"w{self._count}"] = b"", 1
        return f"w{self._count}"

    def execute(self, call: WitnessCall) -> WitnessReply:
        if call.witness not in self.records:
            return WitnessReply(call.number)
        if call.record is not None and call.revision == self.records[call.witness][1]:
            self.records[call.witness] = call.record, call.revision + 1
        return WitnessReply(call.number, *self.records[call.witness])


class WitnessedInvariants(Invariants):
    """The usual invariants, except that a node may drop a running peer if the membership has a witness."""

    def __init__(self, sim: Simulation) -> None:
        super().__init__(sim)
        self._went_on: dict[MemberList, str] = {}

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
        change = "replaced" if old.witness and new.witness else "added" if new.witness else "removed"
        return self._sim.count("renumbered" if new.witness == old.witness else f"witness {change}")

    def _check_continues_alone(self, node: Node, left: Member, at: int, old: MemberList, index: int) -> None:
        if not old.witness or at > len(self.ledger):
            return super()._check_continues_alone(node, left, at, old, index)
        self._on_went_on(node, old, index)
        other = self._sim.node(left.node)
        if other.up and other.disk.member == left:
            self._sim.count("dropped a running peer")
        if not node.running.pair.paired_peer():
            self._sim.count("continued alone without a pairing")
        if other.disk.metadata_rows.get(f"{left.store} renounced", (0, ""))[0] == old.number:
            self._sim.count("continued alone after a renunciation")
        return None

    def _check_both_hold(self, node: Node, held: set[str], entry: Entry) -> None:
        old = self._former.get(node.running.local.log.members)
        exemption = node.running.local.quorum_exemption
        if not (old and old.witness and exemption and exemption[0] == old.number):
            return super()._check_both_hold(node, held, entry)
        self._sim.count("committed with an exemption")
        return self._on_went_on(node, old, entry.index)

    def _on_went_on(self, node: Node, members: MemberList, index: int) -> None:
        store = node.disk.member.store
        must(self._went_on.setdefault(members, store) == store, ONE_GOES_ON, index)


class WitnessedCluster(Cluster):
    """Pacemaker, and each daemon's connection to its witness."""

    _sim: Witnessed

    def on_start(self, node: Node) -> None:
        super().on_start(node)
        node.change_environment(witness=self._sim.parameters[node.name])

    def peer_check_if_due(self, observer: Node) -> None:
        super().peer_check_if_due(observer)
        if call := observer.running.witness.start_due_call(observer.now):
            self._carry(observer, self._execute, observer, observer.incarnation, call)

    def _carry(self, node: Node, action, *args) -> None:
        if node.name not in self._sim.cut_from_witness:
            self._sim.after(self._rng.randrange(self._sim.witness_delay_ms), action, *args)

    def _execute(self, node: Node, incarnation: int, call: WitnessCall) -> None:
        reply = self._sim.witnesses.execute(call)
        if self._sim.chaos and self._rng.random() < 0.1:
            self._sim.count("call failed after it took effect")
            reply = WitnessReply(call.number, error="connection lost")
        self._carry(node, self._deliver, node, incarnation, reply)

    def _deliver(self, node: Node, incarnation: int, reply: WitnessReply) -> None:
        if node.incarnation == incarnation and node.frozen:
            self._sim.after(100, self._deliver, node, incarnation, reply)
        elif node.incarnation == incarnation:
            node.running.witness.on_reply(reply)
            node.schedule_iteration()

    def report_running_node_as_fenced(self, node: Node) -> None:
        self.lose(node.name)
        self._report_fencing(node.name)


class Witnessed(Simulation):
    """A run with a witness. In most seeds fencing lies; in the others, operators also remove the witness."""

    def __init__(self, seed: int, trace: bool = False) -> None:
        # A multiple of 100 selects none of the variants with users, quotas or small histories.
        super().__init__(100 * seed, trace, PROFILE)
        self.chaos_ms, self.newest_log = CHAOS_MS, LOG_VERSION
        for node in self.nodes:
            node.log_version = LOG_VERSION
        self.fencing_lies = seed % 5 != 4
        self.witnesses = Witnesses()
        self.parameters = dict.fromkeys(self.names, self.witnesses.add())
        self.witness_delay_ms = DELAYS_MS[0]
        self.cut_from_witness: set[str] = set()

    def _new_invariants(self) -> Invariants:
        return WitnessedInvariants(self)

    def _new_cluster(self) -> Cluster:
        return WitnessedCluster(self, self.seed)

    def _begin(self) -> None:
        super()._begin()
        self.after(2_000, self._disturb_pair)
        self.after(4_000, self._disturb_witness)

    # --- Faults, in addition to the simulator's usual ones ---

    def _disturb_pair(self) -> None:
        if not self.chaos:
            return
        members = self.invariants.members
        if members and len(members.members) > 2:
            self.operators.remove_any(members)
        if not (members and members.witness and len(members.members) == 2):
            self.after(300, self._disturb_pair)
            return
        one, other = self.rng.sample([self.node(member.node) for member in members.members], 2)
        faults = (self._cut_power, self._stop_cleanly)
        if self.fencing_lies:
            faults += (self._split, self._split, self._split_during_change, self._suspend, self._suspend)
        self.rng.choice(faults)(one, other)
        self.after(self.rng.randrange(2_500, 5_000), self._disturb_pair)

    def _cut_power(self, one: Node, other: Node) -> None:
        """Crash both nodes, the second perhaps after it has written alone, and start the first one first."""
        self.count("power cut")
        one.crash()
        self.after(second_ms := self.rng.choice((0, 1_500)), other.crash)
        self.after(second_ms + 100, one.start)
        self.after(second_ms + self.rng.randrange(3_000), other.start)

    def _stop_cleanly(self, one: Node, other: Node) -> None:
        """Stop a node and start it again in a partition, where it believes that its peer is off."""
        self.count("clean stop")
        one.stop()
        self.after(self.rng.randrange(300), one.start)
        if self.rng.random() < 0.3:
            other.stop()
            self.after(self.rng.randrange(1_000), other.start)
        if self.fencing_lies:
            self.after(self.rng.randrange(20, 60), self._split, one, other)

    def _split(self, one: Node, other: Node) -> None:
        """Cut the link, tell each node that its peer was fenced, and promote both."""
        self.count("both reported as fenced")
        cut_ms = self.rng.randrange(800, 3_000)
        self.network.isolate(one.name, self.names, True, True)
        for node in (one, other):
            self.after(self.rng.randrange(500), self._lie_about, node, cut_ms)
            for _ in range(3):
                self.after(self.rng.randrange(cut_ms), self._promote, node)
        self.after(cut_ms, self.faults.heal, one.name)

    def _split_during_change(self, one: Node, other: Node) -> None:
        """Split the pair, and let an operator remove the backup, or add a learner, before the primary notices."""
        self._split(one, other)
        number, learners = self.invariants.members.number, [node for node in self.nodes if node not in (one, other)]
        for op, node in [*(("add", node) for node in learners), ("remove", one), ("remove", other)]:
            self.operators.send(MembershipChange(number, op, node.disk.member, False), self.rng.randrange(100))

    def _suspend(self, one: Node, other: Node) -> None:
        """Freeze a node with its clocks, and report it as fenced. It resumes when its peer has just died."""
        self.count("frozen with its clocks")
        one.frozen = one.up
        frozen_ms = self.rng.randrange(1_000, 2_500)
        self.network.isolate(one.name, self.names, True, True)
        self._lie_about(one, frozen_ms)
        self.after(frozen_ms - 10, other.crash)
        self.after(frozen_ms, one.thaw, 0)
        self.after(frozen_ms, self.faults.heal, one.name)
        self.after(frozen_ms + self.rng.randrange(2_500), other.start)

    def _lie_about(self, node: Node, for_ms: int) -> None:
        if self.chaos:
            self.cluster.report_running_node_as_fenced(node)
            self.after(for_ms, self.cluster.start_pacemaker, node.name)

    def _promote(self, node: Node) -> None:
        if self.chaos:
            self.manager.promote(node, 2_000)

    def _disturb_witness(self) -> None:
        if not self.chaos:
            return
        rng, chance = self.rng, self.rng.random()
        self.witness_delay_ms, self.cut_from_witness = rng.choice(DELAYS_MS), set()
        if self.witness_delay_ms == DELAYS_MS[-1]:
            self.count("witness slow")
        if chance < 0.2:
            self.count("witness unreachable")
            self.cut_from_witness = {*rng.sample(self.names, rng.randrange(1, len(self.names) + 1))}
        elif chance < 0.3:
            self.count("witness emptied")
            self.witnesses.records.clear()
        elif chance < 0.5 or not self.witnesses.records:
            witness = self.witnesses.add() if self.fencing_lies or rng.random() < 0.5 else NO_WITNESS
            for node in self.nodes:
                self.after(rng.randrange(1_000), self._set_parameter, node, witness)
        self.after(rng.randrange(1_000, 4_000), self._disturb_witness)

    def _set_parameter(self, node: Node, witness: str, is_repair: bool = False) -> None:
        if self.chaos or is_repair:
            self.parameters[node.name] = witness
            if node.up:
                node.change_environment(witness=witness)

    # --- When the faults have stopped ---

    def _stop_faults(self) -> None:
        super()._stop_faults()
        self.witness_delay_ms, self.cut_from_witness, witness = DELAYS_MS[0], set(), self.witnesses.add()
        for node in self.nodes:
            self._set_parameter(node, witness, is_repair=True)

    def _survive(self) -> None:
        """Check that after a power cut either node serves alone, and that its peer then rejoins."""
        first, second = self.rng.sample(self.nodes, 2)
        self._until(self.now + 3_000, lambda: False)  # the last of the faults' timers have fired by then
        self._repair_membership("not every node is a member")

        def is_ready() -> bool:
            lists = {node.running.local.committed_members if node.up else None for node in self.nodes}
            has_witness = (
                lists == {self.invariants.members} and self.invariants.members.witness == self.parameters["n1"]
            )
            return has_witness and all(node.running.pair.can_take_over() for node in self.nodes)

        self._must_within(SERVE_WITHIN_TICKS, is_ready, "the pair does not use its new witness")
        self.down[second.name] = None
        first.crash()
        second.crash()
        first.start()
        self._must_within(SERVE_WITHIN_TICKS, lambda: _is_alone(first), "the first node does not start alone")
        self._serve()
        self.down = {}
        second.start()
        self._repair_membership("the returned node does not rejoin")


def run(seed: int, trace: bool = False) -> Outcome:
    return Witnessed(seed, trace).run()


# --- For scripts ---


class ScriptedWitness(ScriptedSimulation):
    """A scripted simulation in which each tick also carries out the due calls to the witness."""

    def __init__(self, size: int = 2) -> None:
        super().__init__(size, LOG_VERSION)
        self.invariants.__class__, self.invariants._went_on = WitnessedInvariants, {}
        self.witnesses = Witnesses()
        self.parameters = dict.fromkeys(self.names, NO_WITNESS)
        self.cut_from_witness: set[str] = set()
        self.calls: list[tuple[str, WitnessCall]] = []  # all that were made, with the caller

    def set_parameter(self, witness: str, *names: str) -> None:
        self.parameters |= dict.fromkeys(names or self.names, witness)

    def record(self) -> Record:
        return unpack_record(self.witnesses.records[self.invariants.members.witness][0])

    def run_iteration(self, *names: str) -> None:
        for node in (self.node(name) for name in names or self.names if self.node(name).up):
            node.change_environment(witness=self.parameters[node.name])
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
