"""Tests for admitting writes against the quota while other writes are in flight."""

from random import Random

import pytest
from simulator.node import NO_SPACE
from support.blank import append, blank_state
from support.commands import command
from support.long import LONG

from food.core.memory_budget import LARGE
from food.core.raft.log import pack_version
from food.core.raft.messages import Kind
from food.core.requests.admission import SMALL_GROWTH_BYTES, SMALL_LEASE_KEYS, Admission
from food.core.requests.quota import Quota
from food.core.state import growth
from food.core.state.commands import LOG_VERSION
from food.core.state.growth import KEY_BYTES, LEASE_BYTES

KEY = 1 + KEY_BYTES  # with a name of one byte, and no value
QUOTA, RESERVE = 80_000, 10_000


class Store:
    """A primary's log and state. Entries are applied only when the test says so."""

    def __init__(self):
        self.local = blank_state(log_version=LOG_VERSION)
        self.quota = Quota(self.local)
        self.set_quota(QUOTA)
        append(self.local, Kind.VERSION, pack_version(LOG_VERSION))
        self.commit()
        self.admission = Admission(self.local, self.quota)

    @property
    def size(self):
        return growth.size(self.local.state)

    def set_quota(self, size):
        self.local.budget = LARGE._replace(configured_quota=size)
        self.quota.tick(0)

    def propose(self, *args, **session):
        """Propose a command, and return the refusal's code, or 0 if it was admitted."""
        packed = command(*args, **session)
        if refusal := self.admission.check_write(packed, *self.local.state.check(packed)):
            return refusal.status
        append(self.local, Kind.COMMAND, packed)
        return 0

    def commit(self, index=None):
        results = self.local.advance(index or self.local.log.last.index)
        self.local.take_ready(0)
        return [result for _, result in results]

    def write(self, *args, **session):
        return self.propose(*args, **session) or self.commit()[-1].status

    def fill(self):
        assert self.write("put", b"~", bytes(self.quota.limit.bytes - self.size - KEY)) == 0


def txn(*then, otherwise=()):
    return "txn", [], then, otherwise


def put(key, size, lease=0):
    return ["put", key, bytes(size), lease]


@pytest.fixture
def store():
    return Store()


@pytest.fixture
def full(store):
    for key in (b"a", b"b"):
        store.write("put", key, bytes(10_000))
    store.write("grant", 1, 5_000)
    store.fill()
    assert store.size == QUOTA
    return store


def test_quota_is_enforced_to_the_byte(store):
    assert store.write("put", b"a", bytes(QUOTA - KEY + 1)) == "no_space"
    assert store.write("put", b"a", bytes(QUOTA - KEY)) == 0
    assert [store.write(*args) for args in (("put", b"b", b""), ("cas", b"b", 0, b""))] == ["no_space"] * 2
    assert (store.write("del", b"a"), store.write("put", b"b", b"")) == (0, 0)


@pytest.mark.parametrize(
    "args",
    [
        ("put", b"a", bytes(10_000)),
        ("cas", b"a", 2, b"shorter"),
        *(("del", b"a"), ("revoke", 1), ("compact", 2), ("raise", 9), ("open",), ("close", 5)),
        txn(["put", b"a", None, 1], ["get", b"b"]),
        txn(["del", b"a"], put(b"c", 10_000)),
        txn(["del", b"a", b"c"], put(b"c", 20_000)),
        txn(put(b"a", 0), put(b"b", 20_000)),
        txn(["txn", [], [put(b"c", 10_000)], [put(b"d", 10_000)]], ["del", b"a"]),
    ],
)
def test_what_does_not_grow_passes_far_above_the_quota(full, args):
    full.set_quota(1_000)
    assert full.write(*args) == 0 and full.size <= QUOTA


@pytest.mark.parametrize(
    "args",
    [
        ("put", b"a", bytes(10_001 + SMALL_GROWTH_BYTES)),
        txn(["del", b"a"], otherwise=[put(b"c", 0)]),
        txn(["del", b"a"], put(b"c", 10_001)),
        txn(["del", b"a"], ["del", b"a", b"b"], put(b"c", 20_000)),
        txn(["txn", [], [], [["del", b"a"]]], put(b"c", 0)),
        txn(put(b"c", 0, 1), put(b"d", 0)),
        txn(put(b"c", SMALL_GROWTH_BYTES, 1)),
    ],
)
def test_what_may_grow_is_refused(full, args):
    assert full.propose(*args) == "no_space"


def test_writes_in_flight_count_against_the_quota(store):
    assert store.propose("cas", b"a", 7, bytes(50_000)) == 0
    assert store.propose("put", b"b", bytes(50_000)) == "busy" and not store.quota.full
    assert store.commit()[0].status == "compare"
    assert store.propose("put", b"b", bytes(50_000)) == 0


def test_overwrites_in_flight_need_no_space(store):
    store.write("put", b"a", bytes(50_000))
    assert [store.propose("put", b"a", bytes(50_000)) for _ in range(100)] == [0] * 100
    store.commit(store.local.commit + 10)
    assert store.propose("put", b"b", bytes(20_000)) == 0


def test_deletion_frees_no_space_if_a_put_of_the_key_is_in_flight(full):
    assert (full.propose("del", b"a"), full.propose("put", b"a", bytes(10_000))) == (0, 0)
    full.commit(full.local.commit + 1)
    assert full.propose("put", b"c", bytes(10_000)) == "busy"


def test_space_freed_by_a_deletion_is_used_only_once(full):
    assert full.propose(*txn(["del", b"a"], put(b"c", 10_000))) == 0
    assert full.propose(*txn(["del", b"a"], put(b"d", 10_000))) == "busy"
    assert full.propose("put", b"a", bytes(10_000)) == "busy"
    full.commit()
    assert full.propose("put", b"a", bytes(10_000)) == "no_space"
    assert full.write(*txn(["del", b"c"], put(b"a", 10_000))) == 0


@pytest.mark.parametrize("lacking", ["quota", "disk"])
def test_a_write_that_may_have_been_executed_is_never_refused(store, lacking):
    store.propose("open")
    session = store.commit()[0].value
    first, second, third = (("put", key, bytes(10_000)) for key in (b"a", b"b", b"c"))
    assert store.write(*first, session=session, seq=1) == 0
    assert store.propose(*second, session=session, seq=2) == 0
    append(store.local, Kind.BARRIER, b"")
    if lacking == "quota":
        store.set_quota(1_000)
    else:
        store.local.environment = store.local.environment._replace(no_space=NO_SPACE)
    assert store.propose(*first, session=session, seq=1) == store.propose(*second, session=session, seq=2) == 0
    assert store.propose(*third, session=session, seq=3) == store.propose(*third) == "no_space"
    assert store.propose(*third, session=1, seq=1) == 0  # its session is gone, so the outcome is unknown
    assert store.propose("raise", 0) == 0
    assert [result.status for result in store.commit()] == [0, 0, 0, "session", 0]
    assert [*store.local.state.rows] == [b"a", b"b"]
    assert store.write("del", b"a", session=session, seq=3) == 0, "the refused write has not used its seq"


def test_retry_of_an_out_of_order_write_is_checked_against_the_quota(store):
    store.propose("open")
    session = store.commit()[0].value
    assert store.write("put", b"a", bytes(10_000), session=session, seq=2) == "order"
    store.fill()
    assert store.propose("put", b"a", bytes(10_000), session=session, seq=2) == "no_space"


@pytest.mark.parametrize("quota", [QUOTA, QUOTA // 2])
def test_leader_election_works_after_a_flood_of_small_keys(full, quota):
    full.set_quota(quota)
    assert full.write("put", b"a", bytes(10_010)) == 0
    flood = 0
    while full.write(*txn(put(b"f%d" % flood, 0, 1))) == 0:
        flood += 1
    assert flood >= SMALL_LEASE_KEYS and full.size <= QUOTA + quota // 12
    assert full.write("put", b"b", bytes(11_000)) == "no_space"
    assert (full.write("grant", 2, 5_000), full.write(*txn(put(b"leader", 10, 2)))) == (0, 0)


def test_reserve_is_bounded(full):
    granted = [full.write("grant", number, 5_000) for number in range(2, 20)]
    assert granted.count(0) == RESERVE // LEASE_BYTES and granted[-1] == "no_space"


def test_the_reserve_counts_from_the_size_at_which_the_quota_was_lowered(store):
    store.set_quota(2 * KEY)
    store.fill()
    store.set_quota(10 * QUOTA)
    store.write("put", b"a", bytes(5 * QUOTA))
    store.set_quota(QUOTA)
    assert store.write("grant", 1, 5_000) == 0


@pytest.mark.parametrize("seed", range(10 if LONG else 2))
def test_no_order_of_writes_and_commits_takes_the_store_beyond_its_quota(store, seed):
    """Every write that grows the store is too large for the reserve."""
    rng, local, largest, answers = Random(seed), store.local, 0, set()
    for _ in range(600):
        (one, other), size = rng.sample([b"%d" % n for n in range(12)], 2), rng.choice((5_000, 10_000, 20_000))
        choices = [
            *[("put", one, bytes(size))] * 3,
            ("del", one),
            ("cas", one, 0, bytes(size)),
            txn(["del", one], put(other, size)),
            txn(put(one, 5_000), put(other, size)),
            ("txn", [["version", "=", 0, one]], [put(one, size)], [put(other, size)]),
        ]
        args = rng.choice(choices)
        if not 0 < growth.of_command(local.state, args[0], args[1:]).size <= SMALL_GROWTH_BYTES:
            answers.add(store.propose(*args))
        while local.commit < local.log.last.index and rng.random() < 0.4:
            store.commit(local.commit + 1)
            largest = max(largest, store.size)
    assert 0.9 * QUOTA < largest <= QUOTA and answers == {0, "busy", "no_space"}


def test_a_large_write_does_not_pass_for_a_small_one_that_came_out_of_order(store):
    store.propose("open")
    session = store.commit()[0].value
    store.fill()
    for seq in (2, 1):
        store.propose("del", b"absent", session=session, seq=seq)
    assert store.propose("put", b"a", bytes(10_000), session=session, seq=2) == "no_space"
