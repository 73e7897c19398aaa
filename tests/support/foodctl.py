"""The one way to run foodctl outside the lab: in the test's process, or as a process of its own."""

from __future__ import annotations

import functools
import io
import json
import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually


@dataclass(frozen=True)
class Result:
    code: int
    out: str
    err: str

    def json(self) -> Any:
        return json.loads(self.out)


class _Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


class Foodctl:
    """Runs foodctl against `endpoints`. Each method that takes `code` asserts that exit code, unless it is None."""

    def __init__(self, endpoints: str | Iterable[str] = ()) -> None:
        self.endpoints = endpoints if isinstance(endpoints, str) else ",".join(endpoints)

    def __call__(self, *words: object, code: int | None = None, is_terminal: bool = False) -> Result:
        """Run foodctl in this process, which saves the start of an interpreter. `is_terminal` is about its output."""
        from food.foodctl import command_line  # tests/unit/mutants.py must be the first to import food

        parser = _cached(command_line.parser)  # building it takes longer than most commands
        buffers = _Terminal() if is_terminal else io.BytesIO(), io.BytesIO()
        out, err = (io.TextIOWrapper(buffer, "utf-8", write_through=True) for buffer in buffers)
        with redirect_stdout(out), redirect_stderr(err), patch.object(command_line, "parser", parser):
            try:
                status = command_line.main(self.arguments(*words))
            except SystemExit as error:
                status = error.code
        return _result(status, out.buffer.getvalue(), err.buffer.getvalue(), code)

    def refused_at_timeout(self, *words: object) -> Result:
        """Run a command that waits for a restore, with a short timeout. Repeat it if the machine was too busy."""

        def attempt() -> Result | None:
            result = self("--timeout", 0.2, *words)
            assert result.code in (3, 4, 6), result
            return result if result.code == 6 else None

        return eventually("a refusal", attempt)

    def run(self, *words: object, code: int | None = None, env: dict[str, str] | None = None, **options: Any) -> Result:
        """Run foodctl as a process, with the additional variables `env` and the `options` of subprocess.run."""
        options = {"cwd": ROOT, "timeout": 2 * HANG_TIMEOUT_S, **options}
        done = subprocess.run(self.argv(*words), env=os.environ | (env or {}), capture_output=True, **options)
        return _result(done.returncode, done.stdout, done.stderr, code)

    def argv(self, *words: object) -> list[str]:
        """Return the command line, for a test that starts the process itself."""
        return [sys.executable, "-m", "food.foodctl", *self.arguments(*words)]

    def arguments(self, *words: object) -> list[str]:
        """Add the endpoints, and a timeout that a busy machine cannot use up, unless `words` give them."""
        given = [*map(str, words)]
        named = {word.partition("=")[0] for word in given}
        defaults = {"--endpoints": self.endpoints, "--timeout": str(HANG_TIMEOUT_S)}
        return [word for pair in defaults.items() if pair[1] and pair[0] not in named for word in pair] + given


@functools.cache
def _cached(function: Any) -> Any:
    return functools.cache(function)


def _result(status: int, out: bytes, err: bytes, code: int | None) -> Result:
    result = Result(status, out.decode(errors="surrogateescape"), err.decode(errors="surrogateescape"))
    assert code is None or status == code, result
    return result
