"""Tests that a watch fails as "compacted" only if every member that replies reports it."""

from __future__ import annotations

from food.client.compacted import OTHER_MEMBERS_TIMEOUT_S
from food.client.discovery import PrimaryFinder
from food.client.errors import Compacted, Unavailable
from food.client.retry import Request, Requester
from food.shared.wire.codec import pack, unpack

A, B, C = "a:1", "b:1", "c:1"


class Watch:
    def __init__(self, finder, timeout_s=10.0):
        self.requester, self.attempts = Requester(finder), {}
        assert self.requester.submit(Request("e", "", ("cluster", b"a", b"b", 7)), 0.0, timeout_s) is None

    def ask(self, now):
        """Send the request if it is due, and return the target endpoint or None."""
        if target := self.requester.due(now):
            self.attempts[target] = unpack(self.requester.frame(), 1000)[0]
            self.requester.on_sent(target, now)
        return target

    def hear(self, endpoint, now, code, value=None):
        outcome = self.requester.receive(endpoint, pack([self.attempts[endpoint], code, value]), now)
        return outcome and (outcome.error or outcome.value)

    def gone(self, endpoint, now, revision=9, **more):
        return self.hear(endpoint, now, "compacted", {"text": "gone", "revision": revision, **more})


def test_watches_sharing_connections_each_query_other_node():
    finder = PrimaryFinder([A, B])
    watches = [Watch(finder), Watch(finder)]
    for watch in watches:
        assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None
    for watch in watches:
        assert watch.ask(0.1) == B and watch.hear(B, 0.1, 0, "changes") == "changes"


def test_a_node_that_has_no_connection_or_no_primary_yet_is_asked_again():
    watch = Watch(PrimaryFinder([A, B]))
    assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None
    assert watch.requester.due(0.1) == B
    watch.requester.on_unsendable(0.1)
    assert watch.ask(0.2) == B and watch.hear(B, 0.2, "no_quorum") is None
    assert watch.ask(0.3) == B and watch.ask(0.4) is None
    assert watch.requester.expire(1.3) is None and watch.hear(B, 1.3, 0, "nothing") == "nothing"


def test_silent_nodes_are_queried_concurrently_with_bounded_wait():
    watch = Watch(PrimaryFinder([A, B, C]))
    assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None
    assert [watch.ask(0.1) for _ in range(3)] == [B, C, None]
    assert watch.requester.expire(OTHER_MEMBERS_TIMEOUT_S - 0.1) is None
    assert isinstance(watch.requester.expire(OTHER_MEMBERS_TIMEOUT_S).error, Compacted)


def test_short_timeout_still_reports_compacted_while_node_is_down():
    watch = Watch(PrimaryFinder([A, B]), timeout_s=1.5)
    assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None and watch.ask(0.1) == B
    assert isinstance(watch.requester.expire(1.5).error, Compacted)


def test_a_busy_node_may_have_the_changes():
    watch = Watch(PrimaryFinder([A, B]), timeout_s=3.0)
    assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None
    for now in (0.5, 1.5, 2.5):
        assert watch.ask(now) == B and watch.hear(B, now, "busy") is None and watch.requester.expire(now) is None
    assert isinstance(watch.requester.expire(3.0).error, Unavailable)


def test_compacted_error_reports_longest_history():
    watch = Watch(PrimaryFinder([A, B, C]))
    for endpoint, revision in ((A, 20), (B, 9), (C, 0)):
        assert watch.ask(revision / 1000 + len(watch.attempts) / 10) == endpoint
        error = watch.gone(endpoint, len(watch.attempts) / 20, revision)
    assert isinstance(error, Compacted) and error.revision == 9


def test_cluster_wide_compaction_is_reported_immediately():
    watch = Watch(PrimaryFinder([A, B]))
    assert watch.ask(0.0) == A and watch.gone(A, 0.0, everywhere=1).everywhere


def test_a_final_refusal_waits_for_no_other_node():
    """It does not count as `everywhere`, which would keep a gateway from continuing a watch of one key."""
    watch = Watch(PrimaryFinder([A, B]))
    assert watch.ask(0.0) == A
    error = watch.gone(A, 0.0, final=1)
    assert (type(error), error.revision, error.everywhere) == (Compacted, 9, False)


def test_a_client_that_was_given_one_node_asks_the_other_members():
    finder = PrimaryFinder([A])
    watch = Watch(finder)
    assert watch.ask(0.0) == A and watch.gone(A, 0.0) is None
    members = [{"node": "n1", "endpoint": A}, {"node": "n2", "endpoint": B}]
    finder.on_info(A, {"node": "n1", "role": "primary", "epoch": [1, "s"], "members": members}, 0.05)
    assert watch.requester.expire(0.1) is None
    assert watch.ask(0.1) == B and watch.hear(B, 0.1, 0, "changes") == "changes"
