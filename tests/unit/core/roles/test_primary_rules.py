"""Tests of the primary's conditions for memberships, log versions, leases and timeouts, each by itself."""

from unittest import mock

import pytest
from simulator.node import NO_SPACE
from support.commands import command, put
from unit.core.member import N2, N3, PLAIN, PLAIN_ALONE, LocalMember
from unit.core.roles.leader import EPOCH, Leader

from food.core.raft.messages import Ack, Append
from food.core.roles import primary as primary_module
from food.core.roles.primary import PLAINTEXT_REFUSAL, READ_MS_MAX
from food.core.state.commands import LEASE_OWNERS_VERSION, LOG_VERSION, MIN_LOG_VERSION, NeedsVersion
from food.core.state.users import Table
from food.core.two_nodes.fenced_leases import FencedBoot

LEASE, TTL_MS = 7, 5_000


def test_entries_after_a_membership_are_not_published_before_it():
    leader = Leader(bounds=LocalMember().local.environment.bounds._replace(message_bytes=1))
    leader.primary.publish(0)
    leader.local.outbox.take()
    leader.primary.renew_membership("")
    leader.primary.propose("request", put())
    leader.primary.publish(0)
    ready = leader.local.outbox.take()
    assert len(ready.publish_saved) == 2 and not any(isinstance(message, Append) for message in ready.publish)


@pytest.mark.parametrize("members", [PLAIN._replace(away=("n3",)), PLAIN_ALONE._replace(away=())])
def test_forcing_any_membership_but_one_without_the_peer_fails_an_assertion(members):
    with pytest.raises(AssertionError):
        Leader().primary.force_membership(members)


def test_a_renewal_beside_an_uncommitted_membership_or_barrier_fails_an_assertion():
    renewing = Leader()
    renewing.primary.renew_membership("")
    for leader in (renewing, Leader(is_serving=False)):
        with pytest.raises(AssertionError):
            leader.primary.renew_membership("")


def test_the_log_version_stays_while_a_node_is_away_and_is_never_raised_to_itself():
    primary = Leader(PLAIN_ALONE).primary
    primary.negotiate_log_version({})
    assert primary.log_version == 2
    with pytest.raises(AssertionError):
        primary.raise_log_version(2)


@pytest.mark.parametrize(("versions_short", "added_count"), [(0, 1), (1, 0)])
def test_the_revision_is_raised_from_the_first_log_version_that_can(versions_short, added_count):
    leader = Leader(log_version=MIN_LOG_VERSION["raise"] - versions_short)
    former_index = leader.last_index
    leader.primary.raise_revision(99)
    assert leader.last_index == former_index + added_count


def test_a_refusal_for_the_quota_is_recorded_in_the_nodes_own_quota():
    leader = Leader()
    leader.local.budget = leader.local.budget._replace(configured_quota=150_000)
    leader.quota.tick(0)
    assert leader.ask("put", b"first", bytes(100_000)) is None
    leader.commit_all()
    assert leader.ask("put", b"key", bytes(100_000)).status == "no_space"
    assert leader.quota.refused_bytes


def test_a_lease_that_does_not_fit_is_refused_for_any_caller():
    leader = Leader(no_space=NO_SPACE)
    leader.local.state.would_deny = lambda *_: True
    assert leader.ask("grant", LEASE, TTL_MS).status == "no_space"


@pytest.mark.parametrize(
    ("args", "is_refused"), [(("auth", "enable", []), True), (("auth", "disable", []), False), (("open",), False)]
)
def test_without_encryption_only_the_commands_that_need_it_are_refused(args, is_refused):
    assert (Leader(log_version=LOG_VERSION, plaintext=True).ask(*args) == PLAINTEXT_REFUSAL) == is_refused


# --- Leases ---


def with_leases(*ttls_ms, **options):
    """Return a primary with leases whose timers have begun at time 0."""
    leader = Leader(**options)
    for number, ttl_ms in enumerate(ttls_ms):
        assert leader.ask("grant", LEASE + number, ttl_ms) is None
    leader.commit_all()
    assert leader.count_revokes(0) == 0
    return leader


@pytest.mark.parametrize("is_committed", [False, True])
def test_after_an_interruption_the_timers_restart_once_the_last_revoke_is_committed(is_committed):
    leader = with_leases(TTL_MS, 2 * TTL_MS)
    assert leader.count_revokes(TTL_MS) == 1
    if is_committed:
        leader.commit_all()
    leader.primary.interrupt_leases()
    assert leader.count_revokes(2 * TTL_MS) == 0
    assert leader.count_revokes(4 * TTL_MS) == is_committed


def test_leases_expire_again_once_an_import_has_failed_to_begin(monkeypatch):
    leader = with_leases(TTL_MS)
    monkeypatch.setattr(primary_module, "BEGIN_IMPORT_OPS", ("put",))  # a command that begins no import
    assert leader.ask("put", b"key", b"value") is None
    assert leader.count_revokes(TTL_MS) == 0
    leader.commit_all()
    assert leader.count_revokes(2 * TTL_MS) == 1


@pytest.mark.parametrize(("is_log_full", "second_count"), [(False, 1), (True, 0)])
def test_only_a_full_log_with_an_uncommitted_revoke_delays_the_next(is_log_full, second_count):
    leader = with_leases(TTL_MS, 2 * TTL_MS)
    leader.primary.bulk_writes.is_log_full = lambda: is_log_full
    assert leader.count_revokes(TTL_MS) == 1
    assert leader.count_revokes(2 * TTL_MS) == second_count


def test_a_lease_that_expires_beside_a_fenced_node_has_not_ended_early():
    leader = with_leases(TTL_MS)
    assert leader.primary.revoke_due_leases(TTL_MS, FencedBoot("n2", b"boot")) == 0
    assert not leader.take_log()


@pytest.mark.parametrize("query", [("lease", [LEASE]), ("leases", ["by end"])])
def test_a_query_about_leases_counts_against_the_budget_for_reads(query):
    leader = with_leases(TTL_MS, members=PLAIN_ALONE)
    assert leader.ask("txn", [], [["put", b"key", b"value", LEASE]], []) is None
    leader.commit_all()
    work = leader.local.state.work
    leader.primary.read("request", *query, 0)
    leader.primary.publish(0)
    assert leader.local.state.work == work + 1


# --- Time ---


def test_a_read_waits_for_a_majority_until_the_primary_is_isolated():
    isolation_ms = 2 * READ_MS_MAX
    leader = Leader(isolation_ms=isolation_ms)
    leader.primary.read("request", "get", [b"key"], 0)
    for now_ms, is_over in ((isolation_ms, False), (isolation_ms + 1, True)):
        leader.primary.publish(now_ms)
        assert bool(leader.local.outbox.take().replies) == leader.primary.is_isolated(now_ms) == is_over


def test_large_writes_are_limited_only_for_a_learner_that_lacks_the_membership():
    leader = Leader(is_serving=False)
    ticks = []
    leader.primary.join_throttle.tick = lambda lagging, _: ticks.append(lagging)
    leader.primary.throttle_for_learners([N2.store, N3.store], 0)
    leader.primary.on_ack(N3, Ack(EPOCH, leader.local.log.members_index, 0), 0)
    leader.primary.throttle_for_learners([N2.store, N3.store], 0)
    assert ticks == [{N3.store: 0}, {}]


@pytest.mark.parametrize("users", [b"", Table().pack()], ids=["without users", "with users"])
def test_without_encryption_an_import_is_refused_only_if_it_brings_users(users):
    reply = Leader(log_version=LOG_VERSION, plaintext=True).ask("import_begin", "name", 0, 0, 0, 1, users)
    assert reply == (PLAINTEXT_REFUSAL if users else None)


def test_the_owners_of_leases_are_tracked_from_their_log_version_on():
    primary = Leader(log_version=LEASE_OWNERS_VERSION).primary
    primary.fenced_leases = tracker = mock.Mock(wraps=primary.fenced_leases)
    primary.propose("write", command("txn", [], [["put", b"k", b"", LEASE]], []))
    primary.read("renewal", "renew", [LEASE], 0)
    assert (tracker.on_transaction.call_count, tracker.try_reserve_renewal_entry.call_count) == (1, 1)


@pytest.mark.parametrize(
    ("members", "log_version", "peer_version", "status"),
    [
        (PLAIN, 2, 2, "refused"),
        (PLAIN, 2, 3, "busy"),  # the peer supports exactly the version that is needed
        (PLAIN, 3, 2, "busy"),  # that version is in the log already
        (PLAIN_ALONE, 1, 3, "refused"),  # not a new cluster, whose requests only wait
    ],
)
def test_a_command_of_a_newer_log_version_waits_only_if_that_is_near(members, log_version, peer_version, status):
    primary, versions = Leader(members, log_version=log_version).primary, {N2.store: peer_version}
    assert primary.version_refusal(NeedsVersion("a command", 3), versions, answered=versions).status == status


def test_a_member_has_caught_up_only_with_the_entries_that_it_has_acknowledged():
    leader = Leader()
    leader.primary.on_ack(N2, Ack(EPOCH, leader.last_index, 0), 0)
    assert leader.primary.has_caught_up(N2, leader.last_index)
    assert not leader.primary.has_caught_up(N2, leader.last_index + 1)
