"""Tests for membership changes: what the primary checks before it appends one, and when it replies."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped

from food.conditions.catalog import Code
from food.core.catch_up import in_sync
from food.core.raft.membership import MembershipChange, parse
from food.core.raft.messages import Ack, Member, MemberList
from food.shared.wire.codec import pack, unpack

STORES = ("n1.1", "n2.1", "n3.1")


def settled(size: int = 3) -> ScriptedSimulation:
    sim = bootstrapped(size)
    sim.run(1_000)
    return sim


def listed(sim: ScriptedSimulation, name: str = "n1") -> tuple[str, ...]:
    ruling = sim.replica(name).local.log.members
    assert ruling
    return ruling.stores


def refusal(sim: ScriptedSimulation, asked: str) -> str:
    result = sim.result(asked)
    assert result and result.status == "refused", result
    return str(result.value["text"])


def with_new_disk(name: str = "n3") -> ScriptedSimulation:
    """Return a cluster in which `name` lost its disk, and has caught up as a learner on a new one."""
    sim = settled()
    sim.node(name).wipe()
    sim.node(name).start()
    sim.run(2_000)
    return sim


# --- Requests ---


def test_valid_request_is_parsed() -> None:
    assert parse(["add", 3, "n4", "s4", False]) == MembershipChange(3, "add", Member("n4", "s4"), False)
    assert parse(["remove", 3, "n4", "s4", True]) == MembershipChange(3, "remove", Member("n4", "s4"), True)


@pytest.mark.parametrize(
    "body",
    [
        [],
        ["swap", 1, "n1", "s", False],
        ["add", 1, "n1", "s"],
        ["add", "1", "n1", "s", False],
        ["add", 1, b"n1", "s", False],
        ["add", 1, "", "s", False],
        ["add", 1, "n1", "", False],
        ["add", 1, "n1", "s", 0],
        ["add", 1, "n1", "s", False, 1],
    ],
)
def test_invalid_request_is_parsed_as_none(body: list[Any]) -> None:
    assert parse(body) is None


# --- Done ---


def test_a_member_is_removed_and_answered_once_that_is_committed() -> None:
    sim = settled()
    asked = sim.command("n1", "remove", "n3.1")
    assert listed(sim) == ("n1.1", "n2.1")  # the new membership applies once it is appended
    assert sim.result(asked) is None
    sim.flow("n1", "n2")
    result = sim.result(asked)
    assert result and result.status == 0
    assert result.value == sim.replica("n1").local.log.members
    assert any("version 2: n3 removed" in line for line in sim.log)
    sim.run(500)
    assert sim.replica("n3").desired_score.score is None
    assert "foodctl member add n3" in sim.score_reason("n3").text


def test_a_learner_is_added() -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    asked = sim.command("n1", "add", "n3.1")
    sim.run(500)
    assert sim.status(asked) == 0
    assert listed(sim, "n3") == STORES
    sim.run(2_000)
    assert sim.replica("n3").desired_score.score == 100
    assert any("version 3: n3 added" in line for line in sim.log)


def test_a_lost_disk_is_replaced_in_two_steps() -> None:
    sim = with_new_disk()
    assert "foodctl member replace n3" in sim.score_reason("n3").text
    assert "foodctl member replace n3" in refusal(sim, sim.command("n1", "add", "n3.2"))
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.command("n1", "add", "n3.2")
    sim.run(500)
    assert listed(sim) == ("n1.1", "n2.1", "n3.2")


def test_one_of_two_is_not_removed_while_it_may_be_alive() -> None:
    """n2 may legitimately continue alone after n1 terminates, and would lack the writes made without it."""
    sim = settled(2)
    sim.node("n2").crash()
    sim.run(2_000)
    refused = refusal(sim, sim.command("n1", "remove", "n2.1"))
    assert "pcs stonith confirm n2" in refused and "member survive" in refused


# --- Retries are idempotent ---


def test_a_change_that_is_made_already_is_answered_as_done() -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    again = sim.command("n1", "remove", "n3.1", number=1)
    result = sim.result(again)
    assert result and result.status == 0 and result.value.number == 2
    assert sim.values("n1").count("list") == 2  # one list from the bootstrap, one from the change


def test_a_late_repetition_does_not_undo_what_was_done_since() -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1", number=1)
    sim.run(500)
    sim.command("n1", "add", "n3.1")
    sim.run(500)
    late = sim.command("n1", "remove", "n3.1", number=1)
    assert sim.status(late) == "list_changed"
    assert listed(sim) == STORES


def test_one_change_at_a_time() -> None:
    sim = settled()
    first = sim.command("n1", "remove", "n3.1")
    second = sim.command("n1", "remove", "n2.1")
    repeated = sim.command("n1", "remove", "n3.1", number=1)
    for asked in (second, repeated):
        assert sim.status(asked) == "busy"
    assert sim.result(first) is None


def test_a_change_is_unknown_when_the_leadership_ends_first() -> None:
    sim = settled()
    asked = sim.command("n1", "remove", "n3.1")
    sim.drop()
    sim.demote("n1")
    assert sim.status(asked) == "unknown"


def test_only_a_primary_changes_members() -> None:
    sim = settled()
    asked = sim.command("n2", "remove", "n3.1")
    assert sim.status(asked) == "not_primary"
    sim.propose("n1", b"in flight")
    sim.replica("n1").leadership.demote(sim.now, 5_000)
    assert sim.status(sim.command("n1", "remove", "n3.1")) == "not_primary"


# --- Refused ---


def test_the_primary_does_not_remove_itself() -> None:
    sim = settled()
    assert "pcs resource move" in refusal(sim, sim.command("n1", "remove", "n1.1", force=True))


def test_the_primary_does_not_remove_itself_by_its_nodes_former_name() -> None:
    sim = settled()
    sim.replica("n1").local.member = Member("n9", "n1.1")
    assert "pcs resource move" in refusal(sim, sim.command("n1", "remove", "n1.1", force=True))


def test_membership_that_could_not_commit_is_refused_even_with_force() -> None:
    sim = settled()
    sim.node("n3").crash()
    sim.run(2_000, "n1", "n2")
    text = refusal(sim, sim.command("n1", "remove", "n2.1", force=True))
    assert all(part in text for part in ("n3:", "without n2", "majority"))
    assert listed(sim) == STORES


def test_nobody_is_added_to_a_membership_that_could_not_commit() -> None:
    sim = settled(4)
    sim.command("n1", "remove", "n4.1")
    sim.run(500)
    for name in ("n2", "n3"):
        sim.node(name).crash()
    sim.run(2_000, "n1", "n4")
    text = refusal(sim, sim.command("n1", "add", "n4.1", force=True))
    assert all(part in text for part in ("n2, n3:", "with n4", "majority"))


def test_only_a_node_that_answers_with_that_store_is_added() -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    assert "n3.9" in refusal(sim, sim.command("n1", "add", "n3.9"))
    sim.node("n3").crash()
    sim.run(2_000, "n1", "n2")
    assert "store n3.1" in refusal(sim, sim.command("n1", "add", "n3.1"))


def test_only_a_node_in_corosyncs_list_is_added() -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.node("n1").change_environment(nodes=("n1", "n2"))
    assert "Corosync" in refusal(sim, sim.command("n1", "add", "n3.1"))


def test_a_store_that_counts_under_its_nodes_former_name_is_not_added() -> None:
    sim = settled()
    sim.node("n3").disk.member = renamed = Member("n9", "n3.1")
    sim.node("n1").change_environment(nodes=("n1", "n2", "n9"))
    sim.run(500)
    sim.replica("n1").change_members("add n9", MembershipChange(1, "add", renamed, False), sim.now)
    sim.run_iteration("n1")
    assert "foodctl member remove n3" in refusal(sim, "add n9")


@pytest.fixture(params=["many entries", "compacted entries"])
def leave_n3_behind(request, monkeypatch):
    """Provide a function that commits four writes without n3, which then lacks too many entries, or compacted ones."""

    def write(sim):
        for number in range(4):
            sim.propose("n1", b"%d" % number)
            sim.flow("n1", "n2")
        if request.param == "many entries":
            monkeypatch.setattr(in_sync, "IN_SYNC_ENTRIES", 2)
        else:
            sim.replica("n1").local.discard_applied_log()
            sim.run(100, "n1", "n2")

    return write


def test_a_learner_that_is_behind_is_not_added_even_by_force(leave_n3_behind) -> None:
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    leave_n3_behind(sim)
    asked = sim.command("n1", "add", "n3.1", force=True)
    result = sim.result(asked)
    assert result and (result.status, result.value["behind"]) == ("behind", 4) and "--force" not in result.value["text"]


def test_a_learner_that_has_acknowledged_nothing_is_not_added() -> None:
    """Its release may be too old for this log. Writes would wait for it, and it could not be removed again."""
    sim = awaiting()
    sim.set_bootstrap_nodes("n1", "n1")
    sim.run(1_000, "n1")
    sim.promote("n1", "n1")
    sim.start("n3")
    sim.tick("n1", ms=300)
    sim.flow_only_polls()
    assert sim.status(sim.command("n1", "add", "n3.1", force=True)) == "behind"
    sim.run(500)
    sim.command("n1", "add", "n3.1")
    sim.run(500)
    assert listed(sim) == ("n1.1", "n3.1")


def test_change_that_depends_on_lagging_members_needs_force(leave_n3_behind) -> None:
    sim = settled()
    leave_n3_behind(sim)
    result = sim.result(sim.command("n1", "remove", "n2.1"))
    assert result and result.status == "behind" and result.value["behind"] == 4
    assert "n3" in result.value["text"] and "--force" in result.value["text"]
    sim.command("n1", "remove", "n2.1", force=True)
    assert listed(sim) == ("n1.1", "n3.1")
    sim.run(500)
    assert sim.replica("n1").local.commit == sim.replica("n1").local.log.last.index


def test_a_learner_counts_for_nothing() -> None:
    """A learner counts toward no quorum: not for writes, reads or seals."""
    sim = settled()
    sim.command("n1", "remove", "n3.1")
    sim.run(500)
    sim.propose("n1", b"a")
    sim.flow("n1", "n3")
    assert sim.write_status(b"a") is None
    read = sim.read_key("n1")
    sim.flow("n1", "n3")
    assert sim.read_result(read) is None
    assert [in_flight for in_flight in sim.wire if isinstance(in_flight.message, Ack)] == []
    sim.node("n1").crash()
    sim.promote("n2", "n2", "n3", ms=1_000)
    sim.run(1_500, "n2", "n3")
    assert sim.role("n2") != "primary"
    assert "from n1" in str(sim.replica("n2").leadership.failure)


# --- Bootstrap with a subset of the nodes ---


def awaiting() -> ScriptedSimulation:
    """Return a cluster with three nodes in Corosync's list, of which n3 is down."""
    sim = ScriptedSimulation(3)
    sim.node("n3").crash()
    sim.run(1_000, "n1", "n2")
    return sim


def test_two_of_three_bootstrap_by_command_and_the_third_is_added() -> None:
    sim = awaiting()
    assert sim.score_reason("n1") == Code.BOOTSTRAP_NEEDS_ALL(missing="n3")
    for name in ("n1", "n2"):
        result = sim.result(sim.set_bootstrap_nodes(name, "n2", "n1"))
        assert result == (0, ["n1", "n2"])
    sim.run(1_000, "n1", "n2")
    assert sim.replica("n1").desired_score.score
    sim.promote("n1", "n1", "n2")
    sim.run(500, "n1", "n2")
    assert sim.role("n1") == "primary" and listed(sim) == ("n1.1", "n2.1")
    sim.start("n3")
    sim.run(1_000)
    assert "foodctl member add n3" in sim.score_reason("n3").text
    sim.command("n1", "add", "n3.1")
    sim.run(500)
    assert listed(sim, "n3") == STORES


def test_one_node_bootstraps_alone() -> None:
    sim = awaiting()
    sim.set_bootstrap_nodes("n1", "n1")
    sim.run(1_000, "n1")
    sim.promote("n1", "n1")
    assert listed(sim) == ("n1.1",)


def test_a_bootstrap_node_that_was_not_given_the_names_prevents_bootstrap() -> None:
    sim = awaiting()
    sim.set_bootstrap_nodes("n1", "n1", "n2")
    sim.run(1_000, "n1", "n2")
    assert sim.score_reason("n1") == Code.BOOTSTRAP_NODES_DIFFER(node="n2", nodes="n1, n2, n3")
    sim.promote("n1", "n1", "n2", ms=1_000)
    sim.run(500, "n1", "n2")
    assert "n2 has another node list" in sim.replica("n1").leadership.failure


def test_another_empty_node_prevents_bootstrap_until_it_is_named_too() -> None:
    sim = awaiting()
    for name in ("n1", "n2"):
        sim.set_bootstrap_nodes(name, "n1", "n2")
    sim.start("n3")
    sim.run(1_000)
    assert sim.score_reason("n1") == Code.BOOTSTRAP_NODES_DIFFER(node="n3", nodes="n1, n2, n3")
    for name in ("n1", "n2"):
        sim.set_bootstrap_nodes(name, "n1", "n2", "n3")
    sim.run(1_000)
    sim.promote("n1")
    sim.run(500)
    assert listed(sim) == STORES


def test_a_node_refuses_if_it_was_not_named_has_a_log_or_does_not_know_a_name() -> None:
    sim = awaiting()
    assert "not one of" in refusal(sim, sim.set_bootstrap_nodes("n1", "n2"))
    assert "n8, n9" in refusal(sim, sim.set_bootstrap_nodes("n1", "n1", "n9", "n8"))
    sim = settled()
    assert "n1 has data" in refusal(sim, sim.set_bootstrap_nodes("n1", "n1"))


def test_an_awaited_bootstrap_node_is_named() -> None:
    sim = awaiting()
    sim.set_bootstrap_nodes("n1", "n1", "n2")
    sim.run(3_000, "n1")
    assert sim.score_reason("n1") == Code.BOOTSTRAP_NEEDS_NAMED(nodes="n1, n2", missing="n2")


def test_named_bootstrap_nodes_are_forgotten_at_a_restart_or_if_they_leave_corosync() -> None:
    sim = awaiting()
    sim.set_bootstrap_nodes("n1", "n1", "n2")
    assert sim.replica("n1").local.bootstrap.nodes == ("n1", "n2")
    sim.node("n1").change_environment(nodes=("n1", "n3"))
    assert sim.replica("n1").local.bootstrap.nodes == ("n1", "n3")
    sim.restart("n1")
    assert sim.replica("n1").local.bootstrap.nodes == ("n1", "n2", "n3")


def test_membership_is_encoded_as_number_cluster_and_members() -> None:
    answered = MemberList(2, "c", (Member("n1", "s1"),))
    assert unpack(pack([1, 0, answered]), 1_000)[2][:3] == [2, "c", [["n1", "s1"]]]
