"""Assertions about random simulation runs, shared by the tests."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

from simulator.profiles import Profile
from simulator.simulation import Outcome, run_without_history


@cache
def run_checked(seed: int, steer: Profile | None) -> Outcome:
    """Run a seed, assert that it violates no rule, and return its outcome.

    Tests share the outcome, so do not call this while a seeded defect is active.
    """
    option = f"--steer {steer.name}" if steer else "--setup none"
    command = f"tests/simulator/simulate --trace --seeds 1 --from {seed} {option}"
    try:
        outcome = run_without_history(seed, steer)
    except Exception as error:
        error.add_note(command)
        raise
    assert outcome.broken is None, f"{outcome.broken}\n{command} shows the schedule"
    return outcome


def missing_faults(kinds: Iterable[str], seeds: Iterable[int], steer: Profile | None = None) -> set[str]:
    """Return the kinds of fault that occur in none of these runs.

    Pass fixed seeds: random ones might miss a kind by chance.
    """
    missing = set(kinds)
    for seed in seeds:
        missing -= run_checked(seed, steer).faults.keys()
        if not missing:
            break
    return missing
