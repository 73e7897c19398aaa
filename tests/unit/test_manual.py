"""Tests that the man pages and the shell completion match --help, and that every command's example parses."""

from __future__ import annotations

import runpy
import shlex
import subprocess

import pytest
from support.paths import ROOT

from food.foodctl.command_line import parser

pytestmark = pytest.mark.quick

MANUAL = runpy.run_path(str(ROOT / "deploy" / "manual"))
COMMANDS = dict(MANUAL["commands"](parser()))


@pytest.mark.parametrize("path", MANUAL["all_files"]())
def test_the_generated_files_are_up_to_date(path: str) -> None:
    assert (ROOT / "deploy" / path).read_text() == MANUAL["all_files"]()[path], "run deploy/manual"


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_an_example_that_it_accepts(name: str) -> None:
    example = (COMMANDS[name].epilog or "").removeprefix("Example: foodctl ")
    assert example.startswith(name)
    assert callable(parser().parse_args(shlex.split(example)).run)


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        (["me"], ["member"]),
        (["member", "re"], ["remove", "replace"]),
        (["--id", "food", "put", "get", "--if"], ["--if-revision"]),
        (["member", "found", "--y"], ["--yes"]),
    ],
)
def test_bash_completes(typed: list[str], offered: list[str]) -> None:
    words = f"COMP_WORDS=({shlex.join(['foodctl', *typed])}); COMP_CWORD={len(typed)}"
    script = f'. {ROOT}/deploy/completion/foodctl; {words}; _foodctl; echo "${{COMPREPLY[*]}}"'
    done = subprocess.run(["bash", "-c", script], capture_output=True, text=True, check=True)
    assert (done.stdout.split(), done.stderr) == (offered, "")
