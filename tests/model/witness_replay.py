"""Run the steps of a counterexample on a real pair that has a witness, while Pacemaker lies."""

from __future__ import annotations

from simulator.witness import witnessed_pair

from food.core.raft.messages import Goodbye
from food.core.two_nodes.witness import CALL_INTERVAL_MS
from food.shared.wire.witness import NO_WITNESS, UNKNOWN_WITNESS, unpack_record
from model.replay import Replay, peer_of

CALLS_MAX = 3  # a read, a compare-and-set that fails because the record has changed, and one that succeeds


class WitnessReplay(Replay):
    """A replay in which a node that needs permission also asks the witness, whether or not the model's step does."""

    def __init__(self, steps):
        self._late_replies, self._goodbyes = {}, {}  # by recipient
        super().__init__(steps, lies=True)

    def _new_pair(self):
        sim = witnessed_pair()
        sim.witnesses.add()
        return sim

    def _call(self, name):
        """Carry out a node's next call to the witness, and return the call and its reply; both None if none is due."""
        node = self.sim.node(name)
        call = node.running.witness.start_due_call(node.now + CALL_INTERVAL_MS)
        return call, call and self.sim.witnesses.execute(call)

    def _receive(self, name, reply):
        node = self.sim.node(name)
        node.running.witness.on_reply(reply)
        node.running.witness._called_ms = None  # the next call is due without the passage of time

    def _ask_for_permission(self, name):
        """Deliver the peer's goodbye and the reply to an earlier claim, and carry out the calls that remain."""
        if goodbye := self._goodbyes.pop(name, None):
            self.sim.deliver_late(goodbye)
        if reply := self._late_replies.pop(name, None):
            self._receive(name, reply)
        for _ in range(CALLS_MAX):
            self._tick(name)
            if reply := self._call(name)[1]:
                self._receive(name, reply)
        self._tick(name)

    def _prove(self, name, _):
        super()._prove(name, True)
        super()._prove(name, False)

    # --- The model's steps ---

    def _restart(self, name, _):
        self._late_replies.pop(name, None)
        super()._restart(name, 0)

    def _claim(self, name, witness):
        """Make the node claim, which takes a promotion unless it leads, and delay the reply."""
        self._parameters[name] = f"w{witness}"
        self.sim.node(name).change_environment(witness=f"w{witness}")
        leads = self.sim.replica(name).primary is not None
        self._prove(name, False)
        if not leads:
            self._promote(name)
            self._tick(name)
        for _ in range(CALLS_MAX):
            call, reply = self._call(name)
            if call and call.record and call.record == reply.record and unpack_record(call.record).claimant:
                self._late_replies[name] = reply
                break
            if reply:
                self._receive(name, reply)
        if not leads:
            self._demote(name)

    def _record_number(self, name, _):
        self._tick(name)
        for _ in range(CALLS_MAX):
            if reply := self._call(name)[1]:
                self._receive(name, reply)

    def _lose_record(self, name, _):
        del self.sim.witnesses.records[self._parameters[name]]

    def _renounce(self, name, _):
        self._exchange_poll(name)  # the core renounces only to a peer that has just replied
        node = self.sim.node(name)
        node.change_environment(witness=UNKNOWN_WITNESS)  # a member that cannot use its witness renounces in any role
        node.stop()
        self._goodbyes |= {peer_of(name): sent for sent in self.sim.wire if isinstance(sent.message, Goodbye)}
        self._deliver((), ())
        self._restart(name, 0)
        if peer_of(name) not in self._goodbyes:  # an evicted peer gets none (T9), but poll replies tell it too
            self._exchange_poll(peer_of(name))

    def _renew(self, name, witness):
        if primary := self.sim.replica(name).primary:
            primary.renew_membership(f"w{witness}" if witness else NO_WITNESS)
            self.sim.node(name).run_iteration()

    def _continue_alone(self, name, is_true):
        super()._continue_alone(name, is_true)
        self._ask_for_permission(name)

    _exempt_peer = _continue_alone

    def _elect_alone(self, name, is_true):
        super()._elect_alone(name, is_true)
        self._ask_for_permission(name)
