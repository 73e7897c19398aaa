"""Random runs of the setups with a witness or the takeover (tests/support/setups.py).

Half of the runs have the simulator's usual faults, under which only safety is promised. In the others, one node fails
at a time, and the cluster must keep serving (outages.py). Some of these faults strike during a move (moves.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random

from support.setups import TAKEOVER_MS, Setup

from food.core.environment import Promotability
from food.core.failover.handover import Outlook
from food.core.roles.probation import PROBATION_MS_MAX
from food.core.roles.transitions import RoleState
from food.shared.wire.witness import NO_WITNESS, WitnessCall, WitnessReply, unpack_record
from simulator import lost_saves, profiles
from simulator.cluster import CLI_MS
from simulator.disk import Disk
from simulator.moves import Move, Moves
from simulator.node import TICK_MS, Node
from simulator.outages import InformedClients, Outages
from simulator.probes import FALSE_VERDICT, VERDICT, Kernels
from simulator.profiles import Profile
from simulator.simulation import PAIR_WITHIN_TICKS, Outcome, Simulation
from simulator.witness import WitnessedInvariants, Witnesses

STEP_MS = 20
SHORT_TAKEOVER_MS = 400  # the usual faults are short
COUNTED_STATES = {
    RoleState.INTERIM_PRIMARY: "takeover",
    RoleState.LENT_BACKUP: "role lent",
    RoleState.PLANNED_PRIMARY: "handover",
}
CLAIM = "claim at the witness"
PROFILES = (profiles.PAIR, profiles.CHURN, profiles.USUAL, profiles.LISTS, profiles.LAG, profiles.FLIPS)


class SetupRun(Simulation):
    """A run whose nodes have the parameters of a setup. During the faults, these change, and nodes are banned."""

    takeover_ms = SHORT_TAKEOVER_MS

    def __init__(self, seed: int, trace: bool, profile: Profile, setup: Setup) -> None:
        # The sequences of false reports are for pairs without a witness. tests/search lies to the others.
        super().__init__(seed, trace, profile._replace(sizes=(setup.nodes,), sequences=0.0))
        self.setup, self.witnesses = setup, Witnesses()
        self._witness = self.witnesses.add() if setup.has_witness else NO_WITNESS
        self.kernels = Kernels(self)
        self._states: dict[str, RoleState] = {}
        self._banned = self._without_parameter = ""  # node names
        self.in_standby = ""

    def _new_invariants(self) -> WitnessedInvariants:
        return WitnessedInvariants(self)

    def _begin(self) -> None:
        super()._begin()
        self._step()
        self.after(1_500, self._disturb)
        if self.setup.has_takeover:
            self.after(2_000, self.kernels.lie_at_random)

    def _disturb(self) -> None:
        """Silence the primary for longer than the usual faults do, often while Pacemaker is busy."""
        if not self.chaos:
            return
        rng = self.rng
        self.after(rng.randrange(1_500, 2_500), self._disturb)
        self.manager.is_busy = rng.random() < 0.7
        self._banned = rng.choice(self.names) if rng.random() < 0.15 else ""
        self._without_parameter = rng.choice(self.names) if rng.random() < 0.1 else ""
        for node in self.nodes:
            if node.up and node.running.primary:
                node.paused_until_ms = self.now + rng.randrange(600, 1_500)

    def _stop_faults(self) -> None:
        self.manager.is_busy, self._banned, self._without_parameter = False, "", ""
        super()._stop_faults()

    def _await_pairing(self, survivor: Node, dead: Node) -> None:
        """Also wait for the renewal of a claimed membership, during which Excuse.PENDING_MEMBERSHIP applies."""

        def is_ready() -> bool:
            if not survivor.up or not survivor.running.peer_checks.could_continue_alone():
                return False
            if survivor.running.local.members_pending:
                return False  # its peer may just have dropped it: Excuse.SOLE_MEMBER_GONE
            members = survivor.running.local.log.members
            return not (members.witness and self.witnesses.claimant(members))

        def has_probation() -> bool:
            return any(node.up and node.running.probation.node(node.now) for node in self.nodes)

        failure = "a claimed membership is not renewed"
        self._must_within(2 * PAIR_WITHIN_TICKS, lambda: is_ready() or has_probation(), failure)
        if has_probation():  # Excuse.PROBATION
            self._must_within(PROBATION_MS_MAX // TICK_MS + 2 * PAIR_WITHIN_TICKS, is_ready, failure)
        super()._await_pairing(survivor, dead)

    def _step(self) -> None:
        self.after(STEP_MS, self._step)
        self.kernels.notice_exits()
        for node in self.nodes:
            if not node.up or node.frozen or node.paused_until_ms > self.now:
                continue
            has_parameter = self.setup.has_takeover and node.name != self._without_parameter
            node.change_environment(
                witness=self._witness,
                takeover_ms=self.takeover_ms if has_parameter else 0,
                promotability=self._promotability(node),
            )
            state = node.running.leadership.state
            if state is not self._states.get(node.name) and state in COUNTED_STATES:
                self.count(COUNTED_STATES[state])
            self._states[node.name] = state
            self.kernels.step(node)
            if call := node.running.witness.start_due_call(node.now):
                self.after(self._witness_delay_ms(), self._execute, node, node.incarnation, call)
            if node.running.handover.start_due_query():
                self.after(CLI_MS + self._witness_delay_ms(), self._answer_query, node, node.incarnation, node.now)

    def _answer_query(self, node: Node, incarnation: int, requested_ms: int) -> None:
        if node.incarnation == incarnation and not node.frozen:
            is_promotable = self._promotability(node) is Promotability.ALLOWED
            fails = self.chaos and self.rng.random() < 0.1
            node.running.handover.on_outlook(None if fails else Outlook(requested_ms, is_promotable))

    def _promotability(self, node: Node) -> Promotability:
        if node.running.leadership.promoted or node.running.desired_score.score is None:
            return Promotability.UNKNOWN  # such a daemon does not ask Pacemaker
        if node.name == self.in_standby:
            return Promotability.UNKNOWN
        return Promotability.REFUSED if node.name == self._banned else Promotability.ALLOWED

    def _witness_delay_ms(self) -> int:
        return 1 + int(300 * self.rng.random() ** 6) if self.chaos else 1

    def _execute(self, node: Node, incarnation: int, call: WitnessCall) -> None:
        if (node.name, "witness") in self.network.cuts:
            return
        reply = self.witnesses.execute(call)
        alone_ms = self.kernels.on_witness_call(node.name)
        if call.asks_alone_ms and call.record is None:
            reply = reply._replace(alone_ms=alone_ms)
        if call.record and reply.record == call.record and unpack_record(call.record).claimant:
            self.count(CLAIM)
        if self.chaos and self.rng.random() < 0.05:
            reply = WitnessReply(call.number, error="lost")
        if ("witness", node.name) not in self.network.cuts:
            self.after(self._witness_delay_ms(), self._deliver, node, incarnation, reply)

    def _deliver(self, node: Node, incarnation: int, reply: WitnessReply) -> None:
        if node.incarnation == incarnation and not node.frozen:
            node.running.witness.on_reply(reply)


class LosingSetupRun(SetupRun, lost_saves.LosingSaves):
    """A run that loses saves, except while the witness holds a claim.

    A claimant that has lost saves may have written alone, so food waits for an operator (Excuse.LOST_STORE).
    """

    def _may_lose(self, node: Node, checkpoint: Disk) -> bool:
        members = node.disk.members
        return super()._may_lose(node, checkpoint) and not (members.witness and self.witnesses.claimant(members))

    def _execute(self, node: Node, incarnation: int, call: WitnessCall) -> None:
        # A call that was still in flight could otherwise record a claim after the saves were lost.
        if node.incarnation == incarnation or not lost_saves.is_incomplete(node):
            super()._execute(node, incarnation, call)


class OutageRun(SetupRun):
    takeover_ms = TAKEOVER_MS

    def _new_clients(self) -> InformedClients:
        return InformedClients(self, 3)

    def _run(self) -> None:
        self._begin()
        self._stop_faults()
        Outages(self).run()


class MoveRun(OutageRun):
    """A run with one move of the primary, during which a fault strikes."""

    def __init__(self, seed: int, trace: bool, setup: Setup, move: Move) -> None:
        super().__init__(100 * seed, trace, profiles.CALM._replace(small=0.0), setup)
        self.moves = Moves(self, move)

    def _run(self) -> None:
        self._begin()
        self._stop_faults()
        self.moves.run()


def run(seed: int, setup: Setup, trace: bool = False) -> Outcome:
    rng = Random(f"variant {seed}")
    # A multiple of 100 selects none of the variants with users, quotas or small histories.
    if setup.has_takeover and rng.random() < 0.5:
        simulation = OutageRun(100 * seed, trace, profiles.CALM._replace(small=0.0), setup)
    elif rng.random() < 0.15:
        simulation = LosingSetupRun(100 * seed, trace, _calmer(lost_saves.PROFILES[-1]), setup)
    elif setup.has_takeover and seed % 3 == 0:
        simulation = MoveRun(seed, trace, setup, Move.draw(rng, setup.nodes))
    else:
        simulation = SetupRun(seed, trace, _calmer(rng.choice(PROFILES)), setup)
    return simulation.run()._replace(seed=seed, history=[])


def _calmer(profile: Profile) -> Profile:
    """Return a profile that leaves a cluster healthy often enough for a takeover."""
    return profile._replace(hostile=profile.hostile / 8, stale=0.02, faults_ms=(800, 2_000))


def missing_events(setup: Setup, counts: Mapping[str, int]) -> list[str]:
    """Return what many runs of this setup must have exercised, but did not."""
    expected = [*COUNTED_STATES.values(), VERDICT, FALSE_VERDICT] if setup.has_takeover else []
    if setup.has_witness:
        expected.append(CLAIM)
    return [event for event in expected if not counts.get(event)]
