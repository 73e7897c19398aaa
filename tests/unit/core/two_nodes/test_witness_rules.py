"""Tests of each condition in witness.py by itself. test_witness.py shows them together, on two nodes."""

import pytest
from unit.core.member import N1, N2, N3, PLAIN, WITNESSED, WITNESSED_ALONE, LocalMember, code_of

from food.conditions.catalog import Code
from food.core.raft.local_metadata import LogEnd
from food.core.two_nodes.witness import CALL_INTERVAL_MS, CALL_TIMEOUT_MS, RETRY_MS, UNCHANGED_READS_MAX
from food.shared.wire.roles import Role
from food.shared.wire.witness import UNKNOWN_WITNESS, Record, WitnessReply, pack_record, unpack_record

NUMBER = WITNESSED.number
RECORD = Record(WITNESSED.cluster, NUMBER, commit=1)
OWN_CLAIM = RECORD._replace(claimant=N1.store, claimant_node="n1")
PEERS_CLAIM = RECORD._replace(claimant=N2.store, claimant_node="n2")
AHEAD = RECORD._replace(commit=9)
FOREIGN = RECORD._replace(cluster="another")
SURVIVOR = WITNESSED_ALONE._replace(cluster="new", replaces=(WITNESSED.cluster,))


def after(*events, members=WITNESSED):
    """Return a member that has read each record, and has been passed to each function, in this order."""
    member = LocalMember(members)
    for event in events:
        if isinstance(event, Record):
            member.read(event)
        else:
            event(member)
    return member


def confirm(member):
    member.witness.confirm(member.members)


def renounce(member):
    member.witness.renounce(member.members)


def peer_renounces(member):
    member.witness.on_renunciation(N2, NUMBER)


def peer_lacks_witness(member):
    member.hear(witness=UNKNOWN_WITNESS)


def lose_saves(member):
    member.set_metadata(lost_saves=LogEnd(1, 9))


def serve(member):
    member.tick(is_serving=True)


def want_claim(member):
    member.tick(wants_claim=True)


def take_over(member):
    member.tick(wants_claim=True, is_takeover=True)


def want_no_claim(member):
    member.tick(wants_claim=False)


def name_another_witness(member):
    member.set_parameter("another")


def name_unusable_witness(member):
    member.set_parameter(UNKNOWN_WITNESS)


fail_call = LocalMember.fail_call
hear = LocalMember.hear
tick = LocalMember.tick


# --- Permission ---


@pytest.mark.parametrize(
    ("events", "is_permitted"),
    [
        ([OWN_CLAIM], True),
        ([peer_renounces], True),
        ([RECORD], False),
        ([PEERS_CLAIM], False),
        ([OWN_CLAIM, renounce], False),
        ([peer_renounces, renounce], False),
        ([OWN_CLAIM, lose_saves], False),
        ([peer_renounces, lose_saves], False),
        ([OWN_CLAIM._replace(commit=9)], False),
        ([peer_renounces, AHEAD], False),
        ([peer_renounces, RECORD._replace(number=NUMBER + 1)], False),
        ([OWN_CLAIM._replace(number=NUMBER - 1)], False),
        ([OWN_CLAIM._replace(cluster="another")], False),
        ([name_another_witness, OWN_CLAIM], False),
    ],
)
def test_permission_needs_a_claim_or_a_renunciation_and_a_complete_store(events, is_permitted):
    assert after(*events).witness.permits(WITNESSED) == is_permitted


@pytest.mark.parametrize(
    ("events", "is_decided"), [([RECORD], False), ([PEERS_CLAIM], True), ([renounce], True), ([peer_renounces], True)]
)
def test_a_claim_or_a_renunciation_decides_a_membership(events, is_decided):
    assert after(*events).witness.is_decided(WITNESSED) == is_decided


@pytest.mark.parametrize("members", [WITNESSED, WITNESSED_ALONE])
def test_a_refusal_names_the_peer(members):
    assert after(AHEAD, members=members).witness.refusal(members) == Code.WITNESS_REFUSES(here="n1", node="n2")


@pytest.mark.parametrize(
    ("members", "events", "code"),
    [
        (WITNESSED_ALONE, [tick], Code.WITNESS_UNREACHABLE),
        (WITNESSED_ALONE, [fail_call], None),
        (WITNESSED_ALONE, [AHEAD], Code.WITNESS_REFUSES),
        (WITNESSED_ALONE, [name_another_witness, tick], None),
        (WITNESSED_ALONE._replace(away=()), [tick], None),
    ],
)
def test_a_process_that_starts_alone_waits_for_one_call_to_its_witness(members, events, code):
    assert code_of(after(*events, members=members).witness.startup_blocker(members)) is code


def test_only_a_call_to_the_witness_of_the_membership_is_awaited():
    assert after(tick).witness.awaited_first_reply() == Code.WITNESS_UNREACHABLE(node="n1", detail="no reply yet")
    assert after(fail_call).witness.awaited_first_reply() is None
    assert after(name_another_witness, tick).witness.awaited_first_reply() is None


@pytest.mark.parametrize(
    ("record", "number", "may_have"),
    [
        (OWN_CLAIM, NUMBER, True),
        (OWN_CLAIM, NUMBER + 1, False),
        (PEERS_CLAIM, NUMBER, False),
        (RECORD, NUMBER - 1, True),
    ],
)
def test_the_record_shows_whether_this_store_may_have_written_alone(record, number, may_have):
    assert after(record).witness.may_have_gone_on_alone(number) == may_have


def test_an_empty_store_has_not_written_alone_and_offers_no_witness():
    member = LocalMember()
    member.set_parameter("w")
    member.tick()
    assert not member.witness.may_have_gone_on_alone(NUMBER)
    assert member.witness.offered_id == UNKNOWN_WITNESS


def test_a_new_parameter_is_not_offered_on_the_strength_of_the_former_witness():
    assert after(RECORD).witness.offered_id == "w"
    assert after(RECORD, name_another_witness).witness.offered_id == UNKNOWN_WITNESS


# --- Health ---


def test_only_a_members_reply_shows_that_the_record_is_ahead_of_both():
    member = after(AHEAD)
    member.hear(N3)
    assert member.witness.problem() is None
    member.hear(N2)
    assert code_of(member.witness.problem()) is Code.WITNESS_RECORD_AHEAD
    member.read(RECORD)
    assert member.witness.problem() is None


def test_a_record_is_not_ahead_of_both_if_it_has_overtaken_this_member_since_the_peers_reply():
    member = after(RECORD)
    member.hear(membership_number=NUMBER - 1)
    member.read(AHEAD)
    assert member.witness.problem() is None


@pytest.mark.parametrize(
    ("members", "events", "code"),
    [
        (PLAIN, [name_unusable_witness, tick], None),
        (PLAIN, [name_another_witness, tick], Code.WITNESS_DIFFERS),
        (WITNESSED_ALONE, [fail_call], Code.WITNESS_UNREACHABLE),
        (SURVIVOR, [RECORD], Code.WITNESS_RECORD_OPEN),
        (SURVIVOR, [RECORD._replace(cluster="new"), fail_call], Code.WITNESS_UNREACHABLE),
        (SURVIVOR._replace(members=(N1, N2), away=()), [RECORD], None),
    ],
)
def test_problem_names_what_an_operator_must_repair(members, events, code):
    assert code_of(after(*events, members=members).witness.problem()) is code


def read_beside_primary(member, count, record=RECORD, **changes):
    for _ in range(count):
        member.hear(**{"role": Role.PRIMARY, **changes})
        member.read(record)
    return code_of(member.witness.problem())


def test_a_record_that_a_primary_fails_to_change_is_a_copy():
    member = after(RECORD)
    assert read_beside_primary(member, UNCHANGED_READS_MAX - 1) is None
    assert read_beside_primary(member, 1) is Code.WITNESS_COPIED
    member.fail_call()
    assert code_of(member.witness.problem()) is Code.WITNESS_UNREACHABLE
    member.hear(role=Role.PRIMARY)
    member.read(RECORD, revision=2)
    assert member.witness.problem() is None


def test_a_record_whose_changes_a_requested_read_sees_first_is_no_copy():
    member = after(RECORD)
    for revision in range(2, UNCHANGED_READS_MAX + 3):
        member.witness.request_read()
        call = member.witness.start_due_call(member.now)
        member.witness.on_reply(WitnessReply(call.number, pack_record(RECORD), revision))
        member.hear(role=Role.PRIMARY)
        member.read(RECORD, revision)
    assert member.witness.problem() is None


@pytest.mark.parametrize(
    ("record", "changes"), [(RECORD, {"role": Role.BACKUP}), (RECORD, {"witness": UNKNOWN_WITNESS}), (PEERS_CLAIM, {})]
)
def test_a_record_that_nobody_would_change_is_no_copy(record, changes):
    assert read_beside_primary(after(record), UNCHANGED_READS_MAX, record, **changes) is None


def test_a_record_that_stays_missing_is_lost():
    assert read_beside_primary(after(), UNCHANGED_READS_MAX + 1, record=None) is Code.WITNESS_RECORD_LOST


def test_each_claim_is_logged_once():
    member = after()
    counts = []
    for record in (RECORD, PEERS_CLAIM, PEERS_CLAIM, PEERS_CLAIM._replace(number=NUMBER + 1)):
        member.read(record)
        counts.append(len(member.take_log()))
    assert counts == [0, 1, 0, 1]


@pytest.mark.parametrize(
    ("members", "record", "is_saved"),
    [(SURVIVOR, RECORD._replace(cluster="new"), True), (SURVIVOR, RECORD, False), (WITNESSED_ALONE, RECORD, False)],
)
def test_a_survivor_saves_that_the_record_belongs_to_its_new_cluster(members, record, is_saved):
    assert bool(after(record, members=members).local.metadata.closed_cluster) == is_saved


# --- Evidence for the fence gate ---


def activity_after(*events, members=WITNESSED):
    member = after(*events, members=members)
    return member.witness.activity(member.now)


@pytest.mark.parametrize(
    ("members", "events", "has_number"),
    [
        (WITNESSED, [], False),
        (WITNESSED, [confirm], True),
        (WITNESSED, [serve], True),
        (WITNESSED, [confirm, lose_saves], False),
        (WITNESSED_ALONE, [], True),
        (WITNESSED_ALONE._replace(members=(N2,), away=("n1",)), [], False),
    ],
)
def test_the_gate_learns_from_which_membership_this_member_could_continue(members, events, has_number):
    assert activity_after(*events, members=members).own_number == (members.number if has_number else 0)


@pytest.mark.parametrize(
    ("members", "events", "can_survive"),
    [
        (WITNESSED, [confirm, RECORD], True),
        (WITNESSED, [confirm, PEERS_CLAIM], False),
        (WITNESSED_ALONE, [RECORD], True),
        (WITNESSED_ALONE, [], False),
    ],
)
def test_the_gate_learns_whether_the_witness_would_let_this_member_continue(members, events, can_survive):
    assert activity_after(*events, members=members).can_survive_peer == can_survive


def peer_lacks_witness_and_membership(member):
    member.hear(witness=UNKNOWN_WITNESS, membership_number=0)


@pytest.mark.parametrize(
    ("events", "lacks"),
    [
        ([RECORD, peer_lacks_witness], True),
        ([RECORD, peer_lacks_witness, fail_call], True),
        ([RECORD, peer_lacks_witness, RECORD], False),
        ([RECORD, hear], False),
        ([RECORD, peer_lacks_witness, renounce], False),
        ([RECORD, peer_lacks_witness, peer_renounces], False),
        ([lose_saves, peer_lacks_witness_and_membership], False),
    ],
)
def test_the_gate_learns_whether_the_peer_cannot_claim(events, lacks):
    assert activity_after(confirm, *events).peer_lacks_witness == lacks


def test_the_gate_learns_whether_the_peer_may_have_seen_this_member_without_its_witness():
    assert activity_after(fail_call, hear, RECORD).peer_saw_no_witness
    assert not activity_after(RECORD, hear).peer_saw_no_witness


# --- Calls ---


@pytest.mark.parametrize(
    ("events", "written"),
    [
        ([RECORD], None),
        ([RECORD, serve], RECORD),
        ([FOREIGN, serve], None),
        ([AHEAD, serve], None),
        ([name_another_witness, RECORD, serve], None),
        ([RECORD, want_claim], OWN_CLAIM),
        ([AHEAD, want_claim], None),
        ([RECORD, peer_renounces, want_claim], None),
        ([RECORD, take_over], None),
        ([take_over, RECORD], OWN_CLAIM),
        ([take_over, RECORD, fail_call], None),
        ([take_over, RECORD, want_no_claim, take_over], None),
    ],
)
def test_a_member_claims_only_what_it_needs_and_a_takeover_first_hears_the_witness(events, written):
    call = after(confirm, *events).begin_call()
    assert (call.record and unpack_record(call.record)) == written


def test_a_primary_keeps_the_recorded_commit_index_of_its_own_cluster_only():
    member = after(serve)
    member.append(WITNESSED._replace(number=NUMBER + 1))
    member.read(RECORD._replace(commit=2))
    assert unpack_record(member.begin_call().record).commit == 2
    assert unpack_record(after(serve, AHEAD, members=SURVIVOR).begin_call().record).commit == 1


@pytest.mark.parametrize(
    ("events", "interval_ms"),
    [
        ([RECORD], CALL_INTERVAL_MS),
        ([RECORD, serve], CALL_INTERVAL_MS),
        ([Record()], CALL_INTERVAL_MS),
        ([Record(), serve], RETRY_MS),
        ([Record(), serve, fail_call], CALL_INTERVAL_MS),
        ([RECORD, want_claim], 0),
        ([RECORD, want_claim, fail_call], RETRY_MS),
        ([RECORD, take_over], 0),
        ([RECORD, take_over, want_no_claim], CALL_INTERVAL_MS),
    ],
)
def test_the_witness_is_called_sooner_while_a_failover_or_a_new_cluster_waits(events, interval_ms):
    member = after(confirm, *events)
    if interval_ms:
        assert member.witness.start_due_call(member.now + interval_ms - 1) is None
    assert member.witness.start_due_call(member.now + interval_ms)


def test_an_overdue_call_fails_and_its_late_reply_is_ignored():
    member = after(RECORD)
    late_reply = WitnessReply(member.begin_call().number, pack_record(OWN_CLAIM), 2)
    member.tick(CALL_TIMEOUT_MS - 1)
    assert member.witness.problem() is None
    member.tick(1)
    assert member.witness.problem() == Code.WITNESS_UNREACHABLE(node="n1", detail="no reply within 3 s")
    member.witness.on_reply(late_reply)
    member.begin_call()
    member.witness.on_reply(late_reply)
    assert not member.witness.permits(WITNESSED)
