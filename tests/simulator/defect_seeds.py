"""The run that exposes each seeded defect: its seed, its profile (None: drawn from the seed), and the violated rule.

`tests/simulator/simulate --defects` writes this table. Run it again if a change to the core or the simulator makes a
defect's test fail, because the seed then produces a different run. Scripts cover the defects that random runs expose
too rarely.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

SCRIPTS = (
    "simulator/test_broken_rules.py",
    "simulator/test_applications.py",
    "simulator/test_two_members.py",
    "unit/core/test_divergence.py",
)


class Shown(NamedTuple):
    seed: int
    profile: str | None
    rule: str


def scripted(defect: str) -> bool:
    """Return whether a script exposes the defect, by searching the scripts' tables of (script, "defect") pairs."""
    tests = Path(__file__).resolve().parent.parent
    return any(f', "{defect}"),' in (tests / name).read_text() for name in SCRIPTS)


SHOWN: dict[str, Shown] = {
    "half_is_enough_for_even_lists": Shown(0, None, "Violation: what is committed is on the disks of W membe"),
    "same_number_promised_twice": Shown(1, None, "Violation: first come for a number: the promised number"),
    "promise_not_saved": Shown(0, None, "Violation: the promise is durable before anything that "),
    "restart_keeps_leading": Shown(0, None, "Violation: a primary that restarts is a backup"),
    "seal_answered_without_stepping_down": Shown(1, None, "Violation: a member steps down before it answers a newe"),
    "rolled_back_store_votes": Shown(28, None, "Violation: liveness: not every node is a member within "),
    "pairs_that_merely_add_up": Shown(2, None, "Violation: a majority durably promised an epoch before "),
    "older_epochs_followed": Shown(0, None, "AssertionError: "),
    "only_starts_compared": Shown(2, "churn", "Violation: liveness: not every node is a member within "),
    "founded_with_a_node_missing": Shown(3, None, "Violation: liveness: not every client is served within "),
    "founded_although_a_log_is_there": Shown(17, None, "Violation: leader completeness: what was committed is i"),
    "a_promise_ends_blankness": Shown(2, None, "Violation: liveness: not every client is served within "),
    "donor_not_awaited": Shown(1, None, "Violation: leader completeness: what was committed is i"),
    "old_epochs_entries_counted": Shown(0, None, "Violation: only entries of the own epoch are counted"),
    "served_before_the_barrier": Shown(1, None, "Violation: nothing is served before the barrier is comm"),
    "read_before_the_barrier": Shown(1, None, "Violation: nothing is served before the barrier is comm"),
    "matched_not_reset": Shown(1, None, "Violation: an Ack speaks only of what the primary's log"),
    "commit_up_to_what_is_held": Shown(3, None, "Violation: commit <= matched"),
    "every_append_cuts_the_tail": Shown(0, None, "AssertionError: "),
    "what_stands_before_is_not_compared": Shown(10, "usual", "Violation: log matching: an equal position means an equ"),
    "what_is_held_is_acknowledged": Shown(0, None, "Violation: an Ack speaks only of what the primary's log"),
    "cut_in_memory_only": Shown(4, None, "Violation: no holes"),
    "counted_before_its_own_save": Shown(8, None, "Violation: what is committed is on the disks of W membe"),
    "acknowledged_before_the_save": Shown(0, None, "Violation: the promise is durable before anything that "),
    "replayed_past_the_commit": Shown(0, None, "Violation: after a restart the state is replayed up to "),
    "sessions_outside_the_snapshot": Shown(0, None, "Violation: a snapshot is the fold of the log up to its "),
    "pieces_of_snapshots_mixed": Shown(3, None, "Violation: pieces of two snapshots never mix"),
    "results_outside_the_snapshot": Shown(0, None, "Violation: a snapshot is the fold of the log up to its "),
    "revision_outside_the_snapshot": Shown(0, None, "Violation: the state is the fold of the log up to appli"),
    "list_outside_the_snapshot": Shown(38, None, "Violation: a snapshot carries its member list"),
    "suffix_of_another_epoch_kept": Shown(0, None, "Violation: an Ack speaks only of what the primary's log"),
    "half_installed_snapshot": Shown(47, "calm", "ValueError: state hash 63b2b7aa16e4376e of 5 rows, expe"),
    "went_on_after_a_failed_save": Shown(3, None, "Violation: what an Ack speaks of is durable"),
    "corosync_says_who_votes": Shown(6, None, "Violation: a majority durably promised an epoch before "),
    "list_published_before_its_save": Shown(0, None, "Violation: a member list is saved before it is publishe"),
    "a_node_votes_whatever_its_disk": Shown(20, None, "Violation: no two epochs that are led share a number"),
    "list_answered_at_its_append": Shown(0, None, "Violation: a list that an operator is told of is commit"),
    "later_sequences_do_not_wait": Shown(0, None, "Violation: the state is the fold of the log up to appli"),
    "duplicates_get_a_new_result": Shown(1, None, "Violation: a client session's result never changes"),
    "revision_rises_with_every_entry": Shown(0, None, "Violation: the state is the fold of the log up to appli"),
    "duplicates_applied_again": Shown(1, None, "Violation: the state is the fold of the log up to appli"),
    "a_key_forgotten_on_one_node": Shown(1, None, "Violation: the state is the fold of the log up to appli"),
    "each_operation_has_a_revision": Shown(51, None, "Violation: the state is the fold of the log up to appli"),
    "then_and_else_both_run": Shown(51, None, "Violation: the state is the fold of the log up to appli"),
    "reads_before_it_writes": Shown(51, None, "Violation: the state is the fold of the log up to appli"),
    "a_repeated_transaction_learns_nothing": Shown(51, None, "Violation: the state is the fold of the log up to appli"),
    "a_key_is_created_by_every_write": Shown(50, None, "Violation: a watch is told each change once, in order, "),
    "watches_tell_nothing": Shown(50, None, "Violation: liveness: a watch does not tell what has cha"),
    "writes_are_not_judged": Shown(150, None, "Violation: the state is the fold of the log up to appli"),
    "a_watch_is_judged_only_at_its_beginning": Shown(
        156, None, "Violation: a user is told what its roles allow, and not"
    ),
    "alone_without_proof": Shown(2, "pair", "Violation: one of two goes on alone only after the end "),
    "alone_without_a_pair": Shown(1, "pair", "Violation: one of two goes on alone only after the end "),
    "paired_under_different_lists": Shown(10, "pair", "Violation: no two epochs that are led share a number"),
    "a_later_process_is_not_noticed": Shown(14, "pair", "Violation: one of two goes on alone only after the end "),
    "an_end_without_a_beginning": Shown(20, "pair", "Violation: one of two goes on alone only after the end "),
    "a_node_that_left_counts_as_fenced": Shown(17, "pair", "Violation: one of two goes on alone only after the end "),
    "a_newer_fencing_is_proof_enough": Shown(1, "pair", "Violation: one of two goes on alone only after the end "),
    "alone_in_memory_only": Shown(0, "pair", "Violation: the saved commit index is in the saved log"),
    "alone_without_a_new_list": Shown(0, "pair", "Violation: what is committed is on the disks of W membe"),
    "alone_in_the_former_primarys_epoch": Shown(48, "pair", "AssertionError: "),
    "a_list_of_one_leads_at_once": Shown(3, "pair", "Violation: log matching: one position, one entry"),
    "the_former_two_are_not_asked": Shown(7, "pair", "Violation: until it is committed, a list that follows a"),
    "taken_back_at_any_time": Shown(37, "pair", "Violation: one of two goes on alone only after the end "),
    "any_stop_counts": Shown(48, "pair", "Violation: one of two goes on alone only after the end "),
    "another_operation_is_enough": Shown(48, "pair", "Violation: one of two goes on alone only after the end "),
    "fenced_although_it_never_left_corosync": Shown(
        1, "pair", "Violation: one of two goes on alone only after the end "
    ),
    "not_fenced_once_its_corosync_is_back": Shown(2, "pair", "Violation: liveness: the survivor does not go on alone "),
}
