"""Two members: random worlds in which one goes on alone, and the schedules that lose writes without a rule.

What the rules are is in food/core/PROTOCOL.md, "Two members".
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

import pytest
from support.processor_time import stop_at_limit

from food.core.messages import Answer, Ask
from food.core.proof import Look
from simulator.defects import DEFECTS
from simulator.profiles import PAIR
from simulator.stage import founded, paired
from simulator.world import counted

WORLDS = 1_400  # a quarter of them have a third node, which comes and goes as a member
RARE = (
    *("death after a command beside a cut link", "death at the return", "death after taking back"),
    *("restart half heard", "restored from the time alone", "removed while away", "slow tool"),
)


def test_no_world_of_two_members_breaks_a_rule() -> None:
    faults: Counter[str] = Counter()
    with ProcessPoolExecutor(os.cpu_count(), get_context("spawn"), stop_at_limit) as pool:
        for outcome in pool.map(partial(counted, steer=PAIR), range(WORLDS), chunksize=20):
            assert outcome.broken is None, f"simulate --trace --seeds 1 --steer pair --from {outcome.seed}"
            faults.update(outcome.faults)
    assert faults["went alone"] > WORLDS // 5 and faults["returned"] > WORLDS // 10, faults
    assert [kind for kind in RARE if not faults[kind]] == []


def stopped(node: str, operation: tuple[int, int] = (2, 1)) -> Look:
    return Look(node, None, False, True, False, True, operation=operation)


def a_former_answer_of_a_process_that_restarted() -> None:
    """T3: n2 only has an answer of n1's former process, whose end is proven. The next one has asked, and leads."""
    stage = paired()
    stage.node("n1").crash()
    stage.node("n1").start()
    stage.node("n1").running.promote(stage.now, stage.now + 5_000)
    stage.show("n1", "n2")
    stage.show_end("n2", "n1", "stopped")
    for _ in range(30):
        stage.tick()
        while stage.wire:
            stage.drop("n1", "n2", Answer)
            for wired in stage.wire[:1]:
                stage.deliver(wired)
    assert stage.role("n1") == "primary"
    stage.promote("n2", "n2")
    stage.run(500, "n2")
    stage.propose("n2", b"alone")
    stage.run(500, "n2")
    stage.power_off("n2", "n1")


def a_late_question_of_a_former_process() -> None:
    """T3: n2 has an answer of n1's former process only. The next one asks, and then an old question arrives."""
    stage = paired()
    while not stage.waits("n1", "n2", Ask):
        stage.drop()
        stage.tick("n1")
    late = stage.take_off("n1", "n2", Ask)
    stage.drop()
    stage.node("n1").crash()
    stage.node("n1").start()
    stage.tick("n1")
    stage.pass_on("n1", "n2", Ask)
    stage.late(late)
    stage.drop()
    stage.show_end("n2", "n1", "stopped")  # the former process
    stage.run(1_000, "n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")
    assert stage.role("n2") != "primary", "n1 runs"


def a_late_answer_to_a_former_process() -> None:
    """T1: n1 had answered n2's former process, and has written alone since. Then n1 dies."""
    stage = paired()
    while not stage.waits("n2", "n1", Ask):
        stage.tick("n2")
    stage.pass_on("n2", "n1", Ask)
    late = stage.take_off("n1", "n2", Answer)
    stage.drop()
    stage.power_off("n2", "n1")
    stage.propose("n1", b"alone")
    stage.run(100, "n1")
    assert stage.answer_to(b"alone") == 0
    stage.node("n2").start()
    stage.tick("n2")
    stage.drop()
    stage.late(late)
    stage.show("n2", "n1")
    stage.tick("n2")
    stage.drop()
    stage.power_off("n1", "n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")


def node_that_returns_lacks_what_was_written() -> None:
    """T1: n1 answered its question, but with a newer list. Then n1 dies."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.propose("n1", b"alone")
    stage.run(100, "n1")
    assert stage.answer_to(b"alone") == 0
    stage.start("n2")
    stage.drop()
    stage.show("n2", "n1")
    stage.power_off("n1", "n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")


def pacemaker_stopped_in_maintenance_mode() -> None:
    """T2: the node left the cluster, and food goes on there."""
    stage = paired()
    for _ in range(20):
        stage.node("n2").running.pair.on_look(Look("n1", None, False, False, False, False), stage.node("n2").now)
        stage.run(50, "n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")


def another_node_was_stopped() -> None:
    """T2: Corosync knows a third node, which is no member. A look at that one says nothing of n2."""
    stage = paired()
    stage.node("n1").running.pair.on_look(stopped("n3"), stage.now)
    stage.run(3_000, "n1")


def disk_restored_from_the_time_alone() -> None:
    """T5: its list names nobody else, and n2 has gone on since."""
    stage = paired()
    stage.power_off("n2", "n1")
    image = stage.node("n1").disk.copy()
    stage.power_on("n2", "n1")
    stage.power_off("n1", "n2")
    stage.promote("n2", "n2")
    stage.propose("n2", b"later")
    stage.run(100, "n2")
    assert stage.answer_to(b"later") == 0
    stage.node("n1").disk = image
    stage.watch.gone["n1.1"] = None
    stage.node("n1").start()
    stage.promote("n1", "n1")
    stage.run(500, "n1")


def links_cut_after_a_return() -> None:
    """T7: n2 returned, and its list is committed. From then on its end has to be proven again."""
    stage = paired()
    stage.power_off("n2", "n1")
    stage.power_on("n2", "n1")
    stage.run(3_000, "n1")


def an_older_stop_is_shown_late() -> None:
    """T2: food was stopped on n1, and a new process has spoken before n2 sees that stop in Pacemaker."""
    stage = founded(2)
    stage.restart("n1")
    stage.promote("n1")
    stage.run(1_000)
    for _ in range(20):
        stage.node("n2").running.pair.on_look(stopped("n1"), stage.node("n2").now)
        stage.run(50, "n2")
    stage.promote("n2", "n2")
    stage.run(500, "n2")


def one_of_two_is_removed_while_it_is_cut_off() -> None:
    """T6: the list without n2 has a majority of its own. But n2 may rightly go on alone after n1's end."""
    stage = paired()
    assert stage.change("n1", "n1.1") is None
    stage.drop()
    stage.propose("n1", b"new")
    stage.run(500, "n1")
    assert stage.answer_to(b"new") is None


SCRIPTS: tuple[tuple[Callable[[], None], str], ...] = (
    (node_that_returns_lacks_what_was_written, "alone_without_a_pair"),
    (node_that_returns_lacks_what_was_written, "paired_under_different_lists"),
    (an_older_stop_is_shown_late, "an_end_without_a_beginning"),
    (one_of_two_is_removed_while_it_is_cut_off, "the_former_two_are_not_asked"),
    (a_former_answer_of_a_process_that_restarted, "a_later_process_is_not_noticed"),
    (a_late_question_of_a_former_process, "a_late_question_counts_as_the_latest"),
    (a_late_answer_to_a_former_process, "answers_to_a_former_process_count"),
    (pacemaker_stopped_in_maintenance_mode, "a_node_that_left_counts_as_fenced"),
    (another_node_was_stopped, "the_end_of_another_node_counts"),
    (disk_restored_from_the_time_alone, "a_list_of_one_leads_at_once"),
    (links_cut_after_a_return, "taken_back_at_any_time"),
)


@pytest.mark.parametrize(("script", "defect"), SCRIPTS, ids=[defect for _, defect in SCRIPTS])
def test_the_rule_is_needed(script: Callable[[], None], defect: str) -> None:
    script()
    with DEFECTS[defect](), pytest.raises(AssertionError):
        script()
