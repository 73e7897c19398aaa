#!/usr/bin/env python3
"""Measure which branches of food/ and agent/ the tests take, in every process that they start, also in the lab.

coverage.py loses the data of a killed process, and slows the daemons so much that clusters miss their timeouts. Here,
compiled modules set one byte per branch in a shared memory map. A branch is a function's body, an outcome of an `if` or
a loop, an `except` or a `case`. Work in a spare clone, because `instrument` rewrites agent/food:

    tests/support/branches.py instrument DIR
    FOOD_BRANCHES=DIR tests/run
    tests/support/branches.py report DIR [EARLIER_DIR]
"""

from __future__ import annotations

import ast
import importlib.util
import json
import marshal
import mmap
import os
import re
import struct
import sys
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
MAP_BYTES = 65_536
# One map per process, because each holds a file descriptor. A process with a cleared environment uses the default.
OPEN_MAP = """
_taken = __import__("sys").__dict__.get("food_branches")
if _taken is None:
    try:
        with open(__import__("os").environ.get("FOOD_BRANCH_MAP", {default!r}), "r+b") as _taken:
            _taken = __import__("sys").food_branches = __import__("mmap").mmap(_taken.fileno(), 0)
    except (OSError, ImportError):
        _taken = {{}}
"""


class Probes(ast.NodeVisitor):
    """Insert a probe into each branch of a module, and append the branch's name and line to `branches`."""

    def __init__(self, path: str, branches: list[tuple[str, int]]) -> None:
        self.scope, self.branches, self.seen = [path], branches, Counter()

    def probe(self, node, block, kind):
        # The name holds no line number, so that it survives changes elsewhere in the file.
        name = f"{':'.join(self.scope)}:{kind}"
        self.seen[name] += 1
        statement = ast.parse(f"_taken[{len(self.branches)}] = 1").body[0]
        line = getattr(node, "pattern", node)
        for part in ast.walk(statement):
            ast.copy_location(part, line)
        self.branches.append((f"{name}#{self.seen[name]}", line.lineno))
        first = kind == "body" and ast.get_docstring(node) is not None
        if block[first:] and isinstance(block[first], ast.Try):  # tests interrupt every line, and expect the `try`
            block, first = block[first].body, 0
        block.insert(first, statement)

    def generic_visit(self, node):
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        has_scope = is_function or isinstance(node, ast.ClassDef)
        self.scope += [node.name] if has_scope else []
        super().generic_visit(node)
        if is_function:
            self.probe(node, node.body, "body")
        elif isinstance(node, ast.If | ast.While | ast.For | ast.AsyncFor):
            self.probe(node, node.body, "true")
            self.probe(node, node.orelse, "false")
        elif isinstance(node, ast.ExceptHandler | ast.match_case):
            self.probe(node, node.body, "case")
        del self.scope[len(self.scope) - has_scope :]


def new_map(path: Path) -> Path:
    path.write_bytes(bytes(MAP_BYTES))
    path.chmod(0o666)  # daemons run as other users
    return path


def compile_with_probes(tree: Path, default_map: str) -> list[tuple[str, int]]:
    """Write the bytecode of the modules in `tree` with probes, and return all branches, indexed by their byte."""
    branches: list[tuple[str, int]] = []
    for source in [*sorted(ROOT.glob("food/**/*.py")), *sorted(ROOT.glob("agent/*.py")), ROOT / "agent/food"]:
        name, text = source.relative_to(ROOT), source.read_text()
        module, path = ast.parse(text), tree / name
        Probes(str(name), branches).visit(module)
        first = (ast.get_docstring(module) is not None) + ("\nfrom __future__" in text)
        module.body[first:first] = ast.parse(OPEN_MAP.format(default=default_map)).body
        # The installer adds the commit to the version in food/__init__.py, which this bytecode would hide.
        if not path.exists() or (path.suffix and path.read_text() != text):
            continue
        if path.suffix:
            cache, stat = Path(importlib.util.cache_from_source(str(path))), path.stat()
            header = importlib.util.MAGIC_NUMBER + struct.pack("<III", 0, int(stat.st_mtime), stat.st_size)
            cache.parent.mkdir(exist_ok=True)
            cache.write_bytes(header + marshal.dumps(compile(module, str(path), "exec", dont_inherit=True)))
        elif "_taken" not in text:  # a script has no bytecode file
            shebang = text.splitlines()[0]
            path.write_text(f"{shebang}\n# ruff: noqa\n# fmt: off\n# type: ignore\n{ast.unparse(module)}\n")
    return branches


class Recorder:
    """A pytest plugin that records the branches of each test, one line per test."""

    def __init__(self, directory: Path) -> None:
        name = f"{os.getpid()}-{os.urandom(4).hex()}"  # processes in PID namespaces have the same PID
        self.records, path = directory / f"{name}.tests", new_map(directory / f"{name}.map")
        os.environ["FOOD_BRANCH_MAP"] = str(path)
        with path.open("r+b") as file:
            self.map = sys.food_branches = mmap.mmap(file.fileno(), 0)

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            taken = [found.start() for found in re.finditer(b"\1", self.map)]
            for index in taken:
                self.map[index] = 0
            with self.records.open("a") as file:
                print(json.dumps([report.nodeid, taken]), file=file)


def load(directory: Path) -> tuple[dict[str, int], set[str]]:
    """Return the line of each branch by its name, and the names of those that were taken."""
    branches = json.loads((directory / "branches.json").read_text())
    taken = {index for path in directory.glob("*.map") for index, byte in enumerate(path.read_bytes()) if byte}
    for path in directory.glob("*.tests"):
        for line in path.read_text().splitlines():
            taken.update(json.loads(line)[1])
    return dict(branches), {branches[index][0] for index in taken}


def main(command: str = "", *arguments: str) -> None:
    directories = [Path(argument).resolve() for argument in arguments]
    if command == "instrument" and directories:
        directories[0].mkdir(parents=True)
        branches = compile_with_probes(ROOT, str(new_map(directories[0] / "default.map")))
        (directories[0] / "branches.json").write_text(json.dumps(branches))
    elif command == "report" and directories:
        lines, taken = load(directories[0])
        for earlier in directories[1:]:
            for name in sorted(load(earlier)[1] & lines.keys() - taken):
                print(f"no longer taken: {name}, line {lines[name]}")
        print(f"{len(taken)} of {len(lines)} branches taken: {len(taken) / len(lines):.2%}")
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
