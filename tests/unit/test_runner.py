"""tests/run's own part: a failure is never lost, and a run goes on where it failed."""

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


def test_a_stage_fails_with_its_first_command_that_fails_and_the_lane_goes_on(tmp_path, monkeypatch):
    monkeypatch.setattr(stages, "LOOK_S", 0.01)
    lane = [stages.Stage("bad", commands=("this", "no_such_module", "this")), stages.Stage("good", commands=("this",))]
    ended = stages.run([lane], "plain", tmp_path)
    assert [(stage.name, stage.status, stage.done.exists()) for stage in ended] == [
        ("bad", 1, False),
        ("good", 0, True),
    ]
    assert ended[0].log.read_text().count("The Zen of Python") == 1


def test_only_what_has_not_passed_runs_again(tmp_path):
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
