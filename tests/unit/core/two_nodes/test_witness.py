"""Scripted tests of the witness's rules (protocol.md, T14 to T21)."""

from copy import deepcopy
from types import SimpleNamespace

import pytest
from simulator.scripted import paired
from simulator.witness import witnessed_pair
from support.marks import only_long, plain_cases

from food.conditions.catalog import Code
from food.core.failover.promotion_score import Blocked
from food.core.raft.log import pack_members, unpack_members
from food.core.raft.messages import Fetch, FetchReply, Heartbeat
from food.core.two_nodes.peer_checks import FencingOutlook
from food.core.two_nodes.witness import CALL_INTERVAL_MS, CALL_TIMEOUT_MS, UNCHANGED_READS_MAX
from food.daemon.health.failover import failover_blockers
from food.daemon.health.score_reason import explain
from food.shared.wire.witness import NO_WITNESS, UNKNOWN_WITNESS, Record, WitnessReply, pack_record

pytestmark = pytest.mark.quick

NOTICE_MS = CALL_INTERVAL_MS + CALL_TIMEOUT_MS + 500  # by then both members know the state of the witness


def codes(sim, name):
    return {condition.code for condition in sim.node(name).health.conditions(sim.now)}


def blockers(sim, name="n1"):
    return {
        found[0].code if found else None
        for found in failover_blockers(sim.node(name).replica, sim.node(name).health, sim.now).values()
    }


def try_to_write_alone(sim, name, peer):
    """Tell a node that its silent peer was fenced, promote it, and return whether it acknowledges a write."""
    sim.run(1_000, name)
    sim.show_terminated(name, peer)
    sim.run(200, name)
    sim.promote(name, name)
    sim.run(300, name)
    sim.propose(name, value := f"{name} at {sim.now}".encode())
    sim.run(100, name)
    return sim.write_status(value) == 0


def cut_power(sim, first):
    for node in sim.nodes:
        node.crash()
    sim.drop()
    sim.start(first)


@pytest.mark.parametrize(("first", "second"), [("n1", "n2"), ("n2", "n1")])
def test_only_one_node_writes_when_each_is_told_that_the_other_was_fenced(first, second):
    sim = witnessed_pair()
    assert try_to_write_alone(sim, first, second)
    assert not try_to_write_alone(sim, second, first)
    sim.run(2_000, second)
    if sim.replica(second).leadership.deposed:
        sim.demote(second)
    assert Code.WITNESS_REFUSES in codes(sim, second)


def test_a_paired_member_claims_nothing_without_proof():
    sim = witnessed_pair()
    sim.run(NOTICE_MS, "n1")
    assert not sim.record().claimant


@pytest.mark.parametrize(("first", "second"), [("n1", "n2"), ("n2", "n1")])
def test_either_node_serves_alone_after_a_power_cut(first, second):
    sim = witnessed_pair()
    cut_power(sim, first)
    sim.run(1_000, first)
    assert sim.replica(first).desired_score.score is None
    assert sim.replica(first).peer_checks.start_due_check(sim.now + 10_000) == second
    sim.show_terminated(first, second)
    sim.run(1_500, first)
    assert sim.replica(first).desired_score.score and not sim.record().claimant
    assert try_to_write_alone(sim, first, second)
    sim.power_on(second, first)
    assert len(sim.invariants.members.members) == 2 and sim.invariants.members.witness == "w1"


def test_a_restarted_node_serves_alone_when_its_peer_returns_with_an_empty_disk():
    sim = witnessed_pair()
    cut_power(sim, "n2")
    sim.node("n1").wipe()
    sim.start("n1")
    sim.run(2_000)
    sim.promote("n2")
    sim.run(300)
    assert sim.role("n2") == "primary"


def test_a_node_that_missed_writes_is_refused():
    sim = witnessed_pair()
    sim.node("n2").crash()
    assert try_to_write_alone(sim, "n1", "n2")
    cut_power(sim, "n2")
    assert not try_to_write_alone(sim, "n2", "n1")
    sim.demote("n2")
    sim.run(200, "n2")
    assert sim.score_code("n2") is Code.WITNESS_REFUSES and sim.replica("n2").desired_score.score is None


def pair_with_a_pending_rejoin():
    sim = witnessed_pair()
    sim.power_off("n2", "n1")
    sim.run(400, "n1")
    sim.start("n2")
    sim.show_running("n1", "n2")
    while not sim.replica("n1").local.members_pending:
        sim.flow()
        sim.tick()
    return sim


@pytest.mark.parametrize("restarts", [False, True])
def test_a_node_that_received_a_rejoin_but_not_its_undo_cannot_claim(restarts):
    sim = pair_with_a_pending_rejoin()
    n1, rejoin = sim.replica("n1").local, sim.replica("n1").local.log.members
    sim.drop()
    for number in range(3):  # too much for one FetchReply
        sim.propose("n1", b"%d" % number * 300_000)
    while len(n1.voters) == 2:
        sim.run(50, "n1")
    sim.propose("n1", b"precious")
    while not sim.is_in_flight("n1", "n2", Heartbeat):
        sim.tick("n1")
    sim.deliver_next("n1", "n2", Heartbeat)
    while sim.replica("n2").local.committed_members.number < rejoin.number:
        sim.deliver_next("n2", "n1", Fetch)
        while not sim.is_in_flight("n1", "n2", FetchReply):
            sim.tick("n1")
        sim.deliver_next("n1", "n2", FetchReply)
    assert sim.write_status(b"precious") == 0 and sim.record().number < rejoin.number
    sim.node("n1").crash()
    if restarts:
        cut_power(sim, "n2")
    assert sim.replica("n2").local.log.members == sim.replica("n2").local.committed_members == rejoin
    assert not try_to_write_alone(sim, "n2", "n1")
    sim.demote("n2")
    sim.run(200, "n2")
    assert sim.score_code("n2") is Code.WITNESS_REFUSES and sim.replica("n2").desired_score.score is None


@pytest.mark.parametrize(("first", "second", "together_ms"), [("n1", "n2", 0), ("n2", "n1", 500)])
def test_a_power_cut_after_a_rejoin_leaves_a_node_able_to_start_alone(first, second, together_ms):
    """The node that was alone need not wait for a poll, because only it could have undone the rejoin."""
    sim = pair_with_a_pending_rejoin()
    sim.flow()
    assert not sim.replica("n1").local.members_pending and not sim.replica("n1").pair.paired_peer()
    sim.run(together_ms)
    cut_power(sim, first)
    assert try_to_write_alone(sim, first, second)


def test_a_disk_that_was_restored_from_a_copy_is_refused():
    sim = witnessed_pair()
    sim.node("n2").image = sim.node("n2").disk.copy()
    sim.propose("n1", b"newer")
    sim.run(NOTICE_MS)
    sim.node("n2").roll_back()
    cut_power(sim, "n2")
    assert not try_to_write_alone(sim, "n2", "n1")


def test_a_claim_whose_reply_was_lost_counts_after_a_restart():
    sim = witnessed_pair()
    sim.cut_from_witness = {"n1"}
    assert not try_to_write_alone(sim, "n1", "n2")
    sim.run(NOTICE_MS, "n1")
    late_reply = sim.witnesses.execute(sim.calls[-1][1])
    assert sim.record().claimant_node == "n1"
    sim.replica("n1").witness.on_reply(late_reply._replace(number=1))
    sim.run(100, "n1")
    assert len(sim.replica("n1").local.voters) == 2
    sim.cut_from_witness = set()
    cut_power(sim, "n1")
    assert try_to_write_alone(sim, "n1", "n2")


def test_a_pair_that_goes_on_after_a_claim_is_ready_again_under_a_new_number():
    sim = witnessed_pair()
    record = sim.record()._replace(claimant="n2.1", claimant_node="n2")
    sim.witnesses.records["w1"] = pack_record(record), 1_000
    sim.run(NOTICE_MS)
    assert sim.invariants.members.number == record.number + 1
    assert try_to_write_alone(sim, "n1", "n2")


def test_a_removal_commits_without_the_peer_only_after_a_claim():
    sim = witnessed_pair()
    sim.cut_from_witness = {"n1"}
    sim.command("n1", "remove", "n2.1")
    assert not try_to_write_alone(sim, "n1", "n2")
    sim.cut_from_witness = set()
    sim.run(NOTICE_MS, "n1")
    assert sim.invariants.members.stores == ("n1.1",)
    assert not try_to_write_alone(sim, "n2", "n1")


@pytest.mark.parametrize("stored", [None, b"\xc1", pack_record(Record("another cluster", 1, 1))], ids=repr)
def test_a_missing_damaged_or_foreign_record_is_a_refusal(stored):
    sim = witnessed_pair()
    sim.witnesses.records = {"w1": (stored, 1_000)} if stored else {}
    sim.run(NOTICE_MS)
    assert blockers(sim) == {Code.WITNESS_RECORD_LOST} and Code.WITNESS_RECORD_LOST in codes(sim, "n2")
    assert not try_to_write_alone(sim, "n1", "n2")


def test_an_unreachable_witness_blocks_a_failover_but_no_healthy_pair():
    sim = witnessed_pair()
    assert blockers(sim) == {None}
    sim.cut_from_witness = {"n1", "n2"}
    sim.run(NOTICE_MS)
    sim.propose("n1", b"new")
    sim.run(100)
    assert sim.write_status(b"new") == 0
    assert blockers(sim) == {Code.WITNESS_UNREACHABLE} and Code.WITNESS_UNREACHABLE in codes(sim, "n1")
    sim.power_off("n1", "n2")
    sim.run(2_000, "n2")
    assert sim.replica("n2").desired_score.score is None and sim.score_code("n2") is Code.WITNESS_UNREACHABLE
    sim.cut_from_witness = set()
    sim.run(NOTICE_MS + 1_000, "n2")
    assert sim.replica("n2").desired_score.score
    assert try_to_write_alone(sim, "n2", "n1")


def test_a_failed_call_names_its_cause():
    sim = witnessed_pair()
    witness = sim.replica("n1").witness
    call = witness.start_due_call(sim.now + CALL_INTERVAL_MS)
    witness.on_reply(WitnessReply(call.number, error="credentials refused"))
    assert witness.problem() == Code.WITNESS_UNREACHABLE(node="n1", detail="credentials refused")


@pytest.mark.parametrize(("stopped", "survivor"), [("n1", "n2"), pytest.param("n2", "n1", marks=only_long)])
def test_a_clean_stop_needs_no_witness_and_ends_the_right_to_claim(stopped, survivor):
    sim = witnessed_pair()
    sim.cut_from_witness = {"n1", "n2"}
    sim.run(NOTICE_MS)
    sim.node(stopped).stop()
    sim.flow()
    assert try_to_write_alone(sim, survivor, stopped)
    sim.cut_from_witness = set()
    cut_power(sim, stopped)
    assert not try_to_write_alone(sim, stopped, survivor) and not sim.record().claimant


@pytest.mark.parametrize(
    ("first", "second", "is_reachable"),
    [pytest.param("n1", "n2", True, marks=only_long), ("n2", "n1", True), ("n2", "n1", False)],
)
def test_after_a_clean_stop_of_both_a_node_can_start_alone(first, second, is_reachable):
    """If the witness was unreachable at the time, only the node that stopped last can."""
    sim = witnessed_pair()
    sim.cut_from_witness = set() if is_reachable else {"n1", "n2"}
    sim.demote("n1")
    sim.run(NOTICE_MS)
    for node in sim.nodes:
        node.stop()
        sim.flow()
    sim.cut_from_witness = set()
    cut_power(sim, first)
    assert try_to_write_alone(sim, first, second)


def test_a_pair_that_goes_on_after_a_renunciation_is_ready_again():
    sim = witnessed_pair()
    sim.node("n2").stop()
    sim.drop()
    sim.power_on("n2", "n1")
    sim.run(1_000)
    assert blockers(sim) == {None}
    assert try_to_write_alone(sim, "n2", "n1")


@pytest.mark.parametrize("is_removal", [False, True])
def test_the_witness_changes_only_when_both_members_agree_even_if_it_is_gone(is_removal):
    sim = witnessed_pair()
    sim.witnesses.records.clear()
    new = NO_WITNESS if is_removal else sim.witnesses.add()
    for others in ("w1", UNKNOWN_WITNESS):
        sim.set_parameter(new, "n1")
        sim.set_parameter(others, "n2")
        sim.run(1_000)
        assert sim.invariants.members.witness == "w1"
        assert Code.WITNESS_DIFFERS in codes(sim, "n1")
    sim.set_parameter(new)
    sim.run(1_500)
    assert sim.invariants.members.witness == new and blockers(sim) == {None}
    assert sim.replica("n1").witness.problem() is None


@pytest.mark.parametrize("has_kept_it", [False, True])
def test_an_outdated_parameter_does_not_bypass_the_witness(has_kept_it):
    sim = witnessed_pair()
    sim.set_parameter(NO_WITNESS, "n2")
    if has_kept_it:
        sim.cut_from_witness = {"n2"}
    else:
        sim.kept["n2"] = NO_WITNESS
    assert not try_to_write_alone(sim, "n2", "n1")


@plain_cases(1)
@pytest.mark.parametrize("is_power_cut", [False, True])
@pytest.mark.parametrize(("survivor", "lost"), [("n1", "n2"), ("n2", "n1")])
@pytest.mark.parametrize("changed", ["n1", "n2"])
@pytest.mark.parametrize("new", ["w2", NO_WITNESS, UNKNOWN_WITNESS, "missing"])
def test_a_half_made_change_leaves_the_failover(new, changed, survivor, lost, is_power_cut):
    sim = witnessed_pair()
    sim.witnesses.add()
    sim.set_parameter(new, changed)
    sim.run(1_000)
    assert blockers(sim) == {None}
    assert (Code.WITNESS_RECORD_LOST if new == "missing" else Code.WITNESS_DIFFERS) in codes(sim, changed)
    if is_power_cut:
        cut_power(sim, survivor)
    if is_power_cut and survivor == changed:  # it must hear from its peer that the change has not committed
        sim.start(lost)
        sim.run(1_000)
        sim.show_running(survivor, lost)
    assert try_to_write_alone(sim, survivor, lost)
    assert sim.invariants.members.witness == "w1" and sim.record().claimant_node == survivor


@plain_cases(2)
@pytest.mark.parametrize("misses_the_change", [False, True])
@pytest.mark.parametrize("restored", ["n2", "n1"])
@pytest.mark.parametrize("new", [NO_WITNESS, "w2"])
@pytest.mark.parametrize("has_new_file", [False, True])
def test_a_disk_from_before_a_change_does_not_go_on_alone_with_the_former_witness(
    new, has_new_file, restored, misses_the_change
):
    sim = witnessed_pair()
    peer = "n1" if restored == "n2" else "n2"
    sim.node(restored).image = sim.node(restored).disk.copy()
    former = {"w1": sim.witnesses.records["w1"]}
    if misses_the_change:  # so nobody can tell the former witness of it
        sim.witnesses.records.clear()
    sim.witnesses.add()
    sim.set_parameter(new)
    sim.run(1_500)
    sim.node(restored).crash()
    assert try_to_write_alone(sim, peer, restored) and sim.invariants.members.witness == new
    sim.witnesses.records = former | sim.witnesses.records
    sim.node(restored).roll_back()
    sim.kept[restored] = "w1"
    sim.set_parameter(new if has_new_file else new and UNKNOWN_WITNESS, restored)
    sim.witnesses.records.pop("w2")
    cut_power(sim, restored)
    assert not try_to_write_alone(sim, restored, peer)
    assert sim.replica(restored).survivor.witness_refusal().code is Code.WITNESS_DIFFERS


def test_a_paused_process_keeps_the_former_witness_only_once_its_peer_has_replied():
    """The pause may be that of a snapshot with the machine's memory."""
    sim = witnessed_pair()
    sim.set_parameter(NO_WITNESS, "n2")
    sim.run(1_000)
    sim.replica("n2").pair.on_pause(60)
    assert not try_to_write_alone(sim, "n2", "n1") and not sim.record().claimant


def test_a_node_that_starts_alone_during_a_change_serves_once_it_has_the_former_file_again():
    sim = witnessed_pair()
    sim.set_parameter(sim.witnesses.add(), "n2")
    cut_power(sim, "n2")
    assert not try_to_write_alone(sim, "n2", "n1")
    sim.set_parameter("w1", "n2")
    assert try_to_write_alone(sim, "n2", "n1")


def test_a_backup_that_has_missed_the_commit_of_a_change_does_not_take_its_peer_for_lost():
    sim = witnessed_pair()
    sim.set_parameter(sim.witnesses.add())
    while not sim.replica("n1").local.members_pending:
        sim.flow()
        sim.tick()
    sim.flow()
    assert try_to_write_alone(sim, "n1", "n2")
    sim.run(NOTICE_MS, "n2")
    backup = sim.replica("n2")
    assert backup.local.members_pending and sim.invariants.members.witness == "w2"
    last_read = [call for name, call in sim.calls if (name, call.witness) == ("n2", "w2")][-1]
    backup.witness.on_reply(WitnessReply(last_read.number, error="unreachable"))  # it must not forget the record
    activity = backup.witness.activity(sim.now)
    assert not activity.own_number and not activity.can_survive_peer


def test_the_next_witness_is_offered_only_once_it_has_answered():
    sim = witnessed_pair()
    sim.cut_from_witness = {"n2"}
    sim.set_parameter(sim.witnesses.add())
    sim.run(1_000)
    assert sim.invariants.members.witness == "w1" and sim.replica("n2").witness.offered_id == UNKNOWN_WITNESS
    sim.cut_from_witness = set()
    sim.run(NOTICE_MS)
    assert sim.invariants.members.witness == "w2" and blockers(sim) == {None}


@pytest.mark.parametrize("older", ["n1", pytest.param("n2", marks=only_long)])
def test_the_witness_changes_beside_a_member_that_keeps_none(older):  # compat: 0.11
    sim = witnessed_pair()
    for replica in map(sim.replica, sim.names):  # the older one neither sends nor reads that field
        replica.add_health = lambda reply, add=replica.add_health: add(reply)._replace(offered_witness=None)
    sim.kept[older] = NO_WITNESS
    sim.set_parameter(sim.witnesses.add(), older)
    sim.run(1_000)
    newer = sim.replica("n2" if older == "n1" else "n1").witness
    assert newer.reported_id == "w1"
    sim.set_parameter("w2")
    sim.run(1_500)
    assert sim.invariants.members.witness == "w2"


@only_long
def test_three_members_do_not_consult_the_witness_until_they_are_two_again():
    sim = witnessed_pair(3)
    sim.command("n1", "add", "n3.1")
    sim.run(500)
    sim.calls.clear()
    sim.run(NOTICE_MS)
    assert len(sim.invariants.members.members) == 3 and not sim.calls and sim.replica("n1").witness.problem() is None
    sim.command("n1", "remove", "n3.1")
    sim.run(NOTICE_MS)
    assert sim.record().number == sim.invariants.members.number


def test_survive_warns_until_it_has_closed_the_record():
    sim = witnessed_pair()
    sim.cut_from_witness = {"n2"}
    cut_power(sim, "n2")
    sim.replica("n2").survive("request", sim.now)
    sim.promote("n2", "n2")
    sim.run(NOTICE_MS, "n2")
    assert sim.role("n2") == "primary" and Code.WITNESS_RECORD_OPEN in codes(sim, "n2")
    sim.cut_from_witness = set()
    sim.run(NOTICE_MS, "n2")
    assert sim.replica("n2").witness.problem() is None
    sim.cut_from_witness = {"n2"}
    cut_power(sim, "n2")
    assert Code.WITNESS_RECORD_OPEN not in codes(sim, "n2")
    cut_power(sim, "n1")
    assert not try_to_write_alone(sim, "n1", "n2")


def test_a_learner_with_a_copy_does_not_block_survive():
    sim = witnessed_pair()
    sim.cut_from_witness = {"n1", "n2"}
    sim.node("n2").wipe()
    sim.start("n2")
    sim.run(NOTICE_MS)
    assert sim.replica("n2").local.log.members and sim.score_code("n1") is Code.LAST_STORE
    sim.replica("n1").survive("accepted", sim.now)
    sim.run(100)
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    assert sim.write_status(b"alone") == 0


@pytest.mark.parametrize("make_pair", [paired, witnessed_pair])
def test_advice_to_confirm_a_fencing_warns_of_lost_writes_only_without_a_witness(make_pair):
    sim = make_pair()
    sim.run(2_000, "n1")
    obstacle, inputs = sim.replica("n1").desired_score.reason
    outlooks = (FencingOutlook.FAILED, FencingOutlook.UNPROVEN, FencingOutlook.LEFT)
    texts = [explain(Blocked(obstacle, inputs._replace(fencing=outlook)), "").text for outlook in outlooks]
    for text in texts:
        assert "pcs stonith" in text and ("lose writes" in text or "be lost" in text) == (make_pair is paired)


def test_only_a_pair_with_a_witness_calls_it():
    sim = paired()
    local, witness = sim.replica("n1").local, sim.replica("n1").witness
    assert witness.start_due_call(sim.now) is None and witness.problem() is None
    assert not sim.replica("n2").prepare_exit(sim.now)
    with_witness = local.log.members._replace(witness="w1")
    assert unpack_members(pack_members(with_witness)) == with_witness


@pytest.mark.parametrize("how", ["silent", pytest.param("stopped", marks=only_long)])
def test_a_node_does_not_renounce_to_a_dead_peer(how):
    sim = witnessed_pair()
    sim.cut_from_witness = {"n1", "n2"}
    sim.run(NOTICE_MS)
    sim.node("n1").crash()
    sim.run(1_000, "n2") if how == "silent" else sim.show_terminated("n2", "n1", how)
    sim.node("n2").stop()
    sim.cut_from_witness = set()
    cut_power(sim, "n2")
    assert try_to_write_alone(sim, "n2", "n1")


def pair_with_a_copy_of_n1_alone():
    sim = witnessed_pair()
    sim.power_off("n2", "n1")
    sim.run(200, "n1")
    sim.node("n1").image = sim.node("n1").disk.copy()
    sim.power_on("n2", "n1")
    sim.propose("n1", b"newer")
    sim.run(NOTICE_MS)
    return sim


def test_a_copy_from_the_time_alone_does_not_lead():
    sim = pair_with_a_copy_of_n1_alone()
    sim.node("n1").roll_back()
    cut_power(sim, "n1")
    sim.show_terminated("n1", "n2")
    sim.run(500, "n1")
    assert sim.score_code("n1") is Code.WITNESS_REFUSES and not try_to_write_alone(sim, "n1", "n2")


@pytest.mark.parametrize("witness", ["reachable", "unreachable", "closed"])
def test_a_node_that_was_alone_leads_again_unless_its_record_was_closed(witness):
    sim = witnessed_pair()
    sim.power_off("n2", "n1")
    sim.run(200, "n1")
    sim.cut_from_witness = {"n1"} if witness == "unreachable" else set()
    if witness == "closed":
        sim.witnesses.records["w1"] = pack_record(Record("the survivor's cluster", 3, 1)), 1_000
    cut_power(sim, "n1")
    sim.run(NOTICE_MS, "n1")
    sim.begin_promotion("n1")
    sim.tick("n1")
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert (sim.role("n1") == "primary") == (witness != "closed")


def test_an_idle_primary_keeps_writing_its_record():
    sim = witnessed_pair()
    sim.run(NOTICE_MS)
    sim.calls.clear()
    sim.run(NOTICE_MS)
    assert {(name, call.record is not None) for name, call in sim.calls} == {("n1", True), ("n2", False)}


def test_a_peer_that_dies_during_a_change_of_witness_is_needed_until_an_operator_gives_it_up():
    sim = witnessed_pair()
    sim.set_parameter(NO_WITNESS)
    while not sim.replica("n1").local.members_pending:
        sim.flow()
        sim.tick()
    sim.node("n2").crash()
    assert not try_to_write_alone(sim, "n1", "n2")
    assert codes(sim, "n1") & {Code.WITNESS_CHANGE_PENDING, Code.WITNESS_DIFFERS} == {Code.WITNESS_CHANGE_PENDING}
    assert "foodctl member survive" in sim.score_reason("n1").text
    sim.replica("n1").survive("accepted", sim.now)
    sim.run(100, "n1")
    sim.propose("n1", b"alone")
    sim.run(100, "n1")
    assert sim.status("accepted") == sim.write_status(b"alone") == 0


def test_a_sole_member_can_drop_its_witness():
    sim = witnessed_pair()
    sim.command("n1", "remove", "n2.1")
    sim.run(500)
    sim.set_parameter(NO_WITNESS, "n1")
    sim.run(500)
    assert not sim.invariants.members.witness and sim.replica("n1").witness.problem() is None


@only_long
@pytest.mark.parametrize("field", [pytest.param("number", marks=only_long), "commit"])
def test_a_record_that_is_ahead_of_both_members_is_reported_until_the_witness_is_replaced(field):
    """Both disks were restored, or a clone of the cluster uses the same file. Starting the peer would not help."""
    sim = witnessed_pair()
    sim.run(NOTICE_MS)
    sim.witnesses.records["w1"] = pack_record(sim.record()._replace(**{field: 1_000})), 1_000
    sim.run(NOTICE_MS)
    assert blockers(sim) == {Code.WITNESS_RECORD_AHEAD}
    assert all(Code.WITNESS_RECORD_AHEAD in codes(sim, name) for name in sim.names)
    assert not any(sim.replica(name).peer_checks.could_continue_alone() for name in sim.names)
    sim.set_parameter(sim.witnesses.add())
    sim.run(NOTICE_MS)
    assert blockers(sim) == {None} and Code.WITNESS_RECORD_AHEAD not in codes(sim, "n1")
    assert try_to_write_alone(sim, "n1", "n2")


def test_a_record_that_is_ahead_of_one_member_is_not_blamed():
    sim = witnessed_pair()
    sim.node("n2").crash()
    assert try_to_write_alone(sim, "n1", "n2")
    sim.run(NOTICE_MS, "n1")
    cut_power(sim, "n2")
    sim.start("n1")
    sim.run(1_000)
    assert sim.replica("n2").survivor.witness_refusal().code is Code.WITNESS_REFUSES
    assert Code.WITNESS_RECORD_AHEAD not in codes(sim, "n1") | codes(sim, "n2")


@only_long
def test_a_backup_notices_that_it_reads_a_copy_of_the_witness():
    sim = witnessed_pair()
    long_enough_ms = (UNCHANGED_READS_MAX + 2) * CALL_INTERVAL_MS
    sim.run(long_enough_ms)
    assert sim.replica("n2").witness.problem() is None
    copy, original = deepcopy(sim.witnesses), sim.witnesses
    sim.witnesses = SimpleNamespace(execute=lambda call: (copy if sim.calls[-1][0] == "n2" else original).execute(call))
    sim.run(long_enough_ms)
    assert Code.WITNESS_COPIED in codes(sim, "n2")
    sim.witnesses = original
    sim.run(NOTICE_MS)
    assert sim.replica("n2").witness.problem() is None


def test_a_primary_does_not_record_over_its_peers_claim():
    sim = witnessed_pair()
    sim.run(1_000, "n1")  # n2 falls silent, so n1 cannot renew the membership
    claim = sim.record()._replace(claimant="n2.1", claimant_node="n2")
    sim.witnesses.records["w1"] = pack_record(claim), 1_000
    sim.run(2 * NOTICE_MS, "n1")
    assert sim.replica("n1").role == "primary" and sim.record() == claim


def test_a_node_does_not_renounce_while_a_membership_is_uncommitted():
    """Its peer would go on from the former membership, and this node could still claim the new one."""
    sim = witnessed_pair()
    sim.replica("n1").primary.renew_membership("w1")
    sim.run_iteration("n1")
    sim.flow()
    backup = sim.replica("n2")
    assert backup.local.members_pending and not backup.prepare_exit(sim.now)
    sim.run(200)
    assert backup.prepare_exit(sim.now)
