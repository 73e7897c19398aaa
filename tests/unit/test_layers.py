"""Tests for the import rules: which package may use which, and what core and guardian must never import."""

from __future__ import annotations

import ast
import graphlib
import itertools
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from support.paths import ROOT

pytestmark = pytest.mark.quick

FOOD = sorted((ROOT / "food").rglob("*.py"))
TESTS = sorted((ROOT / "tests").rglob("*.py"))
RUNS_TESTS = "faults/test_store_defects.py"  # it runs tests of the store, each with a defect, and they must fail
CORE = sorted((ROOT / "food/core").rglob("*.py"))
MODULES_MAX = 32  # in one folder
REPLICATED_TEXTS = {"state", "restore_guard.py"}  # in the core
ADVICE = re.compile(r"\b(foodctl|pcs|crm_\w+|systemctl|handbook)\b|--[a-z]|[:;,] (check|run|restart|upgrade) ")

# Maps a package to what it may import from food. Packages of different processes share code only via `shared`.
MAY_IMPORT = {
    "conditions": {"conditions"},
    "shared": {"shared", "conditions"},
    "core": {
        "core",
        "conditions",
        "shared.plurals",
        "shared.wire.queries",
        "shared.wire.restore_leases",
        "shared.wire.roles",
        "shared.wire.unpack",
        "shared.wire.witness",
    },
    "daemon": {"daemon", "core", "pacemaker.gate_settings", "conditions", "shared"},
    "pacemaker": {"pacemaker", "conditions", "shared"},
    "guardian": {"guardian", "pacemaker", "conditions", "shared"},
    "alert": {"alert", "pacemaker", "conditions", "shared"},
    "client": {"client", "conditions", "shared"},
    "aio": {"aio", "client", "conditions", "shared"},
    "etcd_snapshot": {"etcd_snapshot"},
    "witness": {"witness", "client", "conditions", "shared", "guardian.processes", "guardian.standalone"},
    "salvage": {"salvage", "client", "core", "daemon", "shared", "foodctl.backups.save", "foodctl.data_text"},
    "foodctl": {"foodctl", "alert", "etcd_snapshot", "client", "pacemaker", "conditions", "shared"},
    "install": {
        "install",
        "shared.files.durable",
        "shared.host.blake2b_check",
        "shared.host.fapolicyd",
        "shared.host.firewalld",
    },
    "gateway": {"gateway", "etcd_snapshot", "aio", "client", "conditions", "shared"},
}

# Maps a package to what it may start with `package_command`, besides what it may import.
MAY_START = {
    "guardian": {
        # The processes that it supervises, which also run the checks before a start.
        "daemon.__main__",
        "daemon.storage.__main__",
        "gateway.__main__",
        # The one exception to the layers, which runs only after a drill has turned the node off. The verdict needs
        # the history of promotions, so it needs the client, and foodctl's way to find the endpoints and the key.
        "foodctl.drill.__main__",
    },
}

# Nothing here reads a clock, opens a file or a socket, starts a thread or draws a random number.
CORE_MAY_IMPORT = {
    "__future__",
    "array",
    "binascii",
    "bisect",
    "collections",
    "contextlib",
    "dataclasses",
    "enum",
    "functools",
    "hashlib",
    "heapq",
    "itertools",
    "msgpack",
    "operator",
    "sortedcontainers",
    "struct",
    "typing",
}


def name_of(path: Path) -> str:
    """Return the module's name relative to the food package, such as core.log."""
    return ".".join(path.relative_to(ROOT / "food").with_suffix("").parts)


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all statements below a node. This is much faster than ast.walk, which also visits the expressions."""
    for field in ("body", "orelse", "finalbody", "handlers", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements(child)


@cache
def imports(path: Path) -> set[str]:
    """Return the absolute names of the modules that a file imports: `from . import x` in food/core is food.core.x."""
    package = ".".join(path.relative_to(ROOT).parent.parts)
    found: set[str] = set()
    for node in statements(ast.parse(path.read_text(), str(path))):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parent = package.split(".")[: len(package.split(".")) - node.level + 1]
                base = ".".join([*parent, *([node.module] if node.module else [])])
            if node.module and not is_package(base):
                found.add(base)
            else:
                found |= {f"{base}.{alias.name}" for alias in node.names}
    return found


def is_package(name: str) -> bool:
    return (ROOT / name.replace(".", "/")).is_dir()


@cache
def reachable(name: str) -> set[str]:
    """Return the names of all modules that importing food's module `name` loads, transitively."""
    seen: set[str] = set()
    waiting = [name]
    while waiting:
        module = waiting.pop()
        if module in seen:
            continue
        seen.add(module)
        path = ROOT / (module.replace(".", "/") + ".py")
        if module.split(".")[0] == "food" and path.exists():
            waiting += imports(path)
    return seen


def own(path: Path) -> set[str]:
    """Return the food modules that a file imports, without the `food.` prefix."""
    return {name.removeprefix("food.") for name in imports(path) if name.startswith("food.")}


def started(path: Path) -> set[str]:
    """Return the modules that a file runs in child processes with `package_command`, without the `food.` prefix."""
    text = path.read_text()
    arguments = re.findall(r"(?<!def )\bpackage_command\((.*?)\)", text, re.DOTALL)
    return {f"{ast.literal_eval(argument)}.__main__".removeprefix("food.") for argument in arguments}


@pytest.mark.parametrize("package", MAY_IMPORT)
def test_packages_import_only_what_the_architecture_allows(package: str) -> None:
    for path in (ROOT / "food" / package).rglob("*.py"):
        found = {name for name in own(path) if name not in ("__version__", "PREVIOUS_RELEASE")}
        found |= started(path) - MAY_START.get(package, set())
        allowed = MAY_IMPORT[package]
        refused = {name for name in found if name not in allowed and name.partition(".")[0] not in allowed}
        assert not refused, f"{name_of(path)} imports or starts {', '.join(sorted(refused))}"


def test_every_allowed_child_process_is_started() -> None:
    for package, allowed in MAY_START.items():
        assert allowed <= {name for path in (ROOT / "food" / package).rglob("*.py") for name in started(path)}


def test_the_architecture_page_lists_the_allowed_imports() -> None:
    page = (ROOT / "deploy/handbook/internals/architecture.md").read_text()
    rows = re.findall(r"^\| `(\w+)` \|.*\| (.*) \|$", page, re.MULTILINE)
    listed = {package: {package, *re.findall(r"`([\w.]+)`", imported)} for package, imported in rows}
    assert listed == MAY_IMPORT


def test_every_package_has_its_place_in_the_architecture() -> None:
    assert {path.name for path in (ROOT / "food").iterdir() if (path / "__init__.py").exists()} == {*MAY_IMPORT}


SHARED_WITH_CORE = [ROOT / f"food/{name.replace('.', '/')}.py" for name in sorted(MAY_IMPORT["core"]) if "." in name]
SHARED_WITH_CORE += sorted((ROOT / "food/conditions").glob("*.py"))


@pytest.mark.parametrize("path", CORE, ids=name_of)
def test_the_core_is_pure(path: Path) -> None:
    foreign = {name.partition(".")[0] for name in imports(path) if not name.startswith("food.")}
    assert foreign <= CORE_MAY_IMPORT


@pytest.mark.parametrize("path", [*CORE, *SHARED_WITH_CORE], ids=name_of)
def test_core_uses_no_io_or_eval_builtins(path: Path) -> None:
    names = {node.id for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Name)}
    assert not names & {"open", "print", "input", "exec", "eval", "__import__", "breakpoint"}


@pytest.mark.parametrize("path", [path for path in CORE if not REPLICATED_TEXTS & {*path.parts[-2:]}], ids=name_of)
def test_the_core_gives_operators_no_advice(path: Path) -> None:
    """Remedies belong in food/conditions. Texts in replicated commands and results are exempt: they cannot change."""
    nodes = [*ast.walk(ast.parse(path.read_text()))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    texts = [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    assert [text for text in texts if ADVICE.search(text)] == []


def test_the_state_machine_knows_nothing_of_replication() -> None:
    used = {name for path in (ROOT / "food/core/state").glob("*.py") for name in own(path) if name.startswith("core.")}
    assert {name.split(".")[1] for name in used} <= {"state", "environment", "memory_budget"}


@pytest.mark.parametrize("entry_point", ["food.guardian.__main__", "food.pacemaker.__main__"])
def test_the_guardian_and_its_checks_need_neither_zeromq_nor_msgpack(entry_point: str) -> None:
    brought = {name.split(".")[0] for name in reachable(entry_point)}
    assert not brought & {"zmq", "msgpack", "sortedcontainers", "sqlite3"}
    assert not {name for name in reachable(entry_point) if name.startswith("food.core")}


def importing(*packages: str) -> list[str]:
    return [name_of(path) for path in FOOD if any(name.split(".")[0] in packages for name in imports(path))]


def test_only_aio_and_gateway_import_asyncio() -> None:
    assert [name for name in importing("asyncio") if not name.startswith(("aio.", "gateway."))] == []


def test_what_ships_imports_no_tests() -> None:
    assert importing("tests", "simulator", "lab", "support", "pytest") == []


def test_imports_have_no_cycle() -> None:
    for path in FOOD:
        name = f"food.{name_of(path)}".removesuffix(".__init__")
        for imported in imports(path):
            if imported.startswith("food.") and imported != name:
                assert name not in reachable(imported), f"{name} and {imported} import each other"


def test_entries_of_a_folder_have_no_import_cycle() -> None:
    """A folder counts as one entry. It may use its parent's modules, unless those use it."""
    uses: dict[tuple[str, ...], set[tuple[str, ...]]] = {}
    for path in FOOD:
        here = name_of(path).split(".")
        for there in (name.split(".") for name in own(path)):
            depth = next(at for at in itertools.count(1) if here[:at] != there[:at])
            if "__init__" not in here:
                uses.setdefault(tuple(here[:depth]), set()).add(tuple(there[:depth]))
    try:
        graphlib.TopologicalSorter(uses).prepare()
    except graphlib.CycleError as error:
        pytest.fail(f"these import each other: {', '.join(map('.'.join, error.args[1]))}")


def test_no_folder_has_too_many_modules_and_each_says_what_it_holds() -> None:
    for folder in {path.parent for path in FOOD}:
        assert len([*folder.glob("[a-z]*.py")]) <= MODULES_MAX, folder
        assert ast.get_docstring(ast.parse((folder / "__init__.py").read_text())), folder


def test_no_test_file_is_imported() -> None:
    """Code that several test files need belongs in tests/support, or in a module beside them."""
    found = set()
    for path in TESTS:
        text = path.read_text()
        if not re.search(r"(?<!def )\btest_|conftest", text):  # parsing them all takes seconds
            continue
        for node in statements(ast.parse(text)):
            if isinstance(node, ast.Import | ast.ImportFrom):
                words = f"{getattr(node, 'module', None)}.{'.'.join(alias.name for alias in node.names)}".split(".")
                if any(word.startswith("test_") or word == "conftest" for word in words):
                    found.add(str(path.relative_to(ROOT / "tests")))
    assert found <= {RUNS_TESTS}


def test_cryptography_is_loaded_only_to_issue_a_certificate() -> None:
    """It costs 11 MiB and 60 ms. The agent cannot reach it at all."""
    assert importing("cryptography") == ["shared.security.authority"]
    for path in (ROOT / "agent/food", *(ROOT / "agent").glob("*.py")):
        assert not {name.split(".")[0] for name in imports(path)} & {"cryptography", "food"}, path
    code = "import sys, food.gateway.serve, food.foodctl.doctor.command; sys.exit('cryptography' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)
