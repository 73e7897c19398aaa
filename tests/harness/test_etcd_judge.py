"""Tests the judge of the etcd load on short histories, for the rules that no broken gateway reaches."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.etcd_history import Call, Compact, Error, EtcdHistory, Grant, Renew, Revoke, Watched
from support.etcd_judge import HistoryError, judge
from support.etcd_model import COMPACTED, NO_LEASE, TO_END, Delete, Etcd, Put, Range, Result

from food.gateway.proto import errors
from food.gateway.proto.messages import SCHEMAS

TIMED_OUT, NO_LEADER = Error(*errors.TIMED_OUT), Error(*errors.NO_LEADER)
LEASE, TTL_S = 7, 10
WATCH = SCHEMAS["WatchCreateRequest"].defaults | {"key": b"\0", "range_end": TO_END, "filters": [], "start_revision": 2}


class Recording:
    """A history in which each step takes one second. It begins with two keys, of which `b` has a lease."""

    def __init__(self):
        self.store, self.now = Etcd(), 0.0
        self.history = EtcdHistory(Path(), watches=[Watched(WATCH, "n1", [], is_reference=True)])
        self.losses = []
        self.store.grant(LEASE, TTL_S, 0.0)
        self.call(Grant(LEASE, TTL_S), Result(1, total=TTL_S))
        for put in Put(b"a", b"1"), Put(b"b", b"1", LEASE):
            self.call(put, self.store.do(put))

    def call(self, request, outcome):
        self.history.calls.append(Call(request, "n1", self.now, self.now + 0.5, outcome))
        self.deliver()

    def change(self, *ops):
        """Change the store without a reply."""
        for op in ops:
            self.store.do(op)
            self.deliver()

    def deliver(self):
        responses = self.history.watches[0].responses
        start = responses[-1][1]["header"]["revision"] + 1 if responses else 2
        rows = [row for row in self.store.log if row.mod_revision >= start]
        events = [{"type": not row.version, "kv": row._asdict(), "prev_kv": None} for row in rows]
        responses.append((self.now + 0.5, self.response(events=events)))
        self.now += 1

    def response(self, **fields):
        return SCHEMAS["WatchResponse"].defaults | {"header": {"revision": self.store.revision}} | fields

    def cancel_watch(self):
        canceled = self.response(canceled=True, compact_revision=3)
        self.history.watches.append(Watched(WATCH, "n1", [(self.now, canceled)], is_reference=False))

    def violations(self):
        return [*judge(self.history, self.losses).violations]


@pytest.mark.parametrize(
    ("outcome", "times", "is_right"),
    [(TIMED_OUT, 0, True), (TIMED_OUT, 1, True), (TIMED_OUT, 2, False), (NO_LEADER, 1, False)],
)
def test_only_a_write_of_unknown_outcome_may_take_effect_and_only_once(outcome, times, is_right):
    run, put = Recording(), Put(b"a", b"2")
    run.call(put, outcome)
    run.change(*[put] * times)
    assert run.violations() == ([] if is_right else [HistoryError.UNEXPLAINED])


def test_a_write_does_not_take_effect_before_it_is_sent():
    run, put = Recording(), Put(b"a", b"2")
    run.change(put)
    run.call(put, TIMED_OUT)
    assert run.violations() == [HistoryError.UNEXPLAINED]


@pytest.mark.parametrize("step", [1, -1])
def test_deletions_that_fit_the_same_revision_are_placed_so_that_all_fit(step):
    run, deletions = Recording(), [Delete(b"a"), Delete(b"a", b"b")]
    for deletion in deletions[::step]:
        run.call(deletion, TIMED_OUT)
    run.change(deletions[0])
    run.call(Put(b"aa"), run.store.do(Put(b"aa")))
    run.change(deletions[1])
    assert run.violations() == []


@pytest.mark.parametrize(("after_s", "expected"), [(TTL_S, []), (TTL_S - 2, [HistoryError.UNEXPLAINED])])
def test_a_lease_does_not_expire_before_its_ttl_has_passed_since_the_last_renewal(after_s, expected):
    run = Recording()
    run.call(Renew(LEASE), Result(3, total=TTL_S))
    run.now += after_s - 1
    run.change(Delete(b"b"))
    assert run.violations() == expected


def test_a_lease_is_not_missing_before_its_end():
    run = Recording()
    run.call(Put(b"a", lease=LEASE), Error(*NO_LEASE))
    run.call(Renew(LEASE), Result(3, total=0))
    assert run.violations() == [HistoryError.REPLY, HistoryError.LEASE]


def test_the_keys_of_an_expired_lease_do_not_stay():
    run = Recording()
    run.now += TTL_S
    run.call(Revoke(LEASE), Error(*NO_LEASE))
    assert run.violations() == [HistoryError.LEASE]


@pytest.mark.parametrize("cause", ["compaction", "snapshot", None])
def test_compacted_needs_a_cause(cause):
    run = Recording()
    if cause == "compaction":
        run.call(Compact(3), TIMED_OUT)
    elif cause == "snapshot":
        run.losses.append((run.now - 1, run.now))
    run.call(Range(b"a", revision=2), Error(*COMPACTED))
    run.cancel_watch()
    assert run.violations() == ([] if cause else [HistoryError.REPLY, HistoryError.CANCELED])


def test_a_compacted_revision_is_not_served():
    run, read = Recording(), Range(b"a", revision=2)
    run.call(Compact(3), Result(3))
    run.call(read, run.store.do(read))
    assert run.violations() == [HistoryError.REPLY]


def test_two_writes_do_not_share_a_revision():
    run, deletion = Recording(), Delete(b"a")
    run.call(deletion, run.store.do(deletion))
    run.history.calls.append(run.history.calls[-1]._replace(endpoint="n2"))
    assert run.violations() == [HistoryError.SHARED_REVISION]
