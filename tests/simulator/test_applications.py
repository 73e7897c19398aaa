"""Scripted scenarios for leases, watches and log versions. Each passes with its rule, and fails without it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from food.conditions.catalog import Code
from food.core.raft.messages import Ack, Heartbeat
from food.core.requests import watches
from simulator.defects import DEFECTS
from simulator.limits import limited
from simulator.scripted import ScriptedSimulation, bootstrapped

TTL_MS = 1_000


def events(sim: ScriptedSimulation, name: str, after: int, first: bytes = b"", end: bytes | None = None) -> Any:
    """Start a watch and return the immediate result: None if it waits, an error status, or (revision, events)."""
    replica, request = sim.replica(name), f"watch {len(sim.log)} {len(sim.replies)}"
    members = replica.local.log.members
    assert members
    replica.watch(request, [members.cluster, first, end, after], sim.node(name).now)
    sim.run_iteration(name)
    result = sim.result(request)
    return result and (result.status or (result.value[1], [event[:3] for event in result.value[2]]))


# --- Leases ---


def lease_expires_everywhere() -> None:
    """K1: when a lease expires, a log entry deletes its keys on every node."""
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, TTL_MS)
    sim.send("n1", "txn", [], [["put", b"lock", b"me", 7]], [])
    sim.run(TTL_MS - 100)
    assert sim.replica("n3").local.state.rows
    sim.run(400)
    assert not any(node.running.local.state.rows for node in sim.nodes)
    assert events(sim, "n2", 2) == (3, [[b"lock", None, 3]])


def lease_is_kept() -> None:
    """K2: each renewal restores the full TTL."""
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, TTL_MS)
    for _ in range(3):
        sim.run(800)
        renewed, described = sim.read("n1", "renew", 7), sim.read("n1", "lease", 7)
        sim.flow()
        assert sim.result(renewed) == (0, TTL_MS) and sim.result(described) == (0, (TTL_MS, TTL_MS, []))


def new_primary_gives_full_time() -> None:
    """K2: a new primary grants the full TTL, because it does not know which renewals the former one confirmed."""
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, 2 * TTL_MS)
    sim.run(1_500)
    sim.demote("n1")
    sim.promote("n2")
    sim.run(1_700)
    assert 7 in sim.replica("n2").local.state.leases
    sim.run(500)
    assert not sim.replica("n3").local.state.leases


def replaced_primary_renews_nothing() -> None:
    """K3: a replaced primary confirms no renewal, although it does not know that another node now times the lease."""
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, TTL_MS)
    sim.run(200)
    sim.promote("n2", "n2", "n3")
    late = sim.read("n1", "renew", 7)
    assert sim.status(late) is None
    sim.run(2_500)
    assert sim.status(late) in ("not_primary", "no_quorum")


def expired_lease_is_not_renewed() -> None:
    """K4: a renewal fails if the revoke is already in the log, even if the renewal's round is confirmed first."""
    sim = bootstrapped(3)
    sim.send("n1", "grant", 7, TTL_MS)
    sim.run(200)
    for _ in range(TTL_MS // 50):
        sim.tick("n1")
        sim.drop()
    late = sim.read("n1", "renew", 7)
    sim.deliver_next("n1", "n2", Heartbeat)
    sim.deliver_next("n2", "n1", Ack)
    assert 7 in sim.replica("n1").local.state.leases and sim.result(late) == (0, 0)


def snapshot_carries_leases() -> None:
    """S2: a node that catches up from a snapshot gets the leases and their keys."""
    with limited(small=True):
        sim = bootstrapped(3)
        sim.node("n3").crash()
        sim.send("n1", "grant", 7, 60 * TTL_MS)
        sim.send("n1", "txn", [], [["put", b"lock", b"me", 7]], [])
        for number in range(30):
            sim.propose("n1", b"%d" % number)
            sim.run(50, "n1", "n2")
        sim.start("n3")
        sim.run(2_000)
    leases = sim.replica("n3").local.state.leases
    assert {number: lease.keys for number, lease in leases.items()} == {7: {b"lock"}}


# --- Watches and older revisions ---


def written() -> ScriptedSimulation:
    """Return a cluster with revisions 2 to 5: put b, put a and c together, delete b, put a."""
    sim = bootstrapped(3)
    sim.send("n1", "put", b"b", b"1")
    sim.send("n1", "txn", [], [["put", b"c", b"2", 0], ["put", b"a", b"2", 0]], [])
    sim.send("n1", "del", b"b")
    sim.send("n1", "put", b"a", b"4")
    sim.run(200)
    return sim


SECOND: list[list[Any]] = [[b"c", b"2", 3], [b"a", b"2", 3]]
ALL = [[b"b", b"1", 2], *SECOND, [b"b", None, 4], [b"a", b"4", 5]]


def watch_resumes_at_another_node() -> None:
    """W1: any node delivers everything after the client's revision, once and in order, also after a failover."""
    sim = written()
    assert [events(sim, name, 1) for name in ("n1", "n2", "n3")] == [(5, ALL)] * 3
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3")
    assert events(sim, "n3", 2) == (5, ALL[1:])
    assert events(sim, "n2", 2, b"a", b"b") == (5, [ALL[2], ALL[4]])


def waiting_watch_gets_its_event_once() -> None:
    """W1: a watch that waited while other keys changed gets its own event exactly once."""
    sim = written()
    replica = sim.replica("n3")
    members = replica.local.log.members
    assert members
    replica.watch("waits", [members.cluster, b"a", b"d", 5], sim.now)
    sim.propose("n1", b"x", key=b"other")
    sim.run(200)
    assert sim.result("waits") is None
    sim.propose("n1", b"x", key=b"c")
    sim.run(200)
    result = sim.result("waits")
    assert result and result.value[1:] == [7, [[b"c", b"x", 7, 3, 2, 0]]]


def large_reply_ends_with_a_revision() -> None:
    """W1: a large reply is cut between revisions, so a transaction is never seen in part."""
    sim = written()
    before, watches.EVENTS_BYTES_MAX = watches.EVENTS_BYTES_MAX, 60
    try:
        assert events(sim, "n2", 1) == (3, ALL[:3])
    finally:
        watches.EVENTS_BYTES_MAX = before


def node_behind_its_client() -> None:
    """W1: a node that is behind its client neither repeats events nor moves the client back to an older revision."""
    sim = written()
    replica = sim.replica("n3")
    members = replica.local.log.members
    assert members
    replica.watch("ahead", [members.cluster, b"", None, 7], sim.now)
    replica.watch("far ahead", [members.cluster, b"", None, 9], sim.now)
    for value in (b"6", b"7", b"8"):
        assert sim.result("ahead") is None
        sim.propose("n1", value)
        sim.run(150)
    result = sim.result("ahead")
    assert result and result.value[1:] == [8, [[b"k", b"8", 8, 6, 3, 0]]]
    sim.run(1_200)
    assert sim.status("far ahead") == "no_quorum"


def history_outlives_a_restart() -> None:
    """W2: the history survives a restart, including changes that were already in the state tables."""
    sim = written()
    sim.run(1_500)
    sim.restart("n3")
    sim.run(500)
    assert events(sim, "n3", 1) == (5, ALL)


def full_history_reports_compacted() -> None:
    """W2: a full history evicts its oldest changes, and reports them as compacted."""
    sim = bootstrapped(3)
    local = sim.replica("n3").local
    local.budget = local.budget._replace(history=600)
    sim.run(100)
    for key in (b"a", b"b", b"c"):
        sim.send("n1", "put", key, b"1")
    sim.run(200)
    assert (events(sim, "n3", 1), events(sim, "n3", 3)) == ("compacted", (4, [[b"c", b"1", 4]]))


def lost_history_reports_compacted() -> None:
    """W2: a node that lost its history files reports the changes already in its state tables as compacted."""
    sim = written()
    sim.run(1_500)
    disk = sim.node("n3").disk
    disk.lose_history(len(disk.history))
    sim.restart("n3")
    sim.run(500)
    assert events(sim, "n3", 1) == "compacted"
    assert events(sim, "n2", 1) == (5, ALL)


def compaction_keeps_the_revision_named() -> None:
    """W2: a compaction keeps the named revision and all later ones."""
    sim = written()
    sim.send("n1", "compact", 3)
    sim.run(200)
    assert (events(sim, "n2", 1), events(sim, "n2", 2)) == ("compacted", (5, ALL[1:]))


def pages_show_one_revision() -> None:
    """W3: a client can read a later page at the revision of its first page."""
    sim = written()
    page = sim.read("n1", "rows", b"", None, 9, False, 3)
    sim.flow()
    result = sim.result(page)
    assert result and [row[:3] for row in result.value[0]] == [SECOND[1], ALL[0], SECOND[0]]


def cut_off_node_ends_its_watches() -> None:
    """W4: an isolated or diverged node ends its watches, so that their clients move to another node."""
    sim = written()
    sim.run(800, "n1", "n2")
    assert events(sim, "n3", 5) is None, "it waits"
    sim.tick("n3", ms=300)
    assert sim.replies[-1][1].status == "no_quorum"
    assert events(sim, "n3", 5) == "no_quorum"
    sim.replica("n2").divergence.reason = Code.UNSPECIFIED(detail="it diverged")
    assert events(sim, "n2", 5) == "no_quorum"


# --- The log's version ---


def version_waits_for_the_last_member() -> None:
    """V1: the log version rises only when all members support it, including any that may return with an old release."""
    sim = bootstrapped(3, log_version=1)
    sim.upgrade("n2", 2)
    sim.upgrade("n1", 2)
    sim.promote("n1")
    sim.run(500)
    assert sim.replica("n1").local.state.log_version == 1
    sim.upgrade("n3", 2)
    sim.run(500)
    assert {node.running.local.state.log_version for node in sim.nodes} == {2}


def rows_stay_as_they_were_written() -> None:
    """V2: an upgrade does not convert old rows, so a restarted node has the same hash as the others."""
    sim = bootstrapped(3, log_version=1)
    sim.propose("n1", b"old")
    sim.run(1_500)
    for name in ("n3", "n2", "n1"):
        sim.upgrade(name, 2)
    sim.promote("n1")
    sim.run(1_500)
    sim.restart("n3")
    sim.run(1_500)
    assert len({node.running.local.state.hash for node in sim.nodes}) == 1


def first_write_follows_the_empty_stores_revision() -> None:
    """V2: a client that reads an empty store and then watches it misses nothing."""
    sim = bootstrapped(3)
    assert sim.replica("n2").local.state.revision == 1
    sim.propose("n1", b"first")
    sim.run(200)
    assert events(sim, "n2", 1) == (2, [[b"k", b"first", 2]])


RULES: tuple[tuple[Callable[[], None], str], ...] = (
    (lease_expires_everywhere, "leases_never_expire"),
    (lease_expires_everywhere, "keys_outlive_their_lease"),
    (lease_is_kept, "renewals_do_not_count"),
    (new_primary_gives_full_time, "no_full_time_from_a_new_primary"),
    (replaced_primary_renews_nothing, "renewed_without_a_round"),
    (expired_lease_is_not_renewed, "renewed_after_expiry"),
    (snapshot_carries_leases, "leases_outside_the_snapshot"),
    (watch_resumes_at_another_node, "a_resumed_watch_misses_the_first_change"),
    (watch_resumes_at_another_node, "events_in_the_order_of_keys"),
    (waiting_watch_gets_its_event_once, "a_watch_misses_the_first_change"),
    (node_behind_its_client, "events_delivered_twice"),
    (large_reply_ends_with_a_revision, "revisions_are_torn"),
    (node_behind_its_client, "a_watch_runs_ahead"),
    (lost_history_reports_compacted, "a_snapshot_hides_what_it_skipped"),
    (history_outlives_a_restart, "a_restart_forgets_the_history"),
    (full_history_reports_compacted, "history_eviction_not_reported"),
    (compaction_keeps_the_revision_named, "compaction_forgets_too_much"),
    (pages_show_one_revision, "older_revisions_show_todays_rows"),
    (cut_off_node_ends_its_watches, "cut_off_and_still_watched"),
    (version_waits_for_the_last_member, "raised_before_all_know_it"),
    (rows_stay_as_they_were_written, "rows_converted_at_the_start"),
    (first_write_follows_the_empty_stores_revision, "an_empty_store_stays_at_revision_0"),
)


@pytest.mark.parametrize(("script", "defect"), RULES, ids=[defect for _, defect in RULES])
def test_scenario_passes_with_its_rule_and_fails_without(script: Callable[[], None], defect: str) -> None:
    script()
    with DEFECTS[defect](), pytest.raises(AssertionError):
        script()
