"""Tests for the runner behind tests/run: no test or failure is lost, and a rerun resumes where it failed."""

import shutil
import subprocess
from types import SimpleNamespace

import pytest
import random_runs
import stages
from support.marks import only_long
from support.paths import ROOT
from support.records import StageRecords

SOME_FAIL = """
import os, pytest

@pytest.fixture
def torn():
    yield
    assert os.path.exists("mended")

def test_good(): print("good", file=open("ran", "a"), flush=True)
def test_bad(): assert os.path.exists("mended")
def test_bad_at_its_end(torn): pass
"""
SHARED_FIXTURE = """
import pytest

@pytest.fixture(scope="session", autouse=True)
def shared():
    print("up", file=open("fixture", "a"), flush=True)
    yield
    raise RuntimeError("torn down")
"""


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the tests in tmp_path as a stage, and returns the exit code of each lane."""
    monkeypatch.setattr(stages, "POLL_S", 0.01)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "some").mkdir()

    def run(lanes=1):
        StageRecords(tmp_path / "stage").start_run()
        stage = stages.Stage("stage", "-p conftest some --import-mode=importlib --disable-plugin-autoload -p timeout")
        return [share.status for share in stages.run([[stage] for _ in range(lanes)], "plain", tmp_path)]

    return run


def test_stage_stops_at_first_failing_command_and_lane_continues(tmp_path, monkeypatch):
    monkeypatch.setattr(stages, "POLL_S", 0.01)
    lane = [stages.Stage("bad", commands=("this", "no_such_module", "this")), stages.Stage("good", commands=("this",))]
    ended = stages.run([lane], "plain", tmp_path)
    assert [(stage.name, stage.status) for stage in ended] == [("bad", 1), ("good", 0)]
    assert ended[0].log.read_text().count("The Zen of Python") == 1


@only_long
def test_rerun_skips_tests_that_passed(run, tmp_path):
    (tmp_path / "some/test_some.py").write_text(SOME_FAIL)
    assert run() == [1]
    assert (tmp_path / "stage/failed").read_text().count("== some/test_some.py::test_bad") == 2
    (tmp_path / "mended").touch()
    assert run() == [0]
    assert (tmp_path / "ran").read_text() == "good\n"


@only_long
def test_lanes_that_share_a_stage_run_each_test_once(run, tmp_path):
    for number in range(10):
        (tmp_path / f"some/test_{number}.py").write_text(
            f"def test(): print({number}, file=open('ran', 'a'), flush=True)"
        )
    assert run(lanes=2) == [0, 0]
    assert sorted((tmp_path / "ran").read_text().split()) == [*map(str, range(10))]


@only_long
def test_files_share_a_session_fixture_whose_teardown_can_fail_the_stage(run, tmp_path):
    (tmp_path / "some/conftest.py").write_text(SHARED_FIXTURE)
    for number in range(2):
        (tmp_path / f"some/test_{number}.py").write_text("def test(): pass")
    assert run() == [1]
    assert (tmp_path / "fixture").read_text() == "up\n"


def test_a_file_that_cannot_be_imported_fails_the_stage(run, tmp_path):
    (tmp_path / "some/test_some.py").write_text("import no_such_module")
    assert run() == [pytest.ExitCode.INTERRUPTED]


def test_a_test_that_exits_with_status_0_fails_the_stage(run, tmp_path):
    (tmp_path / "some/test_some.py").write_text("import os\ndef test_exits(): os._exit(0)\ndef test_bad(): assert 0")
    assert run() == [1]
    assert "test_some.py" in (tmp_path / "stage.0.log").read_text()


@only_long
def test_a_thread_that_never_ends_fails_the_stage(run, tmp_path):
    lines = "import threading, support.records", "support.records.EXIT_TIMEOUT_S = 0.1"
    test = "def test(): threading.Thread(target=threading.Event().wait).start()"
    (tmp_path / "some/test_some.py").write_text("\n".join([*lines, test]))
    assert run() == [1]


def test_every_test_file_is_in_a_stage():
    folders = [word for lane in stages.LANES["plain"] for stage in lane for word in stage.arguments.split()]
    files = [str(path.relative_to(ROOT)) for path in (ROOT / "tests").rglob("test_*.py")]
    assert [file for file in files if not file.startswith((*folders, "tests/machines"))] == []


def test_random_runs_share_the_budget_and_name_what_repeats_a_failure(tmp_path, monkeypatch):
    clock, commands = SimpleNamespace(now_s=0), []

    def execute(command, log):
        name, _, minutes = command.split()
        commands.append(command)
        clock.now_s += 60 * {"overruns": 30, "fails": 0}.get(name, float(minutes))
        log.touch()
        return name == "fails"

    monkeypatch.setattr(random_runs, "execute", execute)
    monkeypatch.setattr(random_runs, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    tools = [random_runs.Tool(name, 1, f"{name} {{}} {{:.0f}}".format) for name in ("overruns", "fails", "passes")]
    assert random_runs.run(tools, 60, 7, tmp_path) == ["fails 7 15"]
    assert commands == ["overruns 7 20", "fails 7 15", "passes 7 20", f"passes {7 + random_runs.SEED_STEP} 10"]


def test_a_shallow_clone_is_refused_with_the_remedy(tmp_path):
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/run", tmp_path / "tests")
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / ".git/shallow").touch()
    done = subprocess.run([tmp_path / "tests/run"], capture_output=True, text=True)
    assert done.returncode == 2
    assert "git fetch --unshallow" in done.stderr
