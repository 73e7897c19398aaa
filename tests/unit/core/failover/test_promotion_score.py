"""Tests for the promotion score: individual cases, simulated clusters, and hysteresis."""

from __future__ import annotations

from typing import Any

import pytest
from simulator.scripted import ScriptedSimulation
from unit.core.clusters import bootstrapped
from unit.core.messages import poll_reply

from food.conditions.catalog import Code
from food.core.environment import Environment
from food.core.failover.promotion_score import (
    HOLD_MS,
    HOLD_MS_MAX,
    SETTLE_MS,
    DesiredScore,
    Hysteresis,
    ScoreInputs,
    promotion_score,
)
from food.core.raft.messages import START, Epoch, Member, MemberList, Position
from food.core.raft.peers import Peer
from food.core.two_nodes.peer_checks import FencingOutlook
from food.daemon.health.score_reason import explain

# --- The cases ---

N1, N2, N3 = (Member(f"n{number}", f"n{number}.1") for number in (1, 2, 3))
NODES = ("n1", "n2", "n3")
LIST = MemberList(2, "cluster", (N1, N2, N3))
TWO = MemberList(2, "cluster", (N1, N2))
LAST = Position(Epoch(1, "n1.1"), 7)


def peer(member: Member, **changes: Any) -> Peer:
    answer = poll_reply(
        last=LAST, commit=7, membership_number=2, nodes=NODES, score=100, matched=True, role_age_ms=60_000
    )
    return Peer(member, answer._replace(**changes), 0)


def peers(*found: Peer) -> dict[str, Peer]:
    return {one.member.store: one for one in found}


IN_SYNC = ScoreInputs(
    role="backup",
    lost_role=None,
    leads=False,
    isolated=False,
    indispensable=False,
    reaches_majority=True,
    silent_peer="",
    fencing=FencingOutlook.POSSIBLE,
    could_continue_alone=False,
    survive_requested=False,
    leadership_blocker=None,
    was_just_demoted=False,
    diverged=None,
    in_sync=True,
    store_conflict=None,
    member=N1,
    members=LIST,
    bootstrap_nodes=NODES,
    peers=peers(peer(N2), peer(N3)),
    environment=Environment(NODES, 1_000),
)
PRIMARY = IN_SYNC._replace(role="primary", leads=True, peers={})
BLANK = IN_SYNC._replace(members=None, peers=peers(peer(N2, last=START), peer(N3, last=START)))
NOT_ADOPTED = IN_SYNC.environment._replace(adopted=False)
ALONE_OF_TWO = IN_SYNC._replace(members=TWO, peers={}, reaches_majority=False, environment=Environment(("n1", "n2"), 1))
NO_PRIMARY = peers(peer(N2), peer(N3))
WITH_PRIMARY = peers(peer(N2, role="primary"), peer(N3))
STALLED_PRIMARY = peers(peer(N2, role="primary", conditions=(("writes", "text"),)), peer(N3))
LEARNER = IN_SYNC._replace(member=Member("n1", "new"))
EMPTY_N2, EMPTY_N3 = (peer(Member(node, f"{node}.2"), last=START, score=None) for node in ("n2", "n3"))
EMPTY_RENAMED = peer(Member("new", "new.1"), last=START, score=None)
ISOLATED = Code.NO_MAJORITY().stopping_writes()
LAST_STORE = Code.LAST_STORE(nodes="n2", here="n1")
ANY = Code.UNSPECIFIED(detail="any reason")

CASES: dict[str, tuple[ScoreInputs, DesiredScore | None]] = {
    "a primary": (PRIMARY, DesiredScore(1000, Code.PRIMARY())),
    "cut off, and others may lead": (
        PRIMARY._replace(isolated=True),
        DesiredScore(None, ISOLATED, if_replaceable=True),
    ),
    "cut off, and nobody else can lead": (
        PRIMARY._replace(isolated=True, indispensable=True),
        DesiredScore(1000, ISOLATED),
    ),
    "it lost the role": (IN_SYNC._replace(lost_role=ANY), DesiredScore(None, ANY)),
    "a candidate": (IN_SYNC._replace(role="candidate"), None),
    "in sync": (IN_SYNC, DesiredScore(100, Code.IN_SYNC())),
    "behind": (IN_SYNC._replace(in_sync=False), DesiredScore(10, Code.CATCHING_UP())),
    "just demoted": (IN_SYNC._replace(was_just_demoted=True), None),
    "just demoted, and cut off": (
        IN_SYNC._replace(was_just_demoted=True, peers={}, reaches_majority=False),
        DesiredScore(None, Code.ISOLATED(nodes="n2, n3")),
    ),
    "one of two, and the other one's end cannot be proven": (
        ALONE_OF_TWO._replace(silent_peer="n2", fencing=FencingOutlook.DISABLED),
        DesiredScore(None, Code.PEER_SILENT_FENCING_DISABLED(node="n2")),
    ),
    "one of two, and fencing the other one has failed": (
        ALONE_OF_TWO._replace(silent_peer="n2", fencing=FencingOutlook.FAILED, could_continue_alone=True),
        DesiredScore(100, Code.PEER_SILENT_FENCING_FAILED(node="n2").preceded_by(Code.IN_SYNC())),
    ),
    "one of two, and the peer has not answered since the start": (
        ALONE_OF_TWO,
        DesiredScore(None, Code.PEER_NOT_SEEN(node="n2")),
    ),
    "one of two, and the peer answers with an empty store": (
        ALONE_OF_TWO._replace(peers=peers(EMPTY_N2)),
        DesiredScore(None, LAST_STORE),
    ),
    "the peer answers with an empty store, and a silent node may have joined while this one was off": (
        ALONE_OF_TWO._replace(peers=peers(EMPTY_N2), environment=IN_SYNC.environment),
        DesiredScore(None, Code.LAST_ANSWERING_STORE(nodes="n2", here="n1", silent="n3")),
    ),
    "one of two that was away, and the peer answers with an empty store": (
        ALONE_OF_TWO._replace(members=MemberList(3, "cluster", (N2,), away=("n1",)), peers=peers(EMPTY_N2)),
        DesiredScore(None, LAST_STORE),
    ),
    "one of two, and the peer answers with a store that has data, so survive would be refused": (
        ALONE_OF_TWO._replace(peers=peers(peer(Member("n2", "new")))),
        DesiredScore(None, Code.STORE_MISSING(nodes="n2")),
    ),
    "one disk of three was replaced, and starting the silent node loses nothing": (
        IN_SYNC._replace(peers=peers(EMPTY_N2), reaches_majority=False),
        DesiredScore(None, Code.ISOLATED(nodes="n3")),
    ),
    "one of two, and the peer was renamed and is off": (
        ALONE_OF_TWO._replace(environment=Environment(("n1", "new"), 1_000)),
        DesiredScore(None, Code.PEER_NOT_SEEN(node="new")),
    ),
    "one of two, and the peer was renamed and answers with an empty store": (
        ALONE_OF_TWO._replace(environment=Environment(("n1", "new"), 1_000), peers=peers(EMPTY_RENAMED)),
        DesiredScore(None, LAST_STORE),
    ),
    "two of three were renamed, and the one that is off may hold either store": (
        IN_SYNC._replace(
            environment=Environment(("n1", "new", "off"), 1_000), peers=peers(EMPTY_RENAMED), reaches_majority=False
        ),
        DesiredScore(None, Code.ISOLATED(nodes="off")),
    ),
    "a primary whose two backups answer with empty stores": (
        PRIMARY._replace(isolated=True, peers=peers(EMPTY_N2, EMPTY_N3)),
        DesiredScore(None, Code.LAST_STORE(nodes="n2, n3", here="n1").stopping_writes(), if_replaceable=True),
    ),
    "not adopted": (
        IN_SYNC._replace(environment=NOT_ADOPTED),
        DesiredScore(None, Code.NOT_ADOPTED().followed_by(Code.IN_SYNC())),
    ),
    "its state diverged": (IN_SYNC._replace(diverged=ANY), DesiredScore(None, ANY)),
    "a learner": (
        LEARNER._replace(peers=WITH_PRIMARY),
        DesiredScore(None, Code.LEARNER(number=2, command="foodctl member replace n1")),
    ),
    "a learner without a primary gets no command": (
        LEARNER._replace(peers=NO_PRIMARY),
        DesiredScore(None, Code.LEARNER(number=2, with_remedy=False)),
    ),
    "a learner whose primary cannot commit gets no command": (
        LEARNER._replace(peers=STALLED_PRIMARY),
        DesiredScore(None, Code.LEARNER(number=2, with_remedy=False)),
    ),
    "a peer that may lead has a newer list": (
        IN_SYNC._replace(peers=peers(peer(N2, membership_number=3), peer(N3))),
        DesiredScore(None, Code.MEMBER_LIST_OUTDATED(node="n2")),
    ),
    "a peer without a score has a newer list": (
        IN_SYNC._replace(peers=peers(peer(N2, membership_number=3, score=None), peer(N3))),
        DesiredScore(100, Code.IN_SYNC()),
    ),
    "of another cluster": (IN_SYNC._replace(store_conflict=ANY), DesiredScore(None, ANY)),
    "all are there for the first start": (BLANK, DesiredScore(10, Code.BOOTSTRAP_READY())),
    "empty beside a log": (
        BLANK._replace(peers=peers(peer(N2))),
        DesiredScore(None, Code.EMPTY_AWAITING_LOG(node="n2")),
    ),
    "empty beside a log whose node cannot be promoted": (
        BLANK._replace(peers=peers(peer(N2, score=None))),
        DesiredScore(None, Code.EMPTY_AWAITING_PRIMARY(node="n2")),
    ),
    "a named founder is missing": (
        BLANK._replace(bootstrap_nodes=("n1", "n2"), peers={}),
        DesiredScore(None, Code.BOOTSTRAP_NEEDS_NAMED(nodes="n1, n2", missing="n2")),
    ),
}


def explained(score: DesiredScore | None) -> DesiredScore | None:
    return score and score._replace(reason=explain(score.reason, ""))


@pytest.mark.parametrize("case", CASES)
def test_each_case_has_its_score_and_reason(case: str) -> None:
    situation, expected = CASES[case]
    assert explained(promotion_score(situation)) == expected


def score_of(sim: ScriptedSimulation, name: str) -> DesiredScore:
    return sim.node(name).explained_score


# --- Real nodes, driven by hand ---


def test_up_to_date_members_get_the_in_sync_score() -> None:
    sim = bootstrapped(3)
    sim.run(2_000)
    assert [score_of(sim, name).score for name in sim.names] == [1000, 100, 100]


def test_after_a_total_restart_there_are_candidates_although_no_primary_exists() -> None:
    sim = bootstrapped(3)
    for name in sim.names:
        sim.node(name).crash()
    for name in sim.names:
        sim.node(name).start()
    sim.run(300)
    assert all(score_of(sim, name).score == 100 for name in sim.names)


def test_an_isolated_node_has_no_score() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.run(2_000, "n3")
    assert score_of(sim, "n3") == DesiredScore(None, Code.ISOLATED(nodes="n1, n2"))


def test_a_learner_has_no_score() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    assert sim.change("n1", "n1.1", "n2.1") is None
    sim.run(500)
    assert score_of(sim, "n3") == DesiredScore(None, Code.LEARNER(number=2, command="foodctl member add n3"))


def test_a_backup_that_lacks_the_newest_membership_has_no_score() -> None:
    sim = bootstrapped(4)
    sim.run(1_000)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1") is None
    sim.flow("n1", "n2", "n3")
    sim.drop()
    sim.now += 300
    for _ in range(2):
        sim.tick("n1", "n2", "n4", ms=300)
        sim.flow_only_polls()
        sim.drop()
    assert score_of(sim, "n4").score is None
    assert sim.score_code("n4") is Code.MEMBER_LIST_OUTDATED


def test_a_membership_known_only_to_the_member_it_removes_blocks_nobody() -> None:
    """Only n4 received the new membership before the primary's disk was lost."""
    sim = bootstrapped(4)
    sim.run(1_000)
    assert sim.change("n1", "n1.1", "n2.1", "n3.1") is None
    sim.flow("n1", "n4")
    sim.node("n1").crash()
    sim.run(SETTLE_MS + 2 * HOLD_MS + 1_000)
    assert score_of(sim, "n4").score is None
    assert score_of(sim, "n2").score
    sim.promote("n2")
    sim.run(500)
    assert sim.role("n2") == "primary"


def test_a_new_disk_is_a_learner_that_waits_for_the_log() -> None:
    sim = bootstrapped(3)
    sim.node("n3").wipe()
    sim.node("n3").start()
    sim.tick("n3")
    sim.flow_only_polls()
    sim.tick("n3")
    assert score_of(sim, "n3").score is None
    assert sim.score_code("n3") is Code.EMPTY_AWAITING_LOG
    sim.run(500)
    assert sim.score_code("n3") is Code.LEARNER
    assert sim.replica("n3").local.commit == 2


def test_a_backup_that_catches_up_may_be_promoted_but_is_not_preferred() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    for number in range(5):
        sim.propose("n1", b"%d" % number)
        sim.flow("n1", "n2")
    for _ in range(4):
        sim.tick(ms=300)
        sim.flow_only_polls()
        sim.drop()
    assert score_of(sim, "n3").score == 10


def test_an_isolated_primary_clears_its_score_only_while_another_shows_one() -> None:
    sim = bootstrapped(3)
    sim.run(1_000)
    sim.run(1_500, "n1")
    found = score_of(sim, "n1")
    assert found.score is None
    assert found.if_replaceable
    assert sim.role("n1") == "primary"


def test_before_bootstrap_every_node_is_awaited_by_name() -> None:
    sim = ScriptedSimulation(3)
    sim.run(300, "n1", "n2")
    assert score_of(sim, "n1") == DesiredScore(None, Code.BOOTSTRAP_NEEDS_ALL(missing="n3"))
    sim.run(300)
    assert score_of(sim, "n1").score == 10


def test_before_bootstrap_all_need_the_same_node_list() -> None:
    sim = ScriptedSimulation(2)
    sim.node("n2").change_environment(nodes=("n1", "n2", "n9"))
    sim.run(300)
    assert sim.score_code("n1") is Code.BOOTSTRAP_NODES_DIFFER


# --- Hysteresis ---

NONE, TEN, HUNDRED = DesiredScore(None, ANY), DesiredScore(10, ANY), DesiredScore(100, ANY)


def test_the_first_score_of_a_process_comes_at_once() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=False)
    assert hysteresis.current == TEN


def test_score_is_lowered_at_once_and_raised_after_a_hold_time() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(HUNDRED, 0, at_once=False)
    hysteresis.update(TEN, 10, at_once=False)
    assert hysteresis.current == TEN
    hysteresis.update(HUNDRED, 20, at_once=False)
    hysteresis.update(HUNDRED, 20 + HOLD_MS - 1, at_once=False)
    assert hysteresis.current == TEN
    hysteresis.update(HUNDRED, 20 + HOLD_MS, at_once=False)
    assert hysteresis.current == HUNDRED


def test_after_a_change_of_role_the_score_follows_at_once() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=True)
    hysteresis.update(HUNDRED, 1, at_once=True)
    assert hysteresis.current == HUNDRED


def test_intermittently_higher_score_is_not_shown() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=False)
    for now_ms in range(10, 10 * HOLD_MS, HOLD_MS // 2):
        hysteresis.update(HUNDRED, now_ms, at_once=False)
        hysteresis.update(TEN, now_ms + 1, at_once=False)
    assert hysteresis.current == TEN


def test_flapping_score_is_raised_to_its_minimum() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=False)
    hysteresis.update(NONE, 1, at_once=False)
    for now_ms in range(10, 2 * HOLD_MS + 10, 100):
        hysteresis.update(TEN if now_ms % 200 else HUNDRED, now_ms, at_once=False)
    assert hysteresis.current == TEN


def test_hold_time_doubles_with_each_loss() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=False)
    now_ms = 0
    for times in (1, 2, 4, 8):
        now_ms += 10
        hysteresis.update(NONE, now_ms, at_once=False)
        hysteresis.update(TEN, now_ms, at_once=False)
        now_ms += times * HOLD_MS
        hysteresis.update(TEN, now_ms - 1, at_once=False)
        assert hysteresis.current == NONE
        hysteresis.update(TEN, now_ms, at_once=False)
        assert hysteresis.current == TEN
    now_ms += HOLD_MS_MAX
    hysteresis.update(NONE, now_ms, at_once=False)
    hysteresis.update(TEN, now_ms, at_once=False)
    hysteresis.update(TEN, now_ms + HOLD_MS, at_once=False)
    assert hysteresis.current == TEN


def test_the_reason_is_always_the_newest() -> None:
    hysteresis = Hysteresis()
    hysteresis.update(TEN, 0, at_once=False)
    hysteresis.update(DesiredScore(10, Code.UNSPECIFIED(detail="another reason")), 1, at_once=False)
    assert hysteresis.current.reason.text == "another reason"
