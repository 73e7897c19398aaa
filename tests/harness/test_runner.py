"""Tests for the runner behind tests/run: a failure is never lost, and a rerun resumes where it failed."""

import os
import subprocess
import sys

import stages
from support.paths import ROOT

TESTS = """
import os, pytest

@pytest.fixture
def torn():
    yield
    assert os.path.exists("mended")

def test_good(): print("good", file=open("ran", "a"), flush=True)
def test_bad(): assert os.path.exists("mended")
def test_bad_at_its_end(torn): pass
"""


def test_stage_stops_at_first_failing_command_and_lane_continues(tmp_path, monkeypatch):
    monkeypatch.setattr(stages, "POLL_S", 0.01)
    lane = [stages.Stage("bad", commands=("this", "no_such_module", "this")), stages.Stage("good", commands=("this",))]
    ended = stages.run([lane], "plain", tmp_path)
    assert [(stage.name, stage.status, stage.done.exists()) for stage in ended] == [
        ("bad", 1, False),
        ("good", 0, True),
    ]
    assert ended[0].log.read_text().count("The Zen of Python") == 1


def test_rerun_skips_tests_that_passed(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    argv = [sys.executable, "-m", "pytest", "-q", "-p", "conftest", "--passed=passed"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}

    def run():
        return subprocess.run(argv, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False).stdout

    assert "1 failed, 2 passed" in run()
    assert (tmp_path / "passed.failed").read_text().count("== test_some.py::test_bad") == 2
    (tmp_path / "mended").touch()
    assert "2 passed, 1 deselected" in run()
    assert (tmp_path / "ran").read_text() == "good\n"
