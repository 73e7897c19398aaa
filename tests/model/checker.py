"""Check a model with Spin, and return the number of states or the shortest counterexample."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

TWO_MEMBERS = Path(__file__).with_name("two_members.pml")
BOOTSTRAP = Path(__file__).with_name("bootstrap.pml")
MEMORY_MIB_MAX = 6_000
LOST, STALE, SPLIT = 1, 2, 4  # the properties


class Scope(NamedTuple):
    """The macros of two_members.pml, which its first comment describes."""

    stores: int
    entries: int
    writes: int = 1
    lies: int = 0
    witnesses: int = 0
    checks: int = LOST | STALE | SPLIT
    harm: bool = False
    without: str = ""  # a rule to remove


class Step(NamedTuple):
    """One step of a counterexample, and the state of the acting node after it."""

    action: str
    node: int
    argument: int  # another node, a set of nodes, a witness, or whether a proof is true
    leads: int
    epoch: int
    voters: int  # a set of nodes


class Outcome(NamedTuple):
    states: int
    counterexample: list[Step]  # empty if the search was complete, and found none


def check(scope: Scope, is_large: bool = False) -> Outcome:
    """Search all states of two_members.pml in `scope`."""
    values = {name.upper(): value for name, value in scope._asdict().items() if name != "without"}
    return search(TWO_MEMBERS, values, scope.without, is_large)


def search(model: Path, values: dict[str, int], without: str = "", is_large: bool = False) -> Outcome:
    """Search all states of a model with these macros, breadth first, and `without` one rule.

    Optimizing the verifier pays only if the search `is_large`.
    """
    rules = set(re.findall(r"\bNO_(\w+)", model.read_text()))
    assert not without or without in rules, f"the model cannot remove {without}"
    values = values | {f"NO_{rule}": rule == without for rule in sorted(rules)}
    macros = [f"-D{name}={int(value)}" for name, value in values.items()]
    assert shutil.which("spin") and shutil.which("gcc"), "install Spin and a C compiler: apt-get install spin gcc"
    with tempfile.TemporaryDirectory(prefix="food-model-") as directory:

        def run(*command: str) -> str:
            done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"{' '.join(command)}: {done.stdout}{done.stderr}"
            return done.stdout

        shutil.copy(model, directory)
        run("spin", *macros, "-a", model.name)
        options = ("-DBFS", "-DSAFETY", "-DNOREDUCE", "-DNOFAIR", f"-DMEMLIM={MEMORY_MIB_MAX}")
        run("gcc", "-w", "-O2" if is_large else "-O0", *options, "-o", "pan", "pan.c")
        report = run("./pan", "-n", "-w25" if is_large else "-w20")
        stored = re.search(r"(\S+) states, stored", report)
        assert stored and "Full statespace search" in report, report
        states = int(float(stored[1]))
        if "errors: 0" in report:
            assert not re.search("not completed|too small|out of memory|MEMLIM", report), report
            return Outcome(states, [])
        assert "assertion violated" in report and "invalid array index" not in report, report
        steps = re.findall(r"STEP (\w+) (.*)", run("spin", *macros, "-t", model.name))
        assert steps, report
        return Outcome(states, [Step(action, *map(int, numbers.split())) for action, numbers in steps])
