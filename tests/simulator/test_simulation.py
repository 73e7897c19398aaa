"""Random simulation runs of the real core.

The rules of protocol.md hold at every step, a seed replays exactly, and seeded defects are detected.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from unittest.mock import patch

import pytest
from support.long import SEED, size
from support.marks import only_long, plain_cases
from support.protocol_rules import stated_rules

from simulator import invariants
from simulator.counting import Counting
from simulator.defect_seeds import DEFECT_SEEDS, scripted
from simulator.defects import DEFECTS
from simulator.invariants import Violation
from simulator.profiles import BY_NAME
from simulator.rules import RULES
from simulator.search import broken_by
from simulator.seed_runs import missing_faults, run_checked
from simulator.simulation import PLAIN_RUNS, run, run_without_history
from simulator.trace import USEFUL_LINES
from simulator.watching import Watching

DEFAULT_SEEDS = range(0, 280, 21)  # spread, because a seed's range decides on applications, users and quotas
ADDITIONAL_RUNS, BATCH = size(0, 400, 400), 50
KINDS_SEEDS = (671, *range(2_000))  # the first one hits the rarest kind, "log too new", which saves minutes
CLIENTS_SEEDS_MAX = 200
KINDS = {
    *("crash", "crash publish", "crash save", "crash saved", "crash send", "crash reply", "pause", "clock"),
    *("cut in", "cut out", "cut both", "link quality", "PUB at its high-water mark", "published message dropped"),
    *("message lost", "message doubled", "message late"),
    *("disk error", "start: read error", "disk nearly full", "disk lost", "disk damaged", "start: damage found"),
    *("disk rolled back", "rollback recognised"),
    *(
        "Pacemaker stopped in maintenance",
        "continued alone",
        "rejoined",
        "rejoin reverted",
        "continued alone, tested",
        "rejoined, tested",
    ),
    *("promoted anybody", "promoted two at once", "promoted twice", "promote late", "promote timed out"),
    *("demoted anybody", "demote lost", "demote late", "demote timed out", "moved", "stale score"),
    *("member command", "member command done", "partial bootstrap", "Corosync's nodes changed"),
    *(
        "slow CLI tool",
        "removed while away",
        "restored from the time alone",
        "in Corosync before its fencing is reported",
    ),
    *("session lost", "result lost", "store full"),
    *("upgraded", "log too new", "authentication enabled", "denied"),
    *("stays down", "stays cut off: in", "stays cut off: out", "stays cut off: both"),
}


def test_a_sample_of_the_default_seeds_violates_no_rule() -> None:
    """The sample has plain runs, and runs with applications, with users and with a quota."""
    for seed in DEFAULT_SEEDS[::3]:
        outcome = run_checked(seed, None)
        assert outcome.acknowledged and outcome.reads and outcome.faults.keys() <= KINDS, f"seed {seed}"


@only_long
def test_default_seeds_violate_no_rule_and_do_enough_work() -> None:
    seeds = *DEFAULT_SEEDS, *range(150, 160)  # few of the default seeds have watchers, but all of these do
    outcomes, runs = [run_checked(seed, None) for seed in seeds], len(seeds)
    assert sum(outcome.commits for outcome in outcomes) >= 200 * runs
    assert sum(outcome.acknowledged for outcome in outcomes) >= 100 * runs
    assert sum(outcome.reads for outcome in outcomes) >= 50 * runs
    assert sum(outcome.promotions for outcome in outcomes) >= 5 * runs
    assert sum(outcome.events for outcome in outcomes) >= 20 * runs
    assert sum(outcome.renewals for outcome in outcomes) >= 4 * runs
    assert sum(outcome.leases_expired for outcome in outcomes) >= runs // 10
    kinds = sum((Counter(outcome.faults) for outcome in outcomes), Counter())
    assert kinds.keys() <= KINDS and kinds["member command done"] >= runs
    assert sum(number for name, number in kinds.items() if "message" not in name) >= 30 * runs


@only_long
@pytest.mark.parametrize("offset", range(0, ADDITIONAL_RUNS, BATCH))
def test_additional_seeds_violate_no_rule(offset: int) -> None:
    for seed in range(SEED + offset, SEED + offset + BATCH):
        assert run_checked(seed, None).faults.keys() <= KINDS, f"seed {seed}"


@only_long
def test_every_kind_of_fault_occurs() -> None:
    """Two kinds are left to the two-member runs, where they occur far more often."""
    assert not missing_faults(KINDS - {"rejoin reverted", "removed while away"}, KINDS_SEEDS)


@only_long
def test_trace_explains_a_violation() -> None:
    """The trace is reduced to the lines that concern the broken rule."""
    with DEFECTS["matched_not_reset"]():
        outcome = run(DEFECT_SEEDS["matched_not_reset"].seed, trace=True)
    assert outcome.broken and "[L2]" in outcome.broken and outcome.broken in outcome.useful[-1]
    assert 10 <= len(outcome.useful) <= USEFUL_LINES < len(outcome.trace)
    assert not any("Poll" in line for line in outcome.useful)


def test_every_rule_is_checked_and_its_source_exists() -> None:
    source = Path(invariants.__file__).read_text()
    assert [name for name in RULES if f"rules.{name}" not in source] == []
    cited = {number for rule in RULES.values() for number in re.findall(r"\b[A-Z]\d\b", rule.source)}
    assert len(cited) >= 25 and cited <= {number for number, _ in stated_rules()}


@only_long
@pytest.mark.parametrize(
    "arguments", [("--seeds", "1", "--from", "100"), pytest.param(("--minutes", "0.01"), marks=only_long)]
)
def test_simulate_command_prints_a_summary(arguments: tuple[str, ...]) -> None:
    simulate = Path(__file__).with_name("simulate")
    done = subprocess.run([sys.executable, simulate, *arguments], capture_output=True, text=True, check=True)
    last = done.stdout.splitlines()[-1]
    found = re.match(r"(\d+) seeds from (\d+), 0 broken, .* (\d+) commits, .* (\d+) promotions, .* crash", last)
    assert found, done.stdout
    assert int(found[1]) == 1 or arguments[0] == "--minutes"


@plain_cases(1)
@pytest.mark.parametrize("name", DEFECT_SEEDS)
def test_recorded_seed_exposes_its_defect(name: str) -> None:
    """If a change has altered the runs, `simulate --defects` finds new seeds."""
    recorded = DEFECT_SEEDS[name]
    assert broken_by(name, recorded.seed, recorded.profile), (
        "this seed no longer exposes it: run tests/simulator/simulate --defects"
    )


@only_long
def test_recorded_seeds_pass_without_their_defects() -> None:
    for seed, profile in dict.fromkeys((recorded.seed, recorded.profile) for recorded in DEFECT_SEEDS.values()):
        run_checked(seed, BY_NAME[profile] if profile else None)


@only_long
@pytest.mark.parametrize(
    "name",
    [
        "duplicates_applied_again",
        pytest.param("served_before_the_barrier", marks=only_long),
        pytest.param("each_operation_has_a_revision", marks=only_long),
    ],
)
def test_linearizability_check_alone_detects_defect(name: str) -> None:
    """With the invariants disabled, the clients' history still fails the linearizability check."""
    with DEFECTS[name](), patch.object(invariants, "must", lambda *_: None):
        assert any(
            "not linearizable" in str(run_without_history(seed).broken) for seed in range(PLAIN_RUNS, CLIENTS_SEEDS_MAX)
        )


def test_every_defect_has_a_seed_or_a_script() -> None:
    """Each defect needs a seed that exposes it, or a script if random runs do so too rarely."""
    assert [name for name in DEFECTS if name not in DEFECT_SEEDS and not scripted(name)] == []
    assert DEFECT_SEEDS.keys() <= DEFECTS.keys()
    assert len(DEFECTS) >= 60


COUNT_TO, PROMOTIONS_MIN = size((1_000, 3), (5_000, 12), (5_000, 12))  # simulate --counter 1000000 counts further


def test_counters_are_exact() -> None:
    sim = Counting(1, COUNT_TO, PROMOTIONS_MIN)
    outcome = sim.run()
    assert outcome.broken is None
    assert sim.counters.counted >= COUNT_TO and outcome.promotions >= PROMOTIONS_MIN
    sim.counters.incrementers[0].counted += 1
    with pytest.raises(Violation, match="1 counters on n1 are not exact"):
        sim.counters.compare()


@only_long
def test_counting_clients_notice_a_retry_that_is_executed_again() -> None:
    with DEFECTS["duplicates_applied_again"]():
        assert any(Counting(seed, 5_000, 5).run().broken for seed in range(5))


def test_watchers_receive_each_event_once() -> None:
    """The run includes promotions, snapshots and compactions. `simulate --events 10000000` runs a longer one."""
    events, promotions = size((20_000, 2), (100_000, 3), (100_000, 3))
    sim = Watching(1, events, promotions)
    outcome = sim.run()
    assert outcome.broken is None
    assert sim.workload.counted >= events and outcome.promotions >= promotions
    sim.followers.followers[7].events -= 1
    with pytest.raises(Violation, match="watcher 7 received"):
        sim.workload.compare()


REPLAY = """
import sys
sys.path[:0] = sys.argv[1:3]
from hashlib import blake2b
from simulator.simulation import run
for seed in map(int, sys.argv[3:]):
    print(blake2b("\\n".join(run(seed, trace=True).trace).encode()).hexdigest())
"""


@only_long  # the plain run checks the same for the core, with the search
def test_a_seed_replays_exactly() -> None:
    """The trace is the same under different hash seeds: nothing in the core may depend on the order of a set."""
    tests = Path(__file__).resolve().parents[1]
    seeds = "3", "11", "70", "78"
    found = {
        subprocess.run(
            [sys.executable, "-c", REPLAY, str(tests.parent), str(tests), *seeds],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        for hash_seed in ("0", "4711")
    }
    assert len(found) == 1
    assert len(set(found.pop().split())) == len(seeds)
