"""Tests for commit stalls (food/core/commit_stall.py)."""

import pytest
from simulator.scripted import bootstrapped

from food.conditions.catalog import Code
from food.core.commit_stall import FORGET_MS, STALL_MS, YIELD_MS
from food.core.messages import Append, FetchReply

UNREACHED = "writes wait: entries do not reach {}; check the network's MTU, and the disk there"


def without_entries(stage, ms, *names):
    """Advance time, and deliver all messages except those that carry entries."""
    for _ in range(ms // 100):
        stage.tick(*names, ms=100)
        while stage.wire:
            stage.drop(kind=Append | FetchReply)
            for wired in stage.wire[:1]:
                stage.deliver(wired) if wired.target in (names or stage.names) else stage.wire.remove(wired)


def stuck(size, *names):
    stage = bootstrapped(size)
    stage.propose("n1", b"large")
    without_entries(stage, STALL_MS - 100, *names)
    replica = stage.node("n1").running
    assert not replica.commit_stall.why
    without_entries(stage, 300, *names)
    return stage, replica


def test_primary_of_two_reports_the_stall_and_keeps_its_role():
    stage, n1 = stuck(2)
    assert (n1.commit_stall.why.text, n1.desired_score.score) == (UNREACHED.format("n2"), 1000)
    stage.run(500)
    assert stage.write_status(b"large") == 0 and not n1.commit_stall.why


def test_silent_members_are_named_as_such():
    _, n1 = stuck(3, "n1")
    assert (n1.commit_stall.why.text, n1.commit_stall.has_specific_cause) == (
        "writes wait: no answer from n2, n3",
        False,
    )


def test_primary_keeps_its_role_while_backups_make_progress(monkeypatch):
    stage, n1 = stuck(3)
    monkeypatch.setattr(n1.donor, "snapshot_progress", lambda store: stage.now)
    without_entries(stage, 2_000)
    assert (n1.commit_stall.why.text, n1.desired_score.score) == ("writes wait: n2, n3 must catch up first", 1000)


def test_primary_of_three_yields_its_role():
    stage, n1 = stuck(3)
    assert n1.desired_score == (None, Code.ENTRIES_NOT_DELIVERED(nodes="n2, n3"), True)
    stage.demote("n1")
    without_entries(stage, YIELD_MS - 500)
    assert n1.desired_score.score is None and stage.node("n2").running.desired_score.score
    without_entries(stage, 2_000)
    assert n1.desired_score.score, "nobody has taken the role"


def test_primary_does_not_yield_if_it_is_needed_for_a_majority():
    stage = bootstrapped(3)
    stage.node("n2").crash()
    stage.propose("n1", b"large")
    without_entries(stage, 2 * STALL_MS)
    n1 = stage.node("n1").running
    assert (n1.commit_stall.why.text, n1.desired_score.score) == (UNREACHED.format("n3"), 1000)


def test_primary_does_not_yield_to_nodes_that_pacemaker_would_not_promote():
    stage, n1 = stuck(3)
    for name in "n2", "n3":
        stage.node(name).change_environment(promotion_blocker=Code.BLOCKED_NEVER_LEADS(node=name))
    without_entries(stage, 2_000)
    assert n1.desired_score.score == 1000


@pytest.mark.parametrize(("after_ms", "offers_at_first"), [(0, False), (FORGET_MS, True)])
def test_yielding_that_did_not_help_is_repeated_later(after_ms, offers_at_first):
    stage, n1 = stuck(3)
    stage.demote("n1")
    stage.tick(ms=after_ms)
    stage.run(500)
    stage.promote("n1")
    stage.run(500)
    stage.propose("n1", b"again")
    without_entries(stage, STALL_MS + 300)
    assert n1.commit_stall.offers_role == offers_at_first
    without_entries(stage, STALL_MS)
    assert n1.commit_stall.offers_role
