"""Mutation testing for the core modules in which a mistake loses writes: every mutant must make a test fail.

A mutant changes one of these: a comparison, `and` or `or` (swapped, or with one operand dropped), a bare condition,
plus or minus, an integer in arithmetic, min or max, any or all. Each mutant runs in its own process, forked before food
is imported. A surviving mutant fails the run unless EQUIVALENT explains why it is harmless. An entry of EQUIVALENT that
matches no survivor also fails the run.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import importlib.abc
import importlib.machinery
import io
import os
import resource
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NamedTuple

import msgpack  # noqa: F401  # imported once, before the forks, for all of them
import pytest
import sortedcontainers  # noqa: F401  # as msgpack

ROOT = Path(__file__).resolve().parents[2]
MODULES = ("quorum", "log", "candidate")
SCRIPTS = ("test_broken_rules.py", "test_pair_start.py", "test_corrupted_states.py")  # in tests/simulator
# CPU time. A mutant that exceeds it counts as detected, because it does not terminate. So it must be far above the 40 s
# or so that a survivor takes.
LIMIT_S = 180.0
MEMORY_BYTES_MAX = 2 * 1024**3
SURVIVED, BY_OWN, BY_OTHERS, BY_SIMULATOR, BROKEN = range(10, 15)
BY = {BY_OWN: "own tests", BY_OTHERS: "other tests", BY_SIMULATOR: "simulator", -signal.SIGPROF: "timeout"}
SHOW_EVERY_S = 5.0

# Maps a mutant's name, as the report prints it, to the reason why no test can detect it.
EQUIVALENT = {
    "candidate.Candidate.on_refused: refused.promise.candidate < self._local.store"
    " -> refused.promise.candidate <= self._local.store": "no member holds a promise to this store that is newer than"
    " this store's own: its numbers are durable here before anybody hears of them",
    "log.Log.append: epoch is last_epoch or epoch >= last_epoch -> epoch >= last_epoch": "the first half only saves the"
    " time of comparing two equal epochs",
    "log.Log.has: self.base.index <= position.index < self.last.index"
    " -> self.base.index <= position.index <= self.last.index": "the last position was compared already",
    "log.Log.compact: since > index -> since >= index": "the membership at `index` is then listed twice, harmlessly",
}

COMPARISONS: dict[type[ast.cmpop], tuple[type[ast.cmpop], ...]] = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),
    ast.NotIn: (ast.In,),
}
CALLS = {"min": "max", "max": "min", "any": "all", "all": "any"}
SIGNS = {ast.Add: ast.Sub, ast.Sub: ast.Add}


class Mutant(NamedTuple):
    name: str
    code: CodeType


# --- Generating mutants ---


def source_of(module: str) -> Path:
    """Return the file of the core's module with this name, in whichever subpackage it is."""
    (path,) = (ROOT / "food/core").rglob(f"{module}.py")
    return path


def mutants(module: str) -> Iterator[Mutant]:
    path = source_of(module)
    tree = ast.parse(path.read_text(), str(path))
    seen: Counter[str] = Counter()
    for where, parent, field, index, node in list(_places(tree, module)):
        for other in _variants(node, parent, field):
            name = f"{where}: {_shown(node)} -> {_shown(other)}"
            seen[name] += 1
            _put(parent, field, index, ast.copy_location(other, node))
            code = compile(ast.fix_missing_locations(tree), str(path), "exec", dont_inherit=True)
            yield Mutant(name if seen[name] == 1 else f"{name} ({seen[name]})", code)
            _put(parent, field, index, node)


def _places(node: ast.AST, where: str) -> Iterator[tuple[str, ast.AST, str, int | None, ast.AST]]:
    """Yield (enclosing scope, parent, field, index, node) for each AST node outside annotations and decorators."""
    for field, value in ast.iter_fields(node):
        for index, child in enumerate(value) if isinstance(value, list) else [(None, value)]:
            if isinstance(child, ast.AST) and field not in ("annotation", "returns", "decorator_list"):
                yield where, node, field, index, child
                inside = f"{where}.{child.name}" if isinstance(child, ast.FunctionDef | ast.ClassDef) else where
                yield from _places(child, inside)


def _put(parent: ast.AST, field: str, index: int | None, node: ast.AST) -> None:
    if index is None:
        setattr(parent, field, node)
    else:
        getattr(parent, field)[index] = node


def _variants(node: ast.AST, parent: ast.AST, field: str) -> Iterator[ast.AST]:
    match node:
        case ast.Compare(left, ops, comparators):
            for at, op in enumerate(ops):
                for other in COMPARISONS[type(op)]:
                    yield ast.Compare(left, [*ops[:at], other(), *ops[at + 1 :]], comparators)
        case ast.BoolOp(op, values):
            yield ast.BoolOp(ast.Or() if isinstance(op, ast.And) else ast.And(), values)
            for at in range(len(values)):
                rest = values[:at] + values[at + 1 :]
                yield rest[0] if len(rest) == 1 else ast.BoolOp(op, rest)
        case ast.UnaryOp(ast.Not(), operand):
            yield operand
        case ast.BinOp(left, op, right):
            if type(op) in SIGNS:
                yield ast.BinOp(left, SIGNS[type(op)](), right)
            if isinstance(right, ast.Constant) and type(right.value) is int:
                for near in (right.value - 1, right.value + 1):
                    yield ast.BinOp(left, op, ast.Constant(near))
        case ast.AugAssign(target, op, value) if type(op) in SIGNS:
            yield ast.AugAssign(target, SIGNS[type(op)](), value)
        case ast.Call(ast.Name(called), arguments, keywords) if called in CALLS:
            yield ast.Call(ast.Name(CALLS[called], ast.Load()), arguments, keywords)
    bare = not isinstance(node, ast.Compare | ast.BoolOp | ast.UnaryOp) and isinstance(node, ast.expr)
    if bare and (field == "test" or (field == "ifs" and isinstance(parent, ast.comprehension))):
        assert isinstance(node, ast.expr)
        yield ast.UnaryOp(ast.Not(), node)


def _shown(node: ast.AST) -> str:
    return " ".join(ast.unparse(node).split())


# --- Running each mutant in its own process ---


class _Finder(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """An import hook that loads the mutant in place of the original module."""

    def __init__(self, name: str, code: CodeType):
        self._name, self._code = name, code

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> importlib.machinery.ModuleSpec | None:
        return importlib.machinery.ModuleSpec(fullname, self) if fullname == self._name else None

    def exec_module(self, module: ModuleType) -> None:
        exec(self._code, module.__dict__)


def _test_mutant(module: str, mutant: Mutant | None, seeds: int) -> int:
    """Run the tests against a mutant in this forked process, and return the exit code that classifies the result.

    The tests most likely to detect the mutant run first.
    """
    signal.setitimer(signal.ITIMER_PROF, LIMIT_S)
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    quiet = os.open(os.devnull, os.O_RDWR)
    for descriptor in (1, 2):
        os.dup2(quiet, descriptor)
    if mutant:
        import_name = ".".join(source_of(module).relative_to(ROOT).with_suffix("").parts)
        sys.meta_path.insert(0, _Finder(import_name, mutant.code))
    tests = ROOT / "tests"
    own = tests / "unit" / source_of(module).relative_to(ROOT / "food").with_stem(f"test_{module}")
    others = sorted({*tests.glob("unit/core/**/test_*.py")} - {own, *tests.glob("unit/core/state/*")})
    others += [tests / "simulator" / name for name in SCRIPTS]
    for found, paths in ((BY_OWN, [own]), (BY_OTHERS, others)):
        code = pytest.main(["-x", "-q", "--tb=no", "-p", "no:cacheprovider", *map(str, paths)])
        if code in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED):  # INTERRUPTED: import failed
            return found
        if code != pytest.ExitCode.OK:
            return BROKEN
    sys.path.insert(0, str(tests))
    from simulator.simulation import run

    return BY_SIMULATOR if any(run(seed).broken for seed in range(seeds)) else SURVIVED


def _fork(module: str, mutant: Mutant | None, seeds: int) -> int:
    if pid := os.fork():
        return pid
    code = BROKEN
    try:
        code = _test_mutant(module, mutant, seeds)
    finally:
        os._exit(code)


def _warm_up() -> None:
    """Load all of pytest once before forking. Some of its modules are imported only by the first run."""
    with contextlib.redirect_stdout(io.StringIO()):
        pytest.main(["--collect-only", "-p", "no:cacheprovider", str(ROOT / "tests/simulator/test_mutants.py")])
    assert "food" not in sys.modules, "else every child would have the modules without their mutants"


# --- The program ---


def run_mutants(modules: Sequence[str], seeds: int) -> dict[str, int]:
    """Run all mutants of these modules, and return their exit codes by name."""
    results: dict[str, int] = {}
    running: dict[int, str] = {}
    began, shown = time.monotonic(), 0.0

    def reap_one() -> None:
        pid, status = os.wait()
        results[running.pop(pid)] = os.waitstatus_to_exitcode(status)

    _warm_up()
    for module in modules:
        plain = os.waitstatus_to_exitcode(os.waitpid(_fork(module, None, 1), 0)[1])
        assert plain == SURVIVED, f"without any mutant the tests of {module} end with {plain}"
        for mutant in mutants(module):
            if len(running) >= (os.cpu_count() or 1):
                reap_one()
            running[_fork(module, mutant, seeds)] = mutant.name
            if time.monotonic() - began - shown >= SHOW_EVERY_S:
                shown = time.monotonic() - began
                survived = sum(code == SURVIVED for code in results.values())
                print(f"{len(results)} mutants, {survived} survived, {shown:.0f} s: {mutant.name}", flush=True)
        while running:
            reap_one()
    return results


def report(results: dict[str, int], modules: Sequence[str]) -> bool:
    """Print the result table, and return whether every mutant is accounted for and no EQUIVALENT entry is stale."""
    columns = ["mutants", *BY.values(), "equivalent", "unnoticed"]
    print(f"{'':12}" + "".join(f"{column:>13}" for column in columns))
    for module in modules:
        own = {name: code for name, code in results.items() if name.startswith(f"{module}.")}
        survivors = {name for name, code in own.items() if code not in BY}
        listed = len(survivors & EQUIVALENT.keys())
        counts = [sum(code == by for code in own.values()) for by in BY]
        print(f"{module:12}" + "".join(f"{n:13}" for n in (len(own), *counts, listed, len(survivors) - listed)))
    unnoticed = [name for name, code in results.items() if code not in BY and name not in EQUIVALENT]
    ours = [name for name in EQUIVALENT if name.split(".")[0] in modules]
    stale = [name for name in ours if results.get(name) in (None, *BY)]
    for name in unnoticed:
        print(f"unnoticed: {name}")
    for name in stale:
        print(f"listed as equivalent, and {'noticed' if name in results else 'not there'}: {name}")
    return not unnoticed and not stale


def main(argv: Sequence[str] | None = None) -> int:
    os.environ["FOOD_LONG"] = "no"  # each mutant gets the short form of every test
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("modules", nargs="*", metavar="MODULE", help=f"of food/core (default: {' '.join(MODULES)})")
    parser.add_argument("--seeds", type=int, default=100, metavar="N", help="simulation runs per mutant (default 100)")
    parser.add_argument("--list", action="store_true", help="list the mutants and the reasons, run nothing")
    options = parser.parse_args(argv)
    modules = options.modules or MODULES
    if options.list:
        for module in modules:
            for mutant in mutants(module):
                reason = EQUIVALENT.get(mutant.name)
                print(mutant.name + (f"\n    {reason}" if reason else ""))
        return 0
    began = time.monotonic()
    results = run_mutants(modules, options.seeds)
    ok = report(results, modules)
    print(f"{len(results)} mutants in {time.monotonic() - began:.0f} s: {'all accounted for' if ok else 'FAILED'}")
    return 0 if ok else 1
