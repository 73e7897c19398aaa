"""Tests for the runner behind tests/run: no test or failure is lost, and a rerun resumes where it failed."""

import os
import re
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
import random_runs
import stages
from support import older_versions
from support.marks import only_long, plain_cases
from support.paths import ROOT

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


def pytest_stage(name="stage", options="", **fields):
    arguments = f"-p conftest some --import-mode=importlib --disable-plugin-autoload -p timeout {options}"
    return stages.Stage(name, arguments, **fields)


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Return a function that runs the given lanes, by default the tests in tmp_path/some, as tests/run does.

    It returns the exit code, and the lines after the header without their times.
    """
    monkeypatch.setattr(stages, "POLL_S", 0.01)
    monkeypatch.setattr(stages, "RECORDS", tmp_path)
    monkeypatch.setattr(stages, "LAST_STAGES", {})
    monkeypatch.setattr(stages.signal, "signal", lambda *_: None)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    for name in ("FOOD_LONG", "FOOD_KUBERNETES", "FOOD_SEED", "PYTEST_ADDOPTS"):  # so that they are restored
        monkeypatch.setenv(name, "")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "some").mkdir()

    def run(*lanes, options=()):
        monkeypatch.setattr(stages, "lanes_for", lambda *_: lanes or [[pytest_stage()]])
        monkeypatch.setattr(sys, "argv", ["stages.py", *options])
        status = stages.main()
        output = re.sub(r"( in)? +\d+ s, +\d+ s of CPU time", "", capsys.readouterr().out)
        return status, [" ".join(line.split()) for line in output.splitlines()[1:]]

    return run


def test_only_a_failed_stage_shows_its_output_and_its_lane_continues(run):
    bad = stages.Stage("bad", commands=("this", "no_such_module", "this"))
    status, lines = run([bad, stages.Stage("good", commands=("this",))])
    assert status == 1
    assert lines[0] == "bad FAILED: 1 passed, 1 failed"
    assert lines.count("The Zen of Python, by Tim Peters") == 1
    assert lines[-3:] == [
        "good ok: 1 passed",
        "!! FAILED: bad. To repeat only what failed: tests/run --resume",
        "2 passed, 1 failed",
    ]


def test_lanes_that_share_a_stage_run_each_test_once_and_print_one_line(run, tmp_path):
    for number in range(10):
        (tmp_path / f"some/test_{number}.py").write_text(
            f"def test(): print({number}, file=open('ran', 'a'), flush=True)"
        )
    (tmp_path / "some/test_skips.py").write_text("import pytest\ndef test(): pytest.skip('needs a moon')")
    assert run([pytest_stage()], [pytest_stage()]) == (
        0,
        ["stage ok: 10 passed, 1 skipped", "note: 1 skipped: needs a moon", "10 passed, 0 failed"],
    )
    assert sorted((tmp_path / "ran").read_text().split()) == [*map(str, range(10))]


@only_long
def test_a_stage_without_a_test_fails_unless_the_user_has_selected_the_tests(run, monkeypatch):
    lane = [pytest_stage(), stages.Stage("good", commands=("this",))]
    status, lines = run(lane)
    assert (status, lines[-1]) == (1, "1 passed, 1 failed")
    monkeypatch.setenv("PYTEST_ADDOPTS", "-k nothing")
    assert run(lane)[0] == 0
    status, lines = run()
    assert (status, lines[-1]) == (1, "0 passed, 0 failed")


@only_long
def test_an_import_that_exits_with_status_0_fails_the_stage_even_in_a_resumed_run(run, tmp_path):
    (tmp_path / "some/test_good.py").write_text("def test(): pass")
    assert run()[0] == 0
    (tmp_path / "some/test_exits.py").write_text("import os\nos._exit(0)")
    status, lines = run(options=["--resume"])
    assert (status, lines[-1]) == (1, "1 passed, 1 failed")


@only_long
def test_the_core_runs_without_slipcover_and_the_run_says_so(run, tmp_path, monkeypatch):
    monkeypatch.setattr(stages, "CAN_MEASURE_COVERAGE", False)
    (tmp_path / "slipcover.py").write_text("raise ImportError")
    (tmp_path / "some/test_some.py").write_text("def test(): print('ran', file=open('ran', 'a'), flush=True)")
    for options in ([], ["--resume"]):
        status, lines = run([pytest_stage("core", is_covered=True)], options=options)
        assert (status, lines[0]) == (0, "core ok: 1 passed")
        assert "coverage was not measured" in lines[1]
    assert (tmp_path / "ran").read_text() == "ran\nran\n"


@only_long
def test_rerun_skips_tests_that_passed(run, tmp_path):
    (tmp_path / "some/test_some.py").write_text(SOME_FAIL)
    status, lines = run()
    assert (status, lines[-1]) == (1, "1 passed, 2 failed")
    assert (tmp_path / "plain/stage/failed").read_text().count("== some/test_some.py::test_bad") == 2
    (tmp_path / "mended").touch()
    status, lines = run(options=["--resume"])
    assert (status, lines[-1]) == (0, "3 passed, 0 failed")
    assert (tmp_path / "ran").read_text() == "good\n"


@only_long
def test_files_share_a_session_fixture_whose_teardown_can_fail_the_stage(run, tmp_path):
    (tmp_path / "some/conftest.py").write_text(SHARED_FIXTURE)
    for number in range(2):
        (tmp_path / f"some/test_{number}.py").write_text("def test(): pass")
    assert run()[0] == 1
    assert (tmp_path / "fixture").read_text() == "up\n"


@plain_cases(1)
@pytest.mark.parametrize(
    "source",
    ["import os\ndef test_exits(): os._exit(0)\ndef test_bad(): assert 0", "import no_such_module"],
    ids=["a test exits with status 0", "it cannot be imported"],
)
def test_a_file_that_does_not_run_to_its_end_fails_the_stage(run, tmp_path, source):
    (tmp_path / "some/test_some.py").write_text(source)
    status, lines = run()
    assert (status, lines[-1]) == (1, "0 passed, 1 failed")
    assert any("test_some.py" in line for line in lines)


@only_long
def test_a_thread_that_never_ends_fails_the_stage(run, tmp_path):
    lines = "import threading, support.records", "support.records.EXIT_TIMEOUT_S = 0.1"
    test = "def test(): threading.Thread(target=threading.Event().wait).start()"
    (tmp_path / "some/test_some.py").write_text("\n".join([*lines, test]))
    assert run()[0] == 1


@pytest.mark.parametrize(("processors", "count"), [(1, 2), (2, 4), (3, 6), (64, 16)])
def test_lanes_follow_the_processors_and_lose_no_stage(processors, count):
    assert len(stages.lanes_for("plain", processors)) == count
    for depth, table in stages.LANES.items():
        lanes = stages.lanes_for(depth, processors)
        assert {stage for lane in lanes for stage in lane} == {stage for lane in table for stage in lane}
        assert all(stage.is_shared for lane in lanes[len(table) :] for stage in lane)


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


@pytest.mark.parametrize("is_shallow_clone", [True, False], ids=["shallow clone", "archive"])
def test_missing_history_skips_a_test_but_is_an_error_in_ci(tmp_path, monkeypatch, is_shallow_clone):
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/run", tmp_path / "tests")
    if is_shallow_clone:
        subprocess.run(["git", "init", "-q", tmp_path], check=True)
        (tmp_path / ".git/shallow").touch()
    monkeypatch.setattr(older_versions, "ROOT", tmp_path)
    for ci, outcome in (("", pytest.skip.Exception), ("true", pytest.fail.Exception)):
        monkeypatch.setenv("CI", ci)
        with pytest.raises(BaseException, match="git fetch --unshallow") as raised:  # a skip must not skip this test
            older_versions.checkout(older_versions.PREVIOUS, tmp_path / "tree")
        assert raised.type is outcome
    done = subprocess.run([tmp_path / "tests/run"], capture_output=True, text=True)
    assert done.returncode == 2
    assert "git fetch --unshallow" in done.stderr


def test_a_wrong_option_is_named_and_help_is_no_error():
    helped = subprocess.run([ROOT / "tests/run", "--help"], capture_output=True, text=True, check=True)
    refused = subprocess.run([ROOT / "tests/run", "--fast", "--qick"], capture_output=True, text=True)
    assert "--resume" in helped.stdout
    assert (refused.returncode, refused.stderr) == (2, f"unknown option: --qick\n{helped.stdout}")


def test_python_3_15_is_preferred_to_debians_although_the_shim_of_3_14_fails(tmp_path):
    """The fake Pythons act like pyenv's shims: they work only if PYENV_VERSION names an installed version."""
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "tests/run", tmp_path / "tests")
    shim = (
        '#!/bin/sh\n[ "$1" = -m ] && exec echo "chosen: $0"\n[ "$PYENV_VERSION" = 3.15 ] && [ "$0" = {0} ] && echo {0}'
    )
    for name in ("python3", "python3.14", "python3.15"):
        (tmp_path / name).write_text(shim.format(tmp_path / "python3.15"))
        (tmp_path / name).chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    done = subprocess.run([tmp_path / "tests/run", "--style"], env=environment, capture_output=True, text=True)
    assert done.stdout == f"chosen: {tmp_path}/python3.15\n"
