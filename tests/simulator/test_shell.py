"""Guardian and daemon with CLI tools that are slow, fail or hang. The oracle is in simulator/shell/simulation.py."""

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.failover.commit_stall import CommitStall
from food.core.two_nodes.peer_checks import ABSENT_MS, PeerChecks
from food.daemon.health import status
from food.guardian import adaptive_timeout
from food.guardian.controllers.peer_check import PeerCheckController
from food.guardian.reconciler import Reconciler
from simulator.shell.simulation import ShellSimulation, play

RUNS_MAX = 200  # runs to try until a defect is detected


@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 80, 80)))
def test_random_runs_violate_no_rule(seed):
    play(seed)


@only_long
def test_a_score_is_written_after_its_tool_hung_repeatedly():
    sim = next(sim for sim in map(ShellSimulation, range(RUNS_MAX)) if not sim.slower_s)
    sim.run_script(sim.long_hang_of_the_score_tool())


def test_a_monitor_finds_a_dead_primary_whose_tools_fail():
    sim = ShellSimulation(0)
    sim.run_script(sim.dead_primary_without_cli())
    assert any(failure.startswith("monitor") for failure in sim.pacemaker.failures)


@only_long
def test_a_primary_whose_large_packets_are_lost_is_not_promoted_again():
    sim = next(sim for sim in map(ShellSimulation, range(RUNS_MAX)) if len(sim.names) == 3)
    sim.run_script(sim.wrong_mtu())
    first, second = (line.split()[1] for line in sim.lines if line.endswith("PROMOTE"))
    assert first != second


def restart_check(controller, *args, original=PeerCheckController.request):
    controller.reset()
    original(controller, *args)


DEFECTS = {
    "the CLI timeout is fixed": (adaptive_timeout, "TIMEOUT_FACTOR", 0),
    "a stop does not wait for slow tools": (adaptive_timeout.AdaptiveTimeout, "cleanup_timeout_s", 0.0),
    "each request restarts the peer check": (PeerCheckController, "request", restart_check),
    "a slow peer check is too old for a score": (PeerChecks, "absence_cutoff_ms", lambda _, now_ms: now_ms - ABSENT_MS),
    "a promote does not wait for its peer check": (PeerChecks, "_has_unchecked_node", lambda *_: False),
    "commits are not watched": (CommitStall, "_diagnose", lambda *_: None),
    "the role is not offered": (CommitStall, "_is_replaceable", lambda *_: False),
    "a tool delays the deletion of a dead daemon's score": (Reconciler, "may_outlive_daemon", lambda *_: True),
    "a text bypasses the check": (status, "conditions_for_peers", lambda conditions: ()),
}
# Seeds that are known to expose a defect, and are tried first. If a change alters the runs, the search finds others.
KNOWN_SEEDS = {
    "a stop does not wait for slow tools": [24],
    "each request restarts the peer check": [3],
    "a slow peer check is too old for a score": [3],
    "a promote does not wait for its peer check": [3],
    "commits are not watched": [2],
    "the role is not offered": [5],
    "a tool delays the deletion of a dead daemon's score": [68],
}


@only_long
@pytest.mark.parametrize("defect", DEFECTS)
def test_oracle_detects_seeded_defect(defect, monkeypatch):
    monkeypatch.setattr(*DEFECTS[defect])
    with pytest.raises(AssertionError):
        for seed in (*KNOWN_SEEDS.get(defect, ()), *range(RUNS_MAX)):
            play(seed)
