"""Tests that the pages' example programs see no error while the primary moves, dies and loses power."""

from __future__ import annotations

import ast
import re

import pytest
from cluster.operations import Cluster
from lab import packages
from support import handbook
from support.marks import only_long
from support.paths import ROOT

pytestmark = pytest.mark.cluster

# What the election example leaves to the reader. The transaction takes a job that nobody else has taken.
ITS_FUNCTIONS = """
from itertools import count
from food import Delete, Put

numbers = count()

def work():
    food.put(f"jobs/new/{next(numbers)}", "a job")
    (job,) = food.range("jobs/new/")
    took = food.txn(when=[job.unchanged()], then=[Delete(job.key), Put("jobs/taken/" + job.id, "host1", lease)])
    assert took
    food.put("settings/number", job.id, only_if=term)
"""


def example(guide: str, heading: str) -> str:
    """Return the Python example under a heading of one of the handbook's guides."""
    section = handbook.section(f"guides/{guide}", heading)
    (text,) = re.findall(r"```python\n(.*?)```", section, re.S)
    return str(text)


@only_long
def test_the_callers_see_no_error(settled: Cluster) -> None:
    leading = example("applications.md", "Elect a leader in Python")
    assert "term.wait(60)" in leading
    leading = ITS_FUNCTIONS + leading.replace("term.wait(60)", "term.wait(0.1)")
    following = example("applications.md", "Keep a local copy of keys")
    endpoints = ",".join(f"{settled.lab.address(node)}:{settled.client_port}" for node in settled.hosts)
    env = {**settled.client_env(settled.directory), "FOOD_ENDPOINTS": endpoints, "PYTHONPATH": str(ROOT)}
    seen, errors = settled.directory / "settings.txt", settled.directory / "errors.txt"
    with seen.open("w") as out, errors.open("w") as err:
        running = [
            settled.lab.popen_client([packages.PYTHON, "-c", text], env=env, stdout=out, stderr=err)
            for text in (following, leading)
        ]

        def numbers() -> list[int]:
            lines = [ast.literal_eval(line) for line in seen.read_text().splitlines(keepends=True) if line[-1] == "\n"]
            return [int(line["number"]) for line in lines if "number" in line]

        def go_on(what: str) -> None:
            before = len(numbers())
            settled.wait(lambda: len(numbers()) > before + 10 or errors.read_text(), f"new numbers after {what}")
            assert (errors.read_text(), [program.poll() for program in running]) == ("", [None, None]), what

        try:
            go_on("the start")
            first = settled.primary()
            settled.operator("foodctl", "switchover")
            second = settled.wait_primary_not(first)
            go_on("a move")
            settled.settle()
            pid = settled.kill(second)
            third = settled.wait_primary_not(second)
            go_on("the death of the daemon")
            settled.wait_restarted(second, pid)  # until then, its attributes may show a healthy cluster
            settled.settle()
            settled.lab.kill(third)
            settled.wait_primary_not(third)
            go_on("a power loss")
            settled.repair()
            go_on("all that")
        finally:
            for program in running:
                program.kill()
                program.wait()

    assert "cron/leader" in settled.operator("foodctl", "list", "cron/")
    # The lease's expiry takes a revision. During the next test's load, that would look like a duplicated write.
    settled.empty_store()
    found = numbers()
    assert found == sorted({*found}), "the mirror has repeated a state, or gone back"
