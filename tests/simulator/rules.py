"""The rules that tests/simulator/invariants.py checks, each with its text and its source.

E1, P2, L3 and so on are the numbers in protocol.md, which also names the papers. Raft and VSR are cited by
section, and Ongaro's dissertation as Raft D.
"""

from __future__ import annotations

from typing import NamedTuple


class Rule(NamedTuple):
    sentence: str
    source: str

    def __str__(self) -> str:
        return f"{self.sentence} [{self.source}]"


# --- Epochs ---

PROMISE_RISES = Rule("the promise only rises", "E1; Raft 5.1; VSR 4.2, view-number")
FIRST_COME = Rule("each epoch number is promised once: the promised number rises", "E2")
PROMISE_DURABLE = Rule("the promise is durable at the end of a loop iteration", "E1; Raft figure 2, votedFor")
PROMISE_FIRST = Rule("the promise is durable before any message that depends on it is sent", "E1; Raft 5.1")
PROMISE_KEPT = Rule("a reported promise survives a restart", "E1; Raft 5.1")
STEPS_DOWN = Rule("a member steps down before it replies to a newer Seal", "E5; Raft 5.1")
BACKUP_AT_START = Rule("a primary that restarts is a backup", "E4")
LEADS_OWN_EPOCH = Rule("only the candidate leads its epoch", "E2")
LEADS_PROMISED = Rule("a primary leads only the epoch that it has promised", "E1")
ONE_LEADER = Rule("one process leads an epoch", "E4; Raft 5.2, election safety")
ONE_NUMBER = Rule("no two epochs with a primary share a number", "E2")
ONE_ROLE = Rule("one role at a time", "food/core/raft_node.py")
ONLY_PRIMARY_PUBLISHES = Rule("only a primary publishes, in its own epoch", "Raft figure 2, leaders")
SEALED_BY_MAJORITY = Rule("a majority durably promised an epoch before it is led", "E1, E3; Raft 5.2")

# --- Log ---

SAME_ENTRY = Rule("log matching: one position, one entry", "L1; Raft 5.3")
SAME_PREFIX = Rule("log matching: an equal position means an equal prefix", "L1; Raft 5.3")
NO_HOLES = Rule("the log has no gaps", "L1; Raft 5.3")
EPOCHS_RISE = Rule("epochs never fall along a log", "L1; Raft 5.3")
BARRIER_FIRST = Rule("the first entry of an epoch is its barrier", "P5; Raft 8, no-op")
NO_CUT = Rule("no truncation at or below the commit index", "L3")
COMMITTED_STAYS = Rule("a committed entry is never truncated", "L3; Raft 5.4.3")
DISK_IS_MEMORY = Rule("the log in memory equals the log on disk after a loop iteration", "L5; food/core/raft/ready.py")
SAVED_COMMIT = Rule("the saved commit index is in the saved log", "L6")
SEALED_IS_DURABLE = Rule("the log position in a Sealed message is durable", "L5; VSR 4.2, do-view-change")

# --- Commit ---

LEADER_COMPLETE = Rule("leader completeness: a new primary has every committed entry", "P2, P3; Raft 5.4.3")
LATE_COMMIT = Rule("leader completeness: what an older epoch commits late is in the newer primary's log", "P3")
HELD_BY_MAJORITY = Rule("a committed entry is on the disks of a majority", "E3, L5; Raft 5.3")
OWN_EPOCH_COUNTED = Rule("a primary counts replicas only for entries of its own epoch", "L4; Raft 5.4.2, figure 8")
ONE_COMMITTED = Rule("all nodes commit the same entry at an index", "Raft 5.4.3, state machine safety")
COMMIT_DENSE = Rule("entries are committed in order, without gaps", "Raft 5.3")
COMMIT_RISES = Rule("the commit index only rises", "Raft figure 2, commitIndex")
COMMIT_MATCHED = Rule("commit <= matched", "L2")
ACK_MATCHED = Rule("an Ack covers only entries in the primary's log", "L2")
ACK_DURABLE = Rule("acknowledged entries are durable", "L5; Raft 5.3")
ACK_PROMISED = Rule("an Ack carries the promised epoch", "E7; Raft 5.1")
ACK_ROUND = Rule("an Ack confirms only a read round that its epoch's primary has begun", "C3, L5")
SAVE_CLOSES = Rule("a node is silent once its save has been in flight for 100 ms", "L5")
APPLIED_COMMIT = Rule("applied <= commit <= last", "L6; Raft figure 2")
REPLY_DURABLE = Rule("a reply leaves only while all that this node has promised or applied is durable", "L5")
NOT_PAST_COMMIT = Rule("after a restart the state is replayed up to the saved commit index, never past it", "L6")
STATE_IS_FOLD = Rule("the state equals the log replayed up to the applied index", "Raft 2, state machines")
STATES_AGREE = Rule("all states are the same at one index", "D1; Raft 5.4.3, state machine safety")
RIGHTLY_OUTVOTED = Rule("only a corrupted state is outvoted", "D1")

# --- Snapshots ---

SNAPSHOT_ABOVE = Rule("a snapshot is installed only above the commit index", "S1; Raft 7")
SNAPSHOT_COMMITTED = Rule("a snapshot holds only what is committed", "Raft 7; Raft D 5.1")
CHUNKS_APART = Rule("chunks of two snapshots never mix", "S3")
SNAPSHOT_IS_FOLD = Rule("a snapshot equals the log replayed up to its position, sessions included", "S2; Raft D 6.3")
SNAPSHOT_LIST = Rule("a snapshot carries its member list", "S2; Raft D 4, 5.1")

# --- Members ---

BOOTSTRAP_IS_ONE = Rule("the bootstrap membership has number 1", "M7")
LIST_NUMBER = Rule("within a cluster, the membership number rises by one", "M3")
ONE_STORE = Rule("consecutive memberships differ by one store", "M3; Raft D 4.1")
OVERLAP = Rule("the majorities of consecutive memberships overlap", "M3; Raft D 4.1")
AS_REQUESTED = Rule("a membership change is one that an operator requested for that membership", "M9")
ONE_CHANGE_AT_A_TIME = Rule(
    "a membership is appended only after the previous one and this epoch's barrier are committed",
    "M4; Raft D 4.1 and its erratum",
)
ALONE_AFTER_TERMINATION = Rule(
    "one of two members continues alone only after its paired process has terminated", "T1, T2"
)
EVICTED_WAITS = Rule("a wrongly evicted process does not continue alone if it can know of the eviction", "T9, T10")
REJOIN_REVERTED = Rule("a rejoin is reverted only while its membership is uncommitted", "T7")
BOTH_OLD = Rule("both stores of a two-member list are needed until the next membership is committed", "T6")
LIST_SAVED = Rule("a member list is saved before it is published", "M5")
CONFIRMED_IS_COMMITTED = Rule("a membership that is confirmed to an operator is committed", "M9")
CONFIRMED_IS_APPLIED = Rule("a confirmed membership contains the requested change", "M9")
SAME_MEMBERSHIP = Rule("the current membership is the same on all nodes", "M2")

# --- Clients ---

ACKED_IS_COMMITTED = Rule("an acknowledged write is committed", "C1")
SERVED_AFTER_BARRIER = Rule("nothing is served before the barrier is committed", "P5; Raft 8; Raft D 6.4")
RESULT_STAYS = Rule("a client session's result never changes", "C2; Raft D 6.3; VSR 4.1, client-table")
SESSION_KNOWN = Rule("a session that is neither evicted nor closed is known", "C2; Raft D 6.3")
READ_LATEST = Rule("a linearizable read returns at least the latest acknowledged write", "C3; Raft D 6.4")
STALE_IS_PAST_STATE = Rule("a stale read returns some past state", "guarantees.md")

# --- The log's version, watches, older revisions and leases ---

VERSION_KNOWN = Rule("every member supports the log version", "V1")
EVERY_EVENT_ONCE = Rule("a watch receives each change once, in order, and in whole revisions", "W1")
HISTORY_SERVED = Rule("a node reports as compacted only what is missing from its history", "W2")
OLDER_REVISION = Rule("a read at an older revision returns the state of that revision", "W3")
LEASE_KEPT = Rule("a lease does not expire within a TTL that was confirmed to its holder", "K1, K2, K4")
RENEWED_BY_THE_PRIMARY = Rule("a primary that was replaced confirms no renewal", "K3")

RULES = {name: rule for name, rule in list(globals().items()) if isinstance(rule, Rule)}
ONLY_WHAT_IS_ALLOWED = Rule("a user receives what its roles allow, and nothing after a revocation", "U2")
