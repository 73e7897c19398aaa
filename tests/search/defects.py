"""The seeded defects that the search must find. Each is a context manager that removes a rule from the real core.

Only the search's tests and its command use this module. The search itself knows no defect.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

from simulator import defects as simulated
from simulator.defects import replaced
from simulator.witness import Witnesses

from food.core.failover.promotion_score import ScoreKeeper
from food.core.failover.rejoin import Rejoin
from food.core.failover.silence import Silence
from food.core.raft.local_metadata import MembershipId
from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.raft_node import RaftNode
from food.core.replica import Replica
from food.core.roles.lost_saves import LostSaves
from food.core.roles.transitions import TRANSITIONS, Event, RoleState
from food.core.two_nodes.survivor import Survivor
from food.core.two_nodes.witness import Witness
from food.shared.wire.witness import WitnessReply
from search.client_defects import CLIENT_DEFECTS


def while_calling(target, name, change):
    """Return a context manager under which `target.name` runs within the context manager `change()`."""

    def call(original, *args, **kwargs):
        with change():
            return original(*args, **kwargs)

    return replaced(target, name, call)


def always_permitted():
    return patch.object(Witness, "permits", lambda *_: True)


def nothing_is_pending():
    return patch.object(ReplicaState, "members_pending", False)


def only_own_claim_counts(original, self, members):
    claimant = original(self, members)
    return claimant if claimant == self._local.store else ""


def primary_records_over_a_claim(original, self, members):
    if self._wants_claim:
        return original(self, members)
    with patch.object(Witness, "_claimant", lambda *_: ""):
        return original(self, members)


def missing_record_is_created(original, self, call):
    self.records.setdefault(call.witness, (b"", 1))
    return original(self, call)


def renounced_in_memory_only(original, self, members):
    self._local.metadata = self._local.metadata._replace(renounced=MembershipId(members.number, members.cluster))


@contextmanager
def replies_precede_any_save():
    """Let a primary count its own entries before it saves them, which is harmless while the replies wait."""

    def ready(original, self, now_ms):
        if self.primary and self.primary.serving and not self.local.members_pending:
            self.primary.on_saved(now_ms)
        return original(self, now_ms)

    with replaced(Replica, "ready", ready), patch.object(Save, "delays_replies", False):
        yield


@contextmanager
def any_witness_counts():
    def with_own_id(original, self, members):
        return original(self, members._replace(witness=self._id))

    with replaced(Witness, "_own_record", with_own_id), replaced(Witness, "_next_record", with_own_id):
        yield


@contextmanager
def uncommitted_pair_counts_as_committed():
    def latest_pair(self):
        return self.log.members if len(self.voters) == 2 else self.log.members_at(self.commit)

    with (
        patch.object(ReplicaState, "committed_members", property(latest_pair)),
        while_calling(Survivor, "membership_without_peer", nothing_is_pending),
    ):
        yield


def failed_comparison_counts_as_a_claim(original, self, reply):
    call = self._call
    original(self, WitnessReply(reply.number, call.record, reply.revision) if call and call.record else reply)


def promise_forgotten_at_restart(original, self, recovered, *args):
    original(self, recovered._replace(promise=recovered.log.last.epoch), *args)


@contextmanager
def incomplete_store_renounces():
    """Let a store that has lost saves renounce as soon as it votes again, and let that override the witness."""

    def prepare_exit(original, self, now_ms):
        with patch.object(LostSaves, "is_incomplete", not self.raft.lost_saves.votes):
            return original(self, now_ms)

    def renounce(self, members):
        renounced = MembershipId(members.number, members.cluster)
        self._local.save_metadata(self._local.metadata._replace(renounced=renounced))

    def newest_memberships(original, self):
        return None if self._has_lost_membership() else original(self)

    def on_goodbye(self, sender, goodbye):
        self.on_renunciation(sender, goodbye.renounced)

    def permits(original, self, members):
        return original(self, members) or (self.renounced_number != members.number and self.has_peer_renounced(members))

    with (
        replaced(Replica, "prepare_exit", prepare_exit),
        replaced(LostSaves, "_newest_memberships", newest_memberships),
        patch.multiple(Witness, renounce=renounce, on_goodbye=on_goodbye),
        patch.multiple(Witness, may_have_gone_on_alone=lambda *_: False, awaited_first_reply=lambda *_: None),
        replaced(Witness, "permits", permits),
    ):
        yield


@contextmanager
def input_overtakes_the_queue():
    """Replay the input that has waited for a save only after the next iteration's own."""
    replay_waiting = Replica.replay_waiting

    def after_replay(original, self, now_ms):
        replay_waiting(self, now_ms)
        return original(self, now_ms)

    with patch.object(Replica, "replay_waiting", lambda *_: None), replaced(Replica, "ready", after_replay):
        yield


@contextmanager
def reply_overtakes_a_held_one():
    """Keep the replies from before an open save until its end, but send the later ones at once."""

    def delays_replies(original, self):
        return True

    def may_serve_during(original, self, save):
        with patch.object(Save, "delays_replies", property(real_rule)):
            return original(self, save)

    real_rule = Save.delays_replies.fget
    with replaced(Save, "delays_replies", delays_replies), replaced(Replica, "may_serve_during", may_serve_during):
        yield


OPEN_SAVE_DEFECTS = {
    "early_ack_names_unsaved_index": simulated.early_ack_names_unsaved_index,
    "older_epochs_round_confirmed": simulated.older_epochs_round_confirmed,
    "commit_passes_saved_index": simulated.commit_passes_saved_index,
    "every_save_is_open": simulated.every_save_is_open,
    "save_never_closes": simulated.save_never_closes,
    "input_overtakes_the_queue": input_overtakes_the_queue,
    "reply_overtakes_a_held_one": reply_overtakes_a_held_one,
}

FROM_SIMULATOR = (
    "a_later_process_is_not_noticed", "alone_in_memory_only", "alone_in_the_former_primarys_epoch",
    "alone_without_a_new_list", "alone_without_a_pair", "alone_without_proof", "committed_rejoin_reverted",
    "former_pair_not_in_quorum", "paired_under_different_lists",
)  # fmt: skip

DEFECTS = {
    "E1": lambda: replaced(ReplicaState, "__init__", promise_forgotten_at_restart),
    "E4": simulated.restart_keeps_leading,
    "P3": simulated.donor_not_awaited,
    "L2": simulated.matched_not_reset,
    "L4": simulated.old_epochs_entries_counted,
    "L5": replies_precede_any_save,
    "C3": simulated.read_without_a_round,
    "M4": lambda: while_calling(Replica, "change_members", nothing_is_pending),
    "T14": always_permitted,
    "T14_EXEMPTION": lambda: while_calling(Survivor, "exempt_peer_from_quorum", always_permitted),
    "T15": lambda: replaced(Witness, "_claimant", only_own_claim_counts),
    "T15_COMMITTED": uncommitted_pair_counts_as_committed,
    "T15_NEWER": lambda: patch.object(Witness, "_is_outdated", lambda *_: False),
    "T17": lambda: replaced(Witnesses, "execute", missing_record_is_created),
    "T17_ID": any_witness_counts,
    "T18": lambda: while_calling(Witness, "permits", lambda: patch.object(Witness, "renounced_number", 0)),
    "T18_SAVED": lambda: replaced(Witness, "renounce", renounced_in_memory_only),
    "T19": lambda: while_calling(Survivor, "membership_without_peer", nothing_is_pending),
    "T21": lambda: patch.object(Witness, "_is_confirmed", lambda *_: True),
    "failed_comparison_counts_as_a_claim": lambda: replaced(Witness, "on_reply", failed_comparison_counts_as_a_claim),
    "O13": lambda: patch.object(Rejoin, "is_overdue", lambda *_: False),
    **CLIENT_DEFECTS,
    **OPEN_SAVE_DEFECTS,
    **{name: simulated.DEFECTS[name] for name in FROM_SIMULATOR},
}

# The search does not find these reliably. tests/unit/core covers them.
HARDER_DEFECTS = {
    "incomplete_store_renounces": incomplete_store_renounces,
    "T16": lambda: replaced(Witness, "_next_record", primary_records_over_a_claim),
    "T18_PENDING": lambda: while_calling(Survivor, "renounce_before_exit", nothing_is_pending),
}


# --- Defects that take effect only in a takeover ---


def interim_commits_alone(original, self, now_ms):
    original(self, now_ms)
    if self.primary and self.takeover.is_interim:
        self.primary.commit_and_reply(self.local.log.last.index)


def interim_needs_no_votes(original, self, *args):
    if self._observer.state.is_interim and self.candidate and self.candidate.epoch:
        self.candidate.won = True
    original(self, *args)


def silence_replaces_the_claim(original, self, now_ms):
    return self.suspected_peer() or original(self, now_ms)


def silence_counts_as_fencing(original, self, members):
    original(self, members)
    if self.dropped_peer:
        for observer in self._pair._observers:
            observer.on_peer_fenced(self.dropped_peer)


def step_down_disarms():
    table = TRANSITIONS[Event.STEP_DOWN]
    return simulated.stepping_down_disarms([old for old, new in table.items() if new is RoleState.ARMED_BACKUP])


def leaving_primary_claims(original, self, now_ms):
    original(self, now_ms)
    if self.leadership.state.is_leaving and self.survivor.is_peer_gone(now_ms):
        is_takeover = self.survivor.is_peer_only_suspected(now_ms)
        self.witness.tick(now_ms, wants_claim=True, is_serving=self.role == "primary", is_takeover=is_takeover)


NO_SUSPENSION = {state: state for state in TRANSITIONS[Event.SUSPEND]}
TAKEOVER_DEFECTS = {
    "leaving_primary_claims": lambda: replaced(Replica, "_tick_witness", leaving_primary_claims),
    "demote_disarms_despite_a_fault": lambda: patch.object(Silence, "_failed_nodes", lambda *_: set()),
    "refused_primary_keeps_serving": lambda: patch.dict(TRANSITIONS[Event.SUSPEND], NO_SUSPENSION),
    "replaced_primary_keeps_its_score": lambda: patch.object(ScoreKeeper, "on_replaced", lambda *_: None),
    "step_down_disarms": step_down_disarms,
    "any_reply_counts": simulated.any_reply_counts,
    "no_probation": simulated.no_probation,
    "probation_never_ends": simulated.probation_never_ends,
    "full_disk_keeps_leading": lambda: patch.object(ScoreKeeper, "has_peer_with_space", lambda *_: False),
    "interim_commits_alone": lambda: replaced(Replica, "saved", interim_commits_alone),
    "interim_needs_no_votes": lambda: replaced(RaftNode, "end_election_if_decided", interim_needs_no_votes),
    "silence_replaces_the_claim": lambda: replaced(Survivor, "_dispensable_peer", silence_replaces_the_claim),
    "silence_counts_as_fencing": lambda: replaced(Survivor, "on_continue_alone", silence_counts_as_fencing),
}


@contextmanager
def _unasserted(defect):
    """Apply a defect without the core's assertion of the right to continue alone, so that only harm can reveal it."""
    with defect(), patch.object(Survivor, "_assert_right_to_continue", lambda _: None):
        yield


for _defects in (DEFECTS, HARDER_DEFECTS, TAKEOVER_DEFECTS):
    _defects.update({name: partial(_unasserted, defect) for name, defect in _defects.items()})


# --- Where the tests look first for each defect, which only saves time ---

_DEFECTS_BY_CONFIGURATION = {
    "three": (
        "E1",
        "E4",
        "P3",
        "L2",
        "L4",
        "C3",
        *OPEN_SAVE_DEFECTS,
        *CLIENT_DEFECTS.keys() - {"learner_confirms_reads"},
    ),
    "pair": set(FROM_SIMULATOR) - {"former_pair_not_in_quorum"},
    "pair-and-learner": ("former_pair_not_in_quorum",),
    "witness": ("T21",),
    "witness-and-lies": ("T17", "T17_ID", "T18", "T19"),
    "takeover-three": ("interim_commits_alone", "interim_needs_no_votes", "full_disk_keeps_leading"),
    "takeover-and-learner": ("M4", "learner_confirms_reads"),
}


def configuration_for(defect: str) -> str:
    return next((name for name, defects in _DEFECTS_BY_CONFIGURATION.items() if defect in defects), "takeover-two")
