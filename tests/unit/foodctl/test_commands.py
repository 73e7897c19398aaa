"""Tests for foodctl's text output, JSON output and exit codes."""

from __future__ import annotations

import io
import os
import runpy
import signal
import sys
from itertools import count
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest
from support.fake_cluster import delete_one_key_at_a_time
from support.foodctl import Foodctl
from support.manual_timeouts import timing_out
from support.waiting import HANG_TIMEOUT_S, HOUR_S, exited

from food import __version__
from food.client import leases
from food.client.client import Client
from food.client.errors import LeaseLost, OutcomeUnknown, Taken, Unavailable
from food.client.leases import Term
from food.foodctl import coordination
from food.foodctl.command_line import parser
from food.foodctl.lock import processes, supervisor

NOBODY = "127.0.0.1:1"
LONG_TTL = f"--ttl={10 * HOUR_S}"


def test_put_get_del(foodctl):
    assert foodctl("put", "k", "v").out == "revision 1\n"
    assert foodctl("get", "k").out == "v"
    assert foodctl("get", "--stale", "k").out == "v"
    assert foodctl("del", "k").out == "revision 2\n"
    assert "revision" not in foodctl("del", "k", code=0).out
    missing = foodctl("get", "k", code=1)
    assert not missing.out and missing.err.startswith("foodctl: k")


def test_get_by_prefix_and_revision_until_it_is_compacted(foodctl):
    for key, value in (("a/1", "one"), ("a/2", "two\nlines"), ("b", "other"), ("a/1", "new")):
        foodctl("put", key, value)
    assert foodctl("get", "a/", "--prefix").out == "a/1\nnew\na/2\ntwo\\nlines\n"
    assert [foodctl("get", "a/1", "--rev", revision).out for revision in "304"] == ["one", "new", "new"]
    old = foodctl("get", "a/", "--prefix", "--rev", "1", "-w", "json")
    assert old.json() == [{"key": "a/1", "value": "one", "revision": 1}]
    assert (foodctl("get", "c", "--prefix").code, foodctl("get", "b", "--rev", "2").code) == (1, 1)
    assert foodctl("compact", "3").out.split()[-1] == "3"
    assert foodctl("get", "a/1", "--rev", "3").out == "one"
    for words in ("get a/1 --rev 2", "get a/ --prefix --rev 2", "get a/1 --rev 9", "compact 2", "compact 9"):
        refused = foodctl(*words.split())
        assert (refused.code, refused.out) == (6, ""), words


def test_list_whole_prints_full_values_and_counts_use_singular(foodctl):
    value = "-w " + "x" * 100  # which is no option
    foodctl("put", "k", value)
    assert value not in foodctl("list", is_terminal=True).out
    assert foodctl("list", "--whole", is_terminal=True).out.endswith(f"  {value}\n")
    assert foodctl("del", "k", "--prefix").out.startswith("1 key ")


def test_no_arguments_lists_all_commands():
    listed = [line.split()[0] for line in Foodctl()(code=2).out.splitlines() if line.startswith("  ")]
    [commands] = parser()._subparsers._group_actions
    assert sorted(listed) == sorted(commands.choices)


def test_put_if_revision(foodctl):
    foodctl("put", "k", "v", "--if-revision", "0", code=0)
    assert "revision 1" in foodctl("put", "k", "w", "--if-revision", "0", code=5).err
    failed = foodctl("--output", "json", "put", "k", "w", "--if-revision", "7").json()
    assert failed.pop("error") and failed == {"code": 5, "revision": 1}


def test_put_from_standard_input(foodctl, monkeypatch):
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"\x00\xff")))
    assert foodctl("put", "k", "-").code == 0
    assert foodctl("get", "k", "--output", "json").json() == {"value_base64": "AP8=", "revision": 1}


def test_keys_are_taken_and_shown_safely(foodctl):
    """One key is not valid UTF-8, and the other contains a terminal escape sequence."""
    foodctl("put", "\udcff", "ä")
    foodctl("put", "x\x1b[2J", "a\nb")
    assert foodctl("list").out.splitlines()[1:] == ["x\\x1b[2J  2         a\\nb", "\\xff      1         ä"]
    assert foodctl("list", "--output", "json").json() == [
        {"key": "x\x1b[2J", "value": "a\nb", "revision": 2},
        {"key_base64": "/w==", "value": "ä", "revision": 1},
    ]


def test_list(foodctl):
    for key in ("a/1", "a/2", "b"):
        foodctl("put", key, "v")
    assert foodctl("list", "a/").out == "KEY  REVISION  VALUE\na/1  1         v\na/2  2         v\n"
    cut = foodctl("list", "--limit", "2")
    assert len(cut.out.splitlines()) == 3
    assert "--limit" in cut.err and "--from b" in cut.err
    assert foodctl("list", "--limit", "3").err == "", "three are all"
    assert foodctl("list", "nothing").out == ""


def test_truncated_list_prints_full_next_key(foodctl):
    """With a shortened key, --from would start at a different key."""
    key = "k" * 1024
    foodctl("put", key, "v")
    assert f"--from {key}" in foodctl("list", "--limit", "0").err
    foodctl("put", "a\t1", "v")
    assert "--from" not in foodctl("list", "--limit", "0").err, "what is shown for it is another key"


def test_endpoints_that_name_nobody_are_refused(monkeypatch):
    monkeypatch.setenv("FOOD_ENDPOINTS", ",")
    assert "endpoint" in Foodctl()("status", code=2).err


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["--endpoints", NOBODY, "--timeout", "0.1", "put", "k", "v"], 3, "0.1 s"),
        (["--endpoints", "n1", "get", "k"], 2, "host:port"),
        (["--endpoints", ",", "get", "k"], 2, "endpoint"),
        (["put", "", "v"], 6, "8192"),
    ],
)
def test_errors_have_codes_and_say_why(foodctl, words: list[str], code: int, text: str) -> None:
    result = foodctl(*words)
    assert result.code == code
    assert text in result.err
    assert result.out == ""


def test_an_unknown_outcome_has_its_own_code(foodctl, cluster):
    cluster.faults.extend(["ok", "mute"])
    with timing_out(lambda _: not cluster.faults):
        foodctl("put", "k", "v", code=4)


def test_a_command_that_was_done_in_part_does_not_claim_that_nothing_was_changed(
    foodctl, cluster, tmp_path, monkeypatch
):
    delete_one_key_at_a_time(monkeypatch)
    monkeypatch.setattr("food.foodctl.backups.restore.BATCH_KEYS", 1)
    for key in ("1", "2", "3"):
        foodctl("put", key, "v")
    file = str(tmp_path / "backup")
    assert foodctl("backup", file).code == 0
    for words, answered in ((["del", "--all", "--batches"], 6), (["restore", "--missing", file], 6)):
        cluster.faults.extend(["ok"] * answered + ["busy"] * 99)
        with timing_out(lambda asking: "busy" in asking.call.why and not asking.call.uncertain):
            foodctl(*words, code=4)
        cluster.faults.clear()


def test_interrupted(foodctl, monkeypatch):
    def interrupt(*_: object, **__: object) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(Client, "put", interrupt)
    assert foodctl("put", "k", "v").code == 130


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["nonsense"], "'nonsense'"),
        (["get"], "required: key"),
        (["bench", "--clients", "0"], "4000"),
        (["bench", "--clients", "1,x"], "1,x"),
        (["--timeout", "0", "status"], "--timeout: 0"),
        (["--timeout", "x", "status"], "--timeout: x"),
        (["list", "--limit", "x"], "--limit: x"),
        (["put", "k", "v", "--if-revision", "-1"], "--if-revision: -1"),
    ],
)
def test_wrong_usage(words, named):
    said = Foodctl()(*words, code=2).err
    assert "usage: foodctl" in said and named in said


def test_the_version_needs_no_command():
    assert Foodctl()("--version", code=0).out == f"foodctl {__version__}\n"


@pytest.mark.parametrize(
    ("module", "remedy"), [("zmq", "python3-zmq"), ("msgpack", "python3-msgpack"), ("food.foodctl.users", "upgrade")]
)
def test_a_missing_module_gets_its_remedy(module: str, remedy: str, monkeypatch, capsys) -> None:
    for name in [name for name in sys.modules if name.split(".")[0] in ("food", module)]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, module, None)  # an import of it fails then
    start = runpy.run_module("food.foodctl", run_name="food.foodctl.__main__", alter_sys=False)["main"]
    assert start() == 3
    assert remedy in capsys.readouterr().err


def test_list_shows_a_part_the_keys_alone_or_their_number(foodctl):
    for key in ("a/1", "a/2", "a/3", "b"):
        foodctl("put", key, "v")
    part = ("list", "a/", "--from", "a/2", "--to", "c")
    assert foodctl(*part, "--keys-only").out == "KEY  REVISION\na/2  2\na/3  3\n"
    assert foodctl(*part, "--keys-only", "--output", "json").json() == [
        {"key": "a/2", "revision": 2},
        {"key": "a/3", "revision": 3},
    ]
    assert foodctl(*part, "--count").out == "2\n"
    assert foodctl("list", "--count", "--stale", "--output", "json").json() == {"count": 4}
    for more in (["--limit", "1"], ["--keys-only"]):
        assert more[0] in foodctl("list", "--count", *more, code=2).err


def test_json_list_reports_truncation_and_is_invalid_if_interrupted(foodctl, cluster, monkeypatch):
    assert foodctl("list", "--output", "json").json() == []
    for key in ("1", "2", "3"):
        foodctl("put", key, "v")
    cut = foodctl("list", "--output", "json", "--limit", "1")
    assert len(cut.json()) == 1 and "--from 2" in cut.err
    monkeypatch.setattr("food.client.range_reader.PAGE_KEYS", 2)
    monkeypatch.setattr("food.client.keys.READ_AHEAD_BYTES_MAX", 1)
    cluster.faults.extend(["ok", "ok", "refused", "ok", "too_large"])  # without the export, it reads page by page
    interrupted = foodctl("list", "--output", "json")
    assert interrupted.code == 6 and interrupted.out.startswith('[{"key": "1"')
    with pytest.raises(ValueError, match="delimiter"):
        interrupted.json()


# --- Locks and elections ---


COMMAND, PARENTS = 50, {50: os.getpid(), 40: 50, 9: 40, 70: 9, 8: 70, 30: 50}  # by PID; PIDs wrap around


def signals_that_end_the_command() -> list[tuple[int, int]]:
    """Let a supervisor end fake processes that ignore SIGTERM, and return each signal that it sends with its PID."""
    stats, sent = {str(pid): [b"S", b"%d" % parent] for pid, parent in PARENTS.items()}, []

    def send(number, pids):
        sent.extend((number, pid) for pid in pids)
        assert len(sent) < 100, "the processes still run"

    def is_any_left():
        return any((signal.SIGKILL, pid) not in sent for pid in PARENTS)

    supervising = supervisor._Supervisor(
        0, 0, 0, supervisor._Deadlines(0.0, 0.0), Mock(take=lambda *_: set()), None, ()
    )
    with (
        patch.multiple(supervising, _command=COMMAND, _reap=is_any_left, _wait=bool),
        patch.object(processes, "_stat", stats.get),
        patch.object(supervisor, "send_signal", send),
        patch("os.listdir", return_value=sorted(stats)),
    ):
        supervising._terminate()
    return sent


def test_sigterm_reaches_parents_before_their_children():
    """Regression: a shell that saw its child die first skipped its trap, or started its next command."""
    terminated = [pid for number, pid in signals_that_end_the_command() if number == signal.SIGTERM]
    assert sorted(terminated) == sorted(PARENTS)
    assert all(terminated.index(PARENTS[pid]) < terminated.index(pid) for pid in PARENTS.keys() - {COMMAND})


def test_processes_that_ignore_sigterm_are_killed():
    assert sorted(signals_that_end_the_command()[-len(PARENTS) :]) == [(signal.SIGKILL, pid) for pid in sorted(PARENTS)]


@pytest.fixture
def unhurried(monkeypatch) -> None:
    """Give a command an hour to exit, if its lock has LONG_TTL."""
    monkeypatch.setattr(coordination, "STOP_MARGIN_S", HOUR_S)
    monkeypatch.setattr(supervisor, "GRACE_S", HOUR_S)


def waiting(begun) -> str:
    """Return shell code that starts a long-running child and waits for it. The child creates `begun` when it runs."""
    return f"sh -c 'touch {begun}; exec sleep 3600' & wait"


@pytest.mark.usefixtures("unhurried")
def test_lost_lock_terminates_children_of_command(foodctl, tmp_path, monkeypatch):
    """Regression: only the shell was terminated, and its children kept running without the lock."""
    begun, ended = tmp_path / "begun", tmp_path / "ended"
    monkeypatch.setattr(Term, "held", property(lambda term: not begun.exists()))
    program = f"trap 'sleep 0.1; touch {ended}; exit' TERM; {waiting(begun)}"
    assert "backup" in foodctl("lock", LONG_TTL, "backup", "sh", "-c", 'sh -c "$0" & wait', program, code=6).err
    assert ended.exists()


@pytest.mark.usefixtures("unhurried", "ctrl_c_works")
def test_a_second_ctrl_c_does_not_free_the_lock_while_the_command_cleans_up(foodctl, tmp_path, monkeypatch):
    ended = tmp_path / "ended"
    monkeypatch.setattr(Term, "end", lambda term: released.append(ended.exists()))
    released: list[bool] = []
    command = f"trap 'kill -INT $PPID; sleep 0.2; touch {ended}; exit' TERM; kill -INT $PPID; sleep 3600 & wait"
    code = foodctl("lock", LONG_TTL, "backup", "sh", "-c", command).code
    assert (code, released) == (130, [True])


@pytest.mark.usefixtures("unhurried")
@pytest.mark.parametrize("is_late", [False, True])
def test_ctrl_c_ends_election_while_command_of_lost_term_is_stopping(foodctl, tmp_path, monkeypatch, is_late):
    """With `is_late`, the supervisor has not seen the signal by the time that the last process has exited."""
    begun = tmp_path / "begun"

    def wait_without_signals(self, until_s):
        signal.sigtimedwait({signal.SIGCHLD, signal.SIGCONT}, 0.05)
        self._read_orders()
        return self._reap()

    if is_late:
        monkeypatch.setattr(supervisor._Supervisor, "_wait", wait_without_signals)

    def held(term: Term) -> bool:
        if begun.exists():
            term.over()
        return not begun.exists()

    monkeypatch.setattr(Term, "held", property(held))
    command = f"trap 'kill $PPID; exit' TERM; {waiting(begun)}"
    assert foodctl("elect", LONG_TTL, "mailer", "sh", "-c", command).code == 130


@pytest.mark.usefixtures("unhurried")
def test_what_a_command_starts_to_clean_up_does_not_outlive_it(foodctl, tmp_path, monkeypatch):
    begun, late, finished = tmp_path / "begun", tmp_path / "late", tmp_path / "finished"
    # Only the supervisor's clock jumps, once the cleanup has begun.
    monkeypatch.setattr(supervisor, "now_s", lambda: leases.now_s() + HOUR_S * bool(late.exists() and late.read_text()))
    monkeypatch.setattr(Term, "held", property(lambda term: not begun.exists()))
    cleanup = f"trap '' TERM; echo $$ > {late}; sleep {HANG_TIMEOUT_S}; touch {finished}"
    foodctl("lock", LONG_TTL, "backup", "sh", "-c", f"""trap 'sh -c "$0"; exit' TERM; {waiting(begun)}""", cleanup)
    assert exited(int(late.read_text()))() and not finished.exists()


@pytest.mark.parametrize(("words", "code"), [("elect", 7), ("lock", 7), ("lock --wait 3600", 7), ("lock --wait 0", 3)])
def test_waiter_outlasts_outages(foodctl, monkeypatch, words: str, code: int) -> None:
    errors = [Unavailable("no primary answered"), OutcomeUnknown("no answer"), LeaseLost("it has expired")]

    def after_errors(*args: Any) -> Term:
        if errors:
            raise errors.pop()
        return leases.acquire(*args)

    monkeypatch.setattr(coordination, "acquire", after_errors)
    monkeypatch.setattr(coordination, "RETRY_S", 0)
    assert foodctl(*words.split(), LONG_TTL, "mailer", "sh", "-c", "exit 7").code == code


def test_waiter_warns_only_of_a_key_without_a_lease(foodctl, monkeypatch):
    foodctl("put", "held", "by another", "--lease", foodctl("lease", "grant", "3600").out.strip())
    foodctl("put", "permanent", "data")

    def taken_twice(*args: Any) -> Term:
        if next(attempts) < 2:
            raise Taken("by somebody")
        raise KeyboardInterrupt

    monkeypatch.setattr(coordination, "acquire", taken_twice)
    for key, warnings in (("held", 0), ("permanent", 1)):
        attempts = count()
        assert foodctl("lock", LONG_TTL, key, "true").err.count(key) == warnings
