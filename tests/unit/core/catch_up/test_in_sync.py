"""Tests that all parts of food agree on when a backup is in sync, and that a slow node gets there under load."""

from types import SimpleNamespace

import pytest
from simulator.limits import bounded
from simulator.node import ISOLATION_MS
from support.marks import plain_cases
from unit.core.clusters import bootstrapped, paired

from food.conditions.catalog import Code
from food.core.catch_up import in_sync, join_throttle
from food.core.catch_up.donor import BACKPRESSURE_TIMEOUT_MS
from food.core.failover.promotion_score import SCORE_IN_SYNC
from food.core.raft.messages import Append, FetchReply
from food.daemon.health.failover import failover_blockers
from food.daemon.health.status import node_status

VALUE_BYTES = 2_000
TRANSPORT = SimpleNamespace(
    endpoint="", client_endpoint=str, keys=None, authenticator=SimpleNamespace(recent_refusals={})
)


@pytest.fixture(autouse=True)
def small_bounds():
    with bounded(
        {
            (in_sync, "IN_SYNC_ENTRIES"): 20,
            (in_sync, "IN_SYNC_BYTES"): 9 * VALUE_BYTES // 2,
            (join_throttle, "BURST_BYTES"): 2 * VALUE_BYTES,
        }
    ):
        yield


def run_without_entries_for(sim, name, ms):
    for _ in range(ms // 50):
        sim.tick()
        sim.flow_except(target=name, kind=(Append, FetchReply))


def row(sim, reporter, name):
    status = node_status(sim.node(reporter).replica, sim.node(reporter).health, TRANSPORT, sim.now)
    return next(member for member in status.members if member.node == name)


def verdicts(sim):
    """Return whether n3 is in sync, according to each part of food that needs to know."""
    health = sim.node("n1").health
    found = {
        "the primary's status": row(sim, "n1", "n3").in_sync,
        "member replace": row(sim, "n1", "n3").caught_up,
        "a backup's status": row(sim, "n2", "n3").in_sync,
        "its own status": row(sim, "n3", "n3").in_sync,
        "food-state": any(condition.code is Code.ALL_IN_SYNC for condition in health.conditions(sim.now)),
        "the score": sim.replica("n3").desired_score.score == SCORE_IN_SYNC,
        "failover": not failover_blockers(sim.node("n1").replica, health, sim.now)["n2"],
    }
    removal = sim.command("n1", "remove", "n2.1")
    return found | {"member remove": sim.status(removal) != "behind"}


@plain_cases(2)
@pytest.mark.parametrize(
    ("writes", "value_bytes", "age_ms", "is_in_sync"),
    [
        pytest.param(20, 1, 1_500, True, id="few entries"),
        pytest.param(21, 1, 1_500, False, id="many entries"),
        pytest.param(4, VALUE_BYTES, 1_500, True, id="few bytes"),
        pytest.param(5, VALUE_BYTES, 1_500, False, id="many bytes"),
        pytest.param(1, 1, 3_000, False, id="an old entry"),
    ],
)
def test_all_parts_agree(writes, value_bytes, age_ms, is_in_sync):
    sim = bootstrapped(3)
    for node in sim.nodes:
        node.change_environment(isolation_ms=2_000)
    sim.run(1_500)
    for _ in range(writes):
        sim.propose("n1", b"x" * value_bytes)
    run_without_entries_for(sim, "n3", age_ms)
    found = verdicts(sim)
    assert found == dict.fromkeys(found, is_in_sync)


def test_a_batch_on_its_way_leaves_a_backup_in_sync():
    sim = paired()
    for _ in range(30):
        sim.propose("n1", b"x" * VALUE_BYTES)
    assert row(sim, "n1", "n2").in_sync


def test_a_backup_whose_primary_names_no_index_is_in_sync_only_with_every_entry():
    sim = bootstrapped(3)
    sim.replica("n1").add_health = lambda reply: reply._replace(in_sync_index=0)
    sim.run(1_500)
    assert row(sim, "n2", "n3").in_sync
    sim.propose("n1", b"new")
    run_without_entries_for(sim, "n3", 600)
    assert not row(sim, "n2", "n3").in_sync


class SlowLink:
    """A pair in which n2 returns, and gets one large entry per tick while clients try to write three."""

    def __init__(self):
        self.sim = sim = paired()
        sim.power_off("n2", "n1")
        self.primary, self.local = sim.replica("n1").primary, sim.replica("n1").local
        self.local.environment = self.local.environment._replace(
            bounds=self.local.environment.bounds._replace(message_bytes=1)
        )
        for _ in range(10):
            self.write()
        sim.start("n2")
        sim.show_running("n1", "n2")

    def write(self, size=VALUE_BYTES):
        return self.sim.status(self.sim.send("n1", "put", b"k", b"x" * size))

    def tick(self, entries=1):
        """Try the writes, and return how many were accepted. Entries wait for the link, and other messages pass."""
        sim = self.sim
        accepted = [self.write() for _ in range(3)].count(0)
        sim.tick()
        sim.drop(kind=Append)
        for in_flight in [one for one in sim.wire if isinstance(one.message, FetchReply)][:entries]:
            sim.deliver(in_flight)
        while other := next((one for one in sim.wire if not isinstance(one.message, FetchReply)), None):
            sim.deliver(other)
        return accepted


def test_a_slow_node_rejoins_under_a_steady_load_of_large_writes_and_only_once_it_is_in_sync():
    link, accepted = SlowLink(), []
    while len(link.local.voters) == 1:
        assert len(accepted) < 200, "it never rejoins"
        lag_entries = link.primary.lag_entries("n2.1")
        accepted.append(link.tick())
    assert lag_entries <= 4
    assert sum(accepted) >= len(accepted) // 3, "clients get about half of what the link carries"
    link.sim.run(2 * ISOLATION_MS)
    assert len(link.local.committed_members.members) == 2


def test_neither_a_small_write_nor_a_stuck_node_is_waited_for():
    link = SlowLink()
    for _ in range(20):
        link.tick()
    for _ in range(5):
        link.tick(entries=0)
    assert (link.write(), link.write(size=100)) == ("busy", 0)
    for _ in range(BACKPRESSURE_TIMEOUT_MS // 50):
        link.tick(entries=0)
    assert link.write() == 0


def test_large_writes_stay_limited_until_the_rejoin_is_committed():
    """Otherwise they would delay the acknowledgment, and the rejoin would be undone again and again."""
    link = SlowLink()
    while len(link.local.voters) == 1:
        link.tick()
    for _ in range(3):
        link.tick(entries=0)
    assert link.local.members_pending and link.write() == "busy"


def test_a_node_that_is_slower_than_the_small_writes_is_waited_for_only_once_they_end():
    link = SlowLink()
    for _ in range(2 * BACKPRESSURE_TIMEOUT_MS // 50):
        link.write(size=VALUE_BYTES // 4)
        link.write(size=VALUE_BYTES // 4)
        if accepted := (link.tick() == 3 and link.primary.lag_entries("n2.1") > 50):
            break
    assert accepted, "it can never catch up, so large writes would be refused forever"
    assert 0 in (link.tick() for _ in range(30))
