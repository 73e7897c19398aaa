"""Random schedules over the shipped core. The rules of food/core/PROTOCOL.md hold at every step, a seed replays
exactly, and the simulator notices if a rule is left out on purpose."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from unittest.mock import patch

import pytest
from support.processor_time import stop_at_limit

from food.core import replica
from simulator import invariants
from simulator.counting import Counting
from simulator.defects import DEFECTS
from simulator.invariants import Violation
from simulator.profiles import BY_NAME
from simulator.rules import RULES
from simulator.search import broken_by
from simulator.shown import SHOWN, scripted
from simulator.trace import USEFUL_LINES
from simulator.watching import Watching
from simulator.world import OLD_LOGS, Outcome, counted, run

SEEDS = int(os.environ.get("FOOD_SEEDS", "120"))
DEFECT_SEEDS_MAX = 300
CLIENTS_SEEDS_MAX = 200
KINDS = {
    *("crash", "crash publish", "crash save", "crash saved", "crash send", "crash answer", "pause", "clock"),
    *("cut in", "cut out", "cut both", "weather", "PUB at its high-water mark", "published message dropped"),
    *("message lost", "message doubled", "message late"),
    *("disk error", "start: read error", "disk nearly full", "disk lost", "disk damaged", "start: damage found"),
    *("disk rolled back", "rollback recognised"),
    *(
        "Pacemaker stopped in maintenance",
        "went alone",
        "returned",
        "taken back",
        "went alone, tested",
        "returned, tested",
    ),
    *("promoted anybody", "promoted two at once", "promoted twice", "promote late", "promote timed out"),
    *("demoted anybody", "demote lost", "demote late", "demote timed out", "moved", "stale score"),
    *("member command", "member command done", "founded with fewer", "Corosync's nodes changed"),
    *("slow tool", "removed while away", "restored from the time alone", "in Corosync before its fencing is reported"),
    *("session lost", "result lost", "store full"),
    *("updated", "log too new", "users turned on", "denied"),
    *("stays down", "stays cut off: in", "stays cut off: out", "stays cut off: both"),
}


@pytest.mark.processor_time(SEEDS * 3 // 2)  # seconds in each process
def test_every_seed_holds() -> None:
    with ProcessPoolExecutor(os.cpu_count(), get_context("spawn"), stop_at_limit) as pool:
        outcomes: list[Outcome] = list(pool.map(counted, range(SEEDS), chunksize=20))
    broken = [f"seed {outcome.seed}: {outcome.broken}" for outcome in outcomes if outcome.broken]
    assert not broken, "\n".join(["simulate --trace --seeds 1 --from SEED shows the schedule", *broken[:10]])
    # The worlds have done much work, and met many faults.
    assert sum(outcome.commits for outcome in outcomes) >= 200 * SEEDS
    assert sum(outcome.acknowledged for outcome in outcomes) >= 100 * SEEDS
    assert sum(outcome.reads for outcome in outcomes) >= 50 * SEEDS
    assert sum(outcome.promotions for outcome in outcomes) >= 5 * SEEDS
    assert sum(outcome.events for outcome in outcomes) >= 20 * SEEDS
    assert sum(outcome.renewals for outcome in outcomes) >= 4 * SEEDS
    assert sum(outcome.leases_ended for outcome in outcomes) >= SEEDS // 10
    kinds = sum((Counter(outcome.faults) for outcome in outcomes), Counter())
    missing = KINDS - kinds.keys()
    # Few worlds take a member back that does not follow; a few worlds do not meet the other rare kinds either.
    assert kinds.keys() <= KINDS and (missing <= {"taken back"} or SEEDS < 1_000), missing
    assert kinds["member command done"] >= SEEDS and kinds["founded with fewer"] >= SEEDS // 100
    assert sum(number for name, number in kinds.items() if "message" not in name) >= 30 * SEEDS


def test_what_broke_is_explained() -> None:
    """The trace is reduced to the lines that concern the broken rule."""
    with DEFECTS["matched_not_reset"]():
        seed = next(seed for seed in range(DEFECT_SEEDS_MAX) if run(seed).broken)
        outcome = run(seed, trace=True)
    assert outcome.broken and "[L2]" in outcome.broken and outcome.broken in outcome.useful[-1]
    assert 10 <= len(outcome.useful) <= USEFUL_LINES < len(outcome.trace)
    assert not any("Ask" in line for line in outcome.useful)


def test_every_rule_is_checked_and_its_source_exists() -> None:
    source = Path(invariants.__file__).read_text()
    assert [name for name in RULES if f"rules.{name}" not in source] == []
    protocol = (Path(replica.__file__).parent / "PROTOCOL.md").read_text()
    cited = {number for rule in RULES.values() for number in re.findall(r"\b[A-Z]\d\b", rule.source)}
    assert len(cited) >= 25 and [number for number in sorted(cited) if f"| {number} |" not in protocol] == []


@pytest.mark.parametrize("arguments", [("--seeds", "6", "--from", "100"), ("--minutes", "0.02")])
def test_simulate(arguments: tuple[str, ...]) -> None:
    simulate = Path(__file__).with_name("simulate")
    done = subprocess.run([sys.executable, simulate, *arguments], capture_output=True, text=True, check=True)
    last = done.stdout.splitlines()[-1]
    found = re.match(r"(\d+) seeds from (\d+), 0 broken, .* (\d+) commits, .* (\d+) promotions, .* crash", last)
    assert found, done.stdout
    assert int(found[1]) == 6 or arguments[0] == "--minutes"


@pytest.mark.parametrize("name", SHOWN)
def test_a_rule_left_out_is_noticed(name: str) -> None:
    """In one world, which holds without the defect. If worlds have changed, `simulate --defects` finds others."""
    shown = SHOWN[name]
    assert broken_by(name, shown.seed, shown.profile), "not in this world: run tests/simulator/simulate --defects"
    assert counted(shown.seed, BY_NAME[shown.profile] if shown.profile else None).broken is None


@pytest.mark.parametrize(
    "name", ["duplicates_applied_again", "served_before_the_barrier", "each_operation_has_a_revision"]
)
def test_clients_alone_notice_it(name: str) -> None:
    """Even without the rules about nodes: what the clients saw is not linearizable."""
    with DEFECTS[name](), patch.object(invariants, "must", lambda *_: None):
        assert any("not linearizable" in str(counted(seed).broken) for seed in range(OLD_LOGS, CLIENTS_SEEDS_MAX))


def test_every_defect_is_shown() -> None:
    """By a seed, or by a script if chance meets it too rarely."""
    assert [name for name in DEFECTS if name not in SHOWN and not scripted(name)] == []
    assert SHOWN.keys() <= DEFECTS.keys()
    assert len(DEFECTS) >= 60


COUNT_TO, PROMOTIONS_MIN = 5_000, 12  # simulate --counter 1000000 counts further


def test_counters_are_exact() -> None:
    world = Counting(1, COUNT_TO, PROMOTIONS_MIN)
    outcome = world.run()
    assert outcome.broken is None
    assert world.counters.counted >= COUNT_TO and outcome.promotions >= PROMOTIONS_MIN
    world.counters.incrementers[0].counted += 1
    with pytest.raises(Violation, match="1 counters on n1 are not exact"):
        world.counters.compare()


def test_counting_clients_notice_a_retry_that_is_executed_again() -> None:
    with DEFECTS["duplicates_applied_again"]():
        assert any(Counting(seed, 5_000, 5).run().broken for seed in range(5))


def test_watchers_are_told_each_event_once() -> None:
    """Through promotions, snapshots and compactions. `simulate --events 10000000` goes on for longer."""
    world = Watching(1, 100_000, 3)
    outcome = world.run()
    assert outcome.broken is None
    assert world.work.counted >= 100_000 and outcome.promotions >= 3
    world.followers.followers[7].events -= 1
    with pytest.raises(Violation, match="watcher 7 was told"):
        world.work.compare()


REPLAY = """
import sys
sys.path[:0] = sys.argv[1:3]
from hashlib import blake2b
from simulator.world import run
for seed in (3, 11, 70, 78):
    print(blake2b("\\n".join(run(seed, trace=True).trace).encode()).hexdigest())
"""


def test_a_seed_replays_exactly() -> None:
    """Even if Python orders sets differently: nothing in the core may depend on that order."""
    tests = Path(__file__).resolve().parents[1]
    found = {
        subprocess.run(
            [sys.executable, "-c", REPLAY, str(tests.parent), str(tests)],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("0", "1", "4711")
    }
    assert len(found) == 1
    assert len(set(found.pop().split())) == 4
