"""The rules that tests/simulator/invariants.py checks, each with its text and its source.

E1, P2, L3 and so on are the numbers in food/core/PROTOCOL.md, which also names the papers. Raft and VSR are cited by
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
FIRST_COME = Rule("first come for a number: the promised number rises", "E2")
PROMISE_DURABLE = Rule("the promise is durable when the turn ends", "E1; Raft figure 2, votedFor")
PROMISE_FIRST = Rule("the promise is durable before anything that speaks of it leaves", "E1; Raft 5.1")
PROMISE_KEPT = Rule("what a store said it promised it still promises after a restart", "E1; Raft 5.1")
STEPS_DOWN = Rule("a member steps down before it answers a newer Seal", "E5; Raft 5.1")
BACKUP_AT_START = Rule("a primary that restarts is a backup", "E4")
LEADS_OWN_EPOCH = Rule("only the candidate leads its epoch", "E2")
LEADS_PROMISED = Rule("a primary leads only what it promised itself", "E1")
ONE_LEADER = Rule("one process leads an epoch", "E4; Raft 5.2, election safety")
ONE_NUMBER = Rule("no two epochs that are led share a number", "E2")
ONE_ROLE = Rule("one role at a time", "food/core/replica.py")
ONLY_PRIMARY_PUBLISHES = Rule("only a primary publishes, in its own epoch", "Raft figure 2, leaders")
SEALED_BY_MAJORITY = Rule("a majority durably promised an epoch before it is led", "E1, E3; Raft 5.2")

# --- Log ---

SAME_ENTRY = Rule("log matching: one position, one entry", "L1; Raft 5.3")
SAME_PREFIX = Rule("log matching: an equal position means an equal prefix", "L1; Raft 5.3")
NO_HOLES = Rule("no holes", "L1; Raft 5.3")
EPOCHS_RISE = Rule("epochs never fall along a log", "L1; Raft 5.3")
BARRIER_FIRST = Rule("the first entry of an epoch is its barrier", "P5; Raft 8, no-op")
NO_CUT = Rule("no truncation at or below the commit index", "L3")
COMMITTED_STAYS = Rule("an entry that was committed is never cut", "L3; Raft 5.4.3")
DISK_IS_MEMORY = Rule("memory is never behind the disk, nor ahead after a turn", "L5; food/core/ready.py")
SAVED_COMMIT = Rule("the saved commit index is in the saved log", "L6")
SEALED_IS_DURABLE = Rule("what a member says it holds is durable", "L5; VSR 4.2, do-view-change")

# --- Commit ---

LEADER_COMPLETE = Rule("leader completeness: what was committed is in the log", "P2, P3; Raft 5.4.3")
LATE_COMMIT = Rule("leader completeness: what an older epoch commits late is in the newer primary's log", "P3")
HELD_BY_MAJORITY = Rule("what is committed is on the disks of W members", "E3, L5; Raft 5.3")
OWN_EPOCH_COUNTED = Rule("only entries of the own epoch are counted", "L4; Raft 5.4.2, figure 8")
ONE_COMMITTED = Rule("one committed entry an index, on every node", "Raft 5.4.3, state machine safety")
COMMIT_DENSE = Rule("what is committed stands behind what was committed", "Raft 5.3")
COMMIT_RISES = Rule("the commit index only rises", "Raft figure 2, commitIndex")
COMMIT_MATCHED = Rule("commit <= matched", "L2")
ACK_MATCHED = Rule("an Ack speaks only of what the primary's log holds", "L2")
ACK_DURABLE = Rule("what an Ack speaks of is durable", "L5; Raft 5.3")
ACK_PROMISED = Rule("an Ack is of the epoch that is promised", "E7; Raft 5.1")
APPLIED_COMMIT = Rule("applied <= commit <= last", "L6; Raft figure 2")
NOT_PAST_COMMIT = Rule("after a restart the state is replayed up to the saved commit index, never past it", "L6")
STATE_IS_FOLD = Rule("the state is the fold of the log up to applied", "Raft 2, state machines")
STATES_AGREE = Rule("all states are the same at one index", "D1; Raft 5.4.3, state machine safety")
RIGHTLY_OUTVOTED = Rule("only a state that is wrong is outvoted", "D1")

# --- Snapshots ---

SNAPSHOT_ABOVE = Rule("a snapshot is installed only above the commit index", "S1; Raft 7")
SNAPSHOT_COMMITTED = Rule("a snapshot holds only what is committed", "Raft 7; Raft D 5.1")
PIECES_APART = Rule("pieces of two snapshots never mix", "S3")
SNAPSHOT_IS_FOLD = Rule("a snapshot is the fold of the log up to its position, sessions included", "S2; Raft D 6.3")
SNAPSHOT_LIST = Rule("a snapshot carries its member list", "S2; Raft D 4, 5.1")

# --- Members ---

FOUNDING_IS_ONE = Rule("the founding list is list 1", "M7")
LIST_NUMBER = Rule("a list's number rises by one, in the same cluster", "M3")
ONE_STORE = Rule("neighbouring lists differ by one store", "M3; Raft D 4.1")
OVERLAP = Rule("neighbouring member lists' majorities overlap", "M3; Raft D 4.1")
AS_ASKED = Rule("a list differs from the one that an operator saw by what was asked for", "M9")
LIST_ALONE = Rule(
    "a list is appended only when the former list and this epoch's barrier are committed",
    "M4; Raft D 4.1 and its erratum",
)
ALONE_AFTER_THE_END = Rule("one of two goes on alone only after the end of the process it was paired with", "T1, T2")
LEFT_BEHIND = Rule("a process that was wrongly left behind does not go on alone, if it can know", "T9, T10")
TAKEN_BACK = Rule(
    "a member that returned is left out again only while the list that it returned with is not committed", "T7"
)
BOTH_OLD = Rule("until it is committed, a list that follows a list of two needs both of its stores", "T6")
LIST_SAVED = Rule("a member list is saved before it is published", "M5")
LIST_TOLD = Rule("a list that an operator is told of is committed", "M9")
TOLD_IS_DONE = Rule("what an operator is told is done, is done", "M9")
LIST_RULES = Rule("the list that rules is the same everywhere", "M2")

# --- Clients ---

ACKED_IS_COMMITTED = Rule("an acknowledged write is committed", "C1")
SERVED_AFTER_BARRIER = Rule("nothing is served before the barrier is committed", "P5; Raft 8; Raft D 6.4")
RESULT_STAYS = Rule("a client session's result never changes", "C2; Raft D 6.3; VSR 4.1, client-table")
SESSION_KNOWN = Rule("a session that is neither evicted nor closed is known", "C2; Raft D 6.3")
READ_LATEST = Rule("a linearizable read returns at least the latest acknowledged write", "C3; Raft D 6.4")
STALE_WAS = Rule("a stale read returns some past state", "food/client/README.md")

# --- The log's version, watches, older revisions and leases ---

VERSION_KNOWN = Rule("every member knows the log's version", "V1")
EVERY_EVENT_ONCE = Rule("a watch is told each change once, in order, and whole revisions", "W1")
TOLD_WHILE_KNOWN = Rule("a node tells what it still knows", "W2")
OLDER_REVISION = Rule("a page of an older revision is as it was then", "W3")
LEASE_KEPT = Rule("no lease ends whose holder was told that it is kept", "K1, K2, K4")
RENEWED_BY_THE_PRIMARY = Rule("a primary that was replaced confirms no renewal", "K3")

RULES = {name: rule for name, rule in list(globals().items()) if isinstance(rule, Rule)}
ONLY_WHAT_IS_ALLOWED = Rule("a user is told what its roles allow, and nothing after a withdrawal", "U2")
