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
    "unit/core/raft/test_divergence.py",
    "unit/core/integrity/test_differing_pair.py",
)


class DefectSeed(NamedTuple):
    seed: int
    profile: str | None
    rule: str


def scripted(defect: str) -> bool:
    """Return whether a script exposes the defect, by searching the scripts' tables of (script, "defect") pairs."""
    tests = Path(__file__).resolve().parent.parent
    return any(f', "{defect}"),' in (tests / name).read_text() for name in SCRIPTS)


DEFECT_SEEDS: dict[str, DefectSeed] = {
    "half_is_enough_for_even_lists": DefectSeed(2, None, "Violation: a committed entry is on the disks of a major"),
    "same_number_promised_twice": DefectSeed(3, None, "Violation: each epoch number is promised once: the prom"),
    "promise_not_saved": DefectSeed(0, None, "Violation: the promise is durable before any message th"),
    "restart_keeps_leading": DefectSeed(1, None, "Violation: a primary that restarts is a backup"),
    "sealed_without_stepping_down": DefectSeed(1, None, "Violation: a member steps down before it replies to a n"),
    "rolled_back_store_votes": DefectSeed(6, None, "Violation: liveness: the returned node does not rejoin "),
    "seal_quorum_below_majority": DefectSeed(2, None, "Violation: a majority durably promised an epoch before "),
    "older_epochs_followed": DefectSeed(1, None, "Violation: an Ack carries the promised epoch"),
    "only_starts_compared": DefectSeed(11, "churn", "Violation: liveness: not every node is a member within "),
    "bootstrap_with_a_node_missing": DefectSeed(3, None, "Violation: liveness: not every client is served within "),
    "bootstrap_despite_existing_log": DefectSeed(1, None, "Violation: leader completeness: a new primary has every"),
    "promise_prevents_bootstrap": DefectSeed(0, None, "Violation: liveness: not every client is served within "),
    "donor_not_awaited": DefectSeed(1, None, "Violation: leader completeness: a new primary has every"),
    "old_epochs_entries_counted": DefectSeed(3, None, "Violation: a primary counts replicas only for entries o"),
    "served_before_the_barrier": DefectSeed(3, None, "Violation: nothing is served before the barrier is comm"),
    "read_before_the_barrier": DefectSeed(4, None, "Violation: nothing is served before the barrier is comm"),
    "matched_not_reset": DefectSeed(1, None, "Violation: an Ack covers only entries in the primary's "),
    "unmatched_entries_committed": DefectSeed(11, None, "Violation: commit <= matched"),
    "every_append_cuts_the_tail": DefectSeed(0, None, "AssertionError: "),
    "previous_position_not_compared": DefectSeed(
        23, "usual", "Violation: log matching: an equal position means an equ"
    ),
    "unmatched_entries_acknowledged": DefectSeed(1, None, "Violation: an Ack covers only entries in the primary's "),
    "cut_in_memory_only": DefectSeed(1, None, "Violation: the log has no gaps"),
    "counted_before_its_own_save": DefectSeed(8, None, "Violation: a committed entry is on the disks of a major"),
    "acknowledged_before_the_save": DefectSeed(0, None, "Violation: the promise is durable before any message th"),
    "replayed_past_the_commit": DefectSeed(1, None, "Violation: after a restart the state is replayed up to "),
    "sessions_outside_the_snapshot": DefectSeed(2, None, "Violation: a snapshot equals the log replayed up to its"),
    "snapshot_chunks_mixed": DefectSeed(10, "usual", "Violation: chunks of two snapshots never mix"),
    "results_outside_the_snapshot": DefectSeed(1, None, "Violation: the state equals the log replayed up to the "),
    "revision_outside_the_snapshot": DefectSeed(2, None, "Violation: the state equals the log replayed up to the "),
    "list_outside_the_snapshot": DefectSeed(2, None, "Violation: a snapshot carries its member list"),
    "suffix_of_another_epoch_kept": DefectSeed(1, None, "Violation: an Ack covers only entries in the primary's "),
    "half_installed_snapshot": DefectSeed(46, "churn", "ValueError: state hash 28107b8db03c3150 of 5 keys, expe"),
    "failed_save_ignored": DefectSeed(3, None, "Violation: acknowledged entries are durable"),
    "early_ack_names_unsaved_index": DefectSeed(0, "saves", "Violation: acknowledged entries are durable"),
    "older_epochs_round_confirmed": DefectSeed(23, "saves", "Violation: an Ack confirms only a read round that its e"),
    "commit_passes_saved_index": DefectSeed(0, "saves", "Violation: a reply leaves only while all that this node"),
    "every_save_is_open": DefectSeed(0, "saves", "Violation: a reply leaves only while all that this node"),
    "save_never_closes": DefectSeed(0, "saves", "Violation: a node is silent once its save has been in f"),
    "voters_taken_from_corosync": DefectSeed(6, None, "Violation: a majority durably promised an epoch before "),
    "list_published_before_its_save": DefectSeed(0, None, "Violation: a member list is saved before it is publishe"),
    "members_identified_by_node": DefectSeed(18, None, "Violation: liveness: the returned node does not rejoin "),
    "membership_confirmed_before_commit": DefectSeed(
        2, None, "Violation: a membership that is confirmed to an operato"
    ),
    "later_sequences_do_not_wait": DefectSeed(0, None, "Violation: the state equals the log replayed up to the "),
    "duplicates_get_a_new_result": DefectSeed(3, None, "Violation: a client session's result never changes"),
    "revision_rises_with_every_entry": DefectSeed(0, None, "Violation: the state equals the log replayed up to the "),
    "duplicates_applied_again": DefectSeed(3, None, "Violation: the state equals the log replayed up to the "),
    "a_key_forgotten_on_one_node": DefectSeed(0, None, "Violation: the state equals the log replayed up to the "),
    "rows_not_hashed_again": DefectSeed(8, "flips", "Violation: a flipped bit is found and repaired"),
    "damaged_row_flushed": DefectSeed(14, "flips", "Violation: damage in memory never reaches the disk"),
    "damaged_disk_quarantined": DefectSeed(0, "flips", "AssertionError: "),
    "reloaded_from_an_unverified_disk": DefectSeed(
        0, "flips", "Violation: the last copy that verifies is never overwri"
    ),
    "pair_commits_on_one_disk": DefectSeed(0, "loss", "Violation: a committed entry is on the disks of a major"),
    "each_operation_has_a_revision": DefectSeed(51, None, "Violation: the state equals the log replayed up to the "),
    "then_and_else_both_run": DefectSeed(51, None, "Violation: the state equals the log replayed up to the "),
    "reads_before_it_writes": DefectSeed(51, None, "Violation: the state equals the log replayed up to the "),
    "retried_transaction_loses_results": DefectSeed(
        51, None, "Violation: the state equals the log replayed up to the "
    ),
    "a_key_is_created_by_every_write": DefectSeed(50, None, "Violation: the state equals the log replayed up to the "),
    "watches_deliver_nothing": DefectSeed(51, None, "Violation: liveness: a watch does not deliver its event"),
    "watch_authorized_only_at_start": DefectSeed(192, None, "Violation: a user receives what its roles allow, and no"),
    "writes_not_authorized": DefectSeed(150, None, "Violation: the state equals the log replayed up to the "),
    "alone_without_proof": DefectSeed(2, "pair", "AssertionError: nothing proves the peer's end (T2)"),
    "termination_of_unseen_process_counts": DefectSeed(
        20, "pair", "AssertionError: Pacemaker proves only the end of a proc"
    ),
    "a_newer_fencing_is_proof_enough": DefectSeed(
        12, "pair", "Violation: one of two members continues alone only afte"
    ),
    "alone_in_memory_only": DefectSeed(1, "pair", "Violation: the saved commit index is in the saved log"),
    "alone_without_a_new_list": DefectSeed(1, "pair", "Violation: a committed entry is on the disks of a major"),
    "alone_in_the_former_primarys_epoch": DefectSeed(9, "pair", "AssertionError: "),
    "sole_member_leads_at_once": DefectSeed(5, "pair", "Violation: log matching: one position, one entry"),
    "any_stop_counts": DefectSeed(110, "pair", "Violation: one of two members continues alone only afte"),
    "another_operation_is_enough": DefectSeed(110, "pair", "Violation: one of two members continues alone only afte"),
    "fenced_although_it_never_left_corosync": DefectSeed(
        12, "pair", "Violation: one of two members continues alone only afte"
    ),
    "not_fenced_once_its_corosync_is_back": DefectSeed(
        1, "pair", "Violation: liveness: the survivor does not continue alo"
    ),
}
