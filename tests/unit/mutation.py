"""Mutation testing for the modules in which a mistake can lose a write: every mutant must make a test fail.

A surviving mutant fails the run unless harmless_mutants.toml says why it is harmless. So does an entry there for a
mutant that its module's own tests detect.
"""

from __future__ import annotations

import argparse
import os
import random
import sys
import time
import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import pytest
from support.paths import ROOT
from support.safety_modules import read_safety_modules
from unit.mutant_runner import MutantRunner, Result
from unit.mutants import Mutant, mutants

MODULES = [Path(path).stem for path in read_safety_modules()]
TESTS = (
    "tests/unit/core",
    "tests/simulator/test_broken_rules.py",
    "tests/simulator/test_pair_start.py",
    "tests/simulator/test_corrupted_states.py",
)
HARMLESS_FILE = Path(__file__).with_name("harmless_mutants.toml")
PROGRESS_MUTANTS = 100


def read_harmless() -> dict[str, str]:
    """Return why each harmless mutant is harmless, by its name."""
    groups = tomllib.loads(HARMLESS_FILE.read_text())["harmless"]
    return {name: group["why"] for group in groups for name in group["mutants"]}


def run_mutants(chosen: Sequence[Mutant], harmless: Collection[str], tests: Sequence[str]) -> dict[str, Result]:
    """Run the tests against these mutants, and return the results by name."""
    results: dict[str, Result] = {}

    def on_result(mutant: Mutant, result: Result) -> None:
        results[mutant.name] = result
        if len(results) % PROGRESS_MUTANTS == 0:
            print(f"{len(results)} of {len(chosen)} mutants", file=sys.stderr, flush=True)

    # Without its terminal plugin, pytest reports nothing of the intended failures. It then rejects the usual `-ra`.
    options = ["-p", "no:terminal", "-o", "addopts=--import-mode=importlib --disable-plugin-autoload -p timeout"]
    options += ["-p", "no:cacheprovider", "--long-tests"]
    paths = [str(ROOT / path) for path in tests]
    pytest.main([*options, *paths], plugins=[MutantRunner(chosen, harmless, on_result)])
    if len(results) != len(chosen):
        sys.exit(f"only {len(results)} of {len(chosen)} mutants ran. Check that this passes: pytest {' '.join(tests)}")
    return results


def find_faults(results: Mapping[str, Result], harmless: Collection[str]) -> list[str]:
    """Return a line for each result that fails the run."""
    faults = []
    for name, result in results.items():
        if result is Result.BROKEN:
            faults.append(f"could not be tested: {name}")
        elif result is Result.SURVIVED and name not in harmless:
            faults.append(f"survived: {name}")
        elif result is not Result.SURVIVED and name in harmless:
            faults.append(f"listed as harmless, but detected: {name}")
    return faults


def print_table(chosen: Sequence[Mutant], results: Mapping[str, Result]) -> None:
    print(f"{'':16}" + "".join(f"{result.name.lower():>10}" for result in Result))
    for module in dict.fromkeys(mutant.module for mutant in chosen):
        own = [results[mutant.name] for mutant in chosen if mutant.module == module]
        print(f"{module:16}" + "".join(f"{own.count(result):10}" for result in Result))


def main() -> int:
    os.environ["FOOD_LONG"] = "no"  # each mutant gets the short form of every test
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("modules", nargs="*", metavar="MODULE", help=f"of food/core (default: {' '.join(MODULES)})")
    parser.add_argument("--sample", type=int, metavar="N", help="try only N random mutants")
    parser.add_argument("--seed", type=int, default=0, help="for --sample (default: 0)")
    parser.add_argument("--tests", action="append", metavar="PATH", help="use these tests instead of the core's")
    parser.add_argument("--list", action="store_true", help="list the mutants and the reasons, and run nothing")
    options = parser.parse_args()
    harmless = read_harmless()
    chosen = [mutant for module in options.modules or MODULES for mutant in mutants(module)]
    if options.sample is not None:
        chosen = random.Random(options.seed).sample(chosen, min(options.sample, len(chosen)))
    if options.list:
        for mutant in chosen:
            print(mutant.name + (f"\n    {harmless[mutant.name]}" if mutant.name in harmless else ""))
        return 0
    began_s = time.monotonic()
    results = run_mutants(chosen, harmless, options.tests or TESTS)
    print_table(chosen, results)
    faults = find_faults(results, harmless)
    print(*faults, sep="\n")
    print(
        f"{len(results)} mutants in {time.monotonic() - began_s:.0f} s: {'FAILED' if faults else 'all accounted for'}"
    )
    return 1 if faults else 0
