"""Tests for the effective quota of a cluster, and for when the store counts as full."""

from unit.core.clusters import bootstrapped, paired

from food.conditions.quota import QuotaLimit
from food.core.memory_budget import MIB


def limit(sim, name="n1"):
    sim.run(500)
    return sim.replica(name).raft.quota.limit


def put(sim, key, size, name="n1"):
    asked = sim.send(name, "put", key, bytes(size))
    sim.run(300)
    return sim.result(asked)


def test_the_smallest_member_decides_also_while_it_is_absent_and_after_a_restart():
    sim = bootstrapped(3)
    sim.set_budget("n2", default_quota=2 * MIB)
    sim.set_budget("n3", default_quota=MIB)
    assert [limit(sim, name) for name in sim.names] == [QuotaLimit(MIB, "n3")] * 3
    status, fields = put(sim, b"k", MIB)
    assert status == "no_space" and all(value in fields["text"] for value in ("1048897", "0.0 MiB", "1.0 MiB", "n3"))
    sim.node("n3").crash()
    sim.restart("n2")
    assert limit(sim) == limit(sim, "n2") == QuotaLimit(MIB, "n3")
    sim.start("n3")
    sim.set_budget("n3")
    assert limit(sim) == QuotaLimit(2 * MIB, "n2")


def test_the_parameter_holds_whatever_the_members_memory():
    sim = bootstrapped(3)
    sim.set_budget("n3", default_quota=MIB)
    sim.set_budget("n1", configured_quota=5 * MIB)
    found = limit(sim)
    assert found.bytes == 5 * MIB and "quota_mib" in found.reason and "quota_mib" in found.remedy


def test_one_of_two_counts_while_it_is_away():
    sim = paired()
    sim.set_budget("n2", default_quota=MIB)
    sim.run(500)
    sim.power_off("n2", "n1")
    assert sim.replica("n1").local.log.members.away and limit(sim) == QuotaLimit(MIB, "n2")


def test_a_learner_does_not_count_and_is_not_added_if_it_is_too_small():
    def change(op, force=False):
        asked = sim.command("n1", op, "n3.1", force=force)
        sim.run(500)
        return sim.result(asked)

    sim = bootstrapped(3)
    sim.set_budget("n3", default_quota=10_000)
    assert change("remove").status == 0 and put(sim, b"k", 200_000).status == 0
    refusal = change("add")
    assert refusal.status == "refused" and "n3 more memory" in refusal.value["text"]
    assert change("add", force=True).status == 0 and limit(sim) == QuotaLimit(10_000, "n3")
    assert change("remove").status == 0
    sim.set_budget("n2", default_quota=10_000)
    sim.run(500)
    assert change("add").status == 0, "it is no smaller than a member"


def test_member_in_low_memory_mode_lowers_the_quota_while_it_is_up():
    sim = bootstrapped(3)
    sim.node("n2").change_environment(low_memory_quota=5_000)
    assert limit(sim) == QuotaLimit(5_000, "n2", low_memory=True)
    text = put(sim, b"k", 5_000).value["text"]
    assert "n2 is short of memory" in text and "restart" in text
    sim.node("n2").crash()
    sim.run(1_500)
    assert put(sim, b"k", 5_000).status == 0


def test_all_nodes_report_full_until_the_refused_write_would_fit():
    def full():
        sim.run(300)
        return {node.running.raft.quota.full for node in sim.nodes}

    sim = bootstrapped(3)
    for name in sim.names:
        sim.set_budget(name, configured_quota=100_000)
    assert put(sim, b"a", 85_000).status == put(sim, b"b", 10_000).status == 0 and full() == {False}
    assert put(sim, b"c", 200_000).status == "no_space" and full() == {False}, "that would never fit"
    assert put(sim, b"c", 10_000).status == "no_space" and full() == {True}
    sim.demote("n1")
    sim.promote("n2")
    assert sim.role("n2") == "primary" and full() == {True}
    assert put(sim, b"b", 4_000, "n2").status == 0 and full() == {False}
    assert put(sim, b"b", 10_000, "n2").status == 0 and full() == {False}
    told = [line.partition(":")[2] for line in sim.log if line.startswith("n2") and "quota" in line]
    assert len(told) == 2 and "reached" in told[0] and "below" in told[1]


def test_hovering_at_the_quota_is_logged_once():
    sim = bootstrapped(1)
    sim.set_budget("n1", configured_quota=100_000)
    for size in (99_679, 99_000, 99_679, 99_000):
        assert put(sim, b"a", size).status == 0
    assert len([line for line in sim.log if "quota" in line]) == 1 and sim.replica("n1").raft.quota.reached


def test_write_delayed_by_snapshot_backpressure_gets_busy(monkeypatch):
    sim = bootstrapped(1)
    monkeypatch.setattr(sim.replica("n1").raft.donor, "must_delay_large_writes", lambda: True)
    assert put(sim, b"k", 2_000).status == "busy" and not sim.replica("n1").local.state.rows
    assert put(sim, b"k", 10).status == 0, "small writes are never delayed"
