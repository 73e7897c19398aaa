"""The examples in the docstrings of the blocking and the asyncio client run against `food dev`."""

from __future__ import annotations

import ast
import asyncio
import re
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food import Client, aio

EXAMPLE = re.compile(r"^Example:\n.*?::\n\n(.*)", re.S | re.M)


def examples(package: str) -> list[str]:
    """Return the code of each `Example:` section in a package's docstrings."""
    found = []
    for path in sorted((ROOT / package).glob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                found += map(textwrap.dedent, EXAMPLE.findall(ast.get_docstring(node) or ""))
    assert len(found) >= 15
    return found


@pytest.fixture(autouse=True)
def dev(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    argv = [sys.executable, "-m", "food", "dev", str(tmp_path / "data")]
    with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout and process.stdout.readline()
            yield
        finally:
            process.terminate()
            process.communicate(timeout=HANG_TIMEOUT_S)


def test_blocking_examples_run() -> None:
    with Client(timeout_s=HANG_TIMEOUT_S) as food:
        for example in examples("food/client"):
            exec(example, {"food": food})


@only_long
def test_asyncio_examples_run() -> None:
    async def run_all() -> None:
        async with aio.Client(timeout_s=HANG_TIMEOUT_S) as food:
            for example in examples("food/aio"):
                await eval(compile(example, "<example>", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), {"food": food})

    asyncio.run(run_all())
