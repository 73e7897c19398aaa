"""Tests for progress output on standard error: one line on a terminal, a few in a log, none in cron's mail."""

import os
import pty
import re
import subprocess
import sys
import termios

import pytest
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.foodctl import progress
from food.foodctl.progress import ERASE, Progress, duration


@pytest.fixture
def work(monkeypatch):
    """Return a function that reports the given amounts of work to a Progress, one per virtual second."""
    now = [0.0]
    monkeypatch.setattr(progress, "monotonic", lambda: now[0])
    monkeypatch.setattr(progress, "MAILERS", ())  # cron may run these tests

    def work(each_second, *args, **more):
        with Progress(*args, **more) as shown:
            for done in each_second:
                now[0] += 1
                shown.add(done)

    return work


def test_short_work_shows_nothing_and_long_work_ever_fewer_lines(work, capsys):
    work([25] * 4, "saved", 100)
    assert capsys.readouterr() == ("", "")
    work([1_000] * 3_600, "saved", 3_600_000)
    out, err = capsys.readouterr()
    assert re.match(r"foodctl: saved 5,000 .*3,600,000 .*60 min", err)
    assert not out and 60 < err.count("\n") < 100


def test_the_time_left_follows_from_what_this_run_has_done(work, capsys):
    work([100] * 5, "imported", 1_000)
    work([0] * 5, "restored", 10)
    work([2**20] * 5, "read", 0, "bytes")
    figures = [re.findall(r"\d[\d,]*(?: (?:%|s\b|MiB))?", line) for line in capsys.readouterr().err.splitlines()]
    assert figures == [["500", "1,000", "50 %", "5 s"], ["0", "10", "0 %"], ["5 MiB"]]
    assert [*map(duration, (0.1, 99, 100, 7_500))] == ["1 s", "99 s", "2 min", "2 h 5 min"]


def test_a_terminal_gets_one_line_that_fits_and_is_erased(work, monkeypatch):
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 30))
    with open(ours, "rb", buffering=0) as screen, open(theirs, "w") as terminal, monkeypatch.context() as patch:
        patch.setenv("TERM", "xterm")
        patch.setattr(sys, "stderr", terminal)
        work([1, 1], "saved", 4)
        work([1, 1], "saved", 4, shown=False)
        print(end=".", file=terminal, flush=True)
        seen = b""
        while not seen.endswith(b"."):
            seen += screen.read(1_000)
    before, *lines, after = seen.decode().split(ERASE)
    assert (before, after) == ("", ".") and [(line[:7], len(line)) for line in lines] == [
        ("saved 1", 29),
        ("saved 2", 29),
    ]


@pytest.mark.parametrize(
    ("parent", "logged", "shown"), [("cron", False, False), ("cron", True, True), ("sh", False, True)]
)
def test_cron_gets_nothing_to_mail(parent, logged, shown, tmp_path):
    job = (
        "from food.foodctl import progress as p; p.LOG_EVERY_S = 0; p.ANCESTORS_MAX = 2; p.Progress('saved', 2).add(1)"
    )
    os.symlink("/bin/sh", tmp_path / parent)  # a process is named after the file that started it
    line = f"""sh -c '"$0" -c "$1"; exit' "$@" {"2> log; cat log >&2" if logged else ""}; exit"""
    argv = [tmp_path / parent, "-c", line, "", sys.executable, job]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        argv, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True, timeout=HANG_TIMEOUT_S
    )
    assert done.stderr.startswith("foodctl: saved 1") if shown else not done.stderr
