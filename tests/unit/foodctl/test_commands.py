"""Tests for foodctl's text output, JSON output and exit codes."""

from __future__ import annotations

import io
import json
import runpy
import signal
import sys
import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.fake_cluster import FakeCluster
from support.waiting import HANG_TIMEOUT_S, HOUR_S, exited
from unit.manual_timeouts import fake_cluster_with_long_timeouts, timing_out

from food import __version__
from food.client import leases
from food.client.client import Client
from food.client.errors import LeaseLost, OutcomeUnknown, PermissionDenied, Taken, Unavailable
from food.client.leases import Term
from food.client.status import Status
from food.foodctl import bench, coordination, supervisor
from food.foodctl.client_pool import ClientPool, PooledConnection
from food.foodctl.command_line import main, parser
from food.foodctl.interface import as_json
from food.foodctl.status_text import describe

NOBODY = "127.0.0.1:1"
LONG_TTL = f"--ttl={10 * HOUR_S}"


class Result(SimpleNamespace):
    code: int
    out: str
    err: str

    def json(self) -> Any:
        return json.loads(self.out)


class Foodctl:
    """Runs foodctl in this process."""

    def __init__(self, capsys: pytest.CaptureFixture[str], endpoints: str):
        self.capsys, self.endpoints = capsys, endpoints

    def __call__(self, *words: str) -> Result:
        if "--endpoints" not in words:
            words = ("--endpoints", self.endpoints, *words)
        if "--timeout" not in words:  # a busy machine can use up the default
            words = ("--timeout", str(HANG_TIMEOUT_S), *words)
        code = main(words)
        return Result(code=code, **self.capsys.readouterr()._asdict())


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with fake_cluster_with_long_timeouts() as cluster:
        cluster.state.log_version = 9  # every member knows leases and transactions
        yield cluster


@pytest.fixture
def foodctl(cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> Foodctl:
    return Foodctl(capsys, ",".join(cluster.endpoints))


def test_put_get_del(foodctl: Foodctl) -> None:
    assert foodctl("put", "k", "v").out == "revision 1\n"
    assert foodctl("get", "k").out == "v"
    assert foodctl("get", "--stale", "k").out == "v"
    assert foodctl("del", "k").out == "revision 2\n"
    assert foodctl("del", "k").out == "was absent\n"
    missing = foodctl("get", "k")
    assert (missing.code, missing.out, missing.err) == (1, "", "foodctl: k: no such key\n")


def test_get_by_prefix_and_revision_until_it_is_compacted(foodctl: Foodctl) -> None:
    for key, value in (("a/1", "one"), ("a/2", "two\nlines"), ("b", "other"), ("a/1", "new")):
        foodctl("put", key, value)
    assert foodctl("get", "a/", "--prefix").out == "a/1\nnew\na/2\ntwo\\nlines\n"
    assert [foodctl("get", "a/1", "--rev", revision).out for revision in "304"] == ["one", "new", "new"]
    old = foodctl("get", "a/", "--prefix", "--rev", "1", "-w", "json")
    assert old.json() == [{"key": "a/1", "value": "one", "revision": 1}]
    assert (foodctl("get", "c", "--prefix").code, foodctl("get", "b", "--rev", "2").code) == (1, 1)
    assert foodctl("compact", "3").out == "compacted: the oldest revision is 3\n"
    assert foodctl("get", "a/1", "--rev", "3").out == "one"
    for words in ("get a/1 --rev 2", "get a/ --prefix --rev 2", "get a/1 --rev 9", "compact 2", "compact 9"):
        refused = foodctl(*words.split())
        assert (refused.code, refused.out) == (6, ""), words


def test_list_whole_prints_full_values_and_counts_use_singular(foodctl: Foodctl) -> None:
    value = "-w " + "x" * 100  # which is no option
    foodctl("put", "k", value)
    assert value not in foodctl("list").out and foodctl("list", "--whole").out.endswith(f"  {value}\n")
    assert foodctl("del", "k", "--prefix").out == "1 key deleted\n"


def test_no_arguments_lists_all_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main([]) == 2
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines() if line.startswith("  ")]
    [commands] = parser()._subparsers._group_actions
    assert sorted(listed) == sorted(commands.choices)


def test_put_if_revision(foodctl: Foodctl) -> None:
    assert foodctl("put", "k", "v", "--if-revision", "0").code == 0
    failed = foodctl("put", "k", "w", "--if-revision", "0")
    assert (failed.code, failed.err) == (5, "foodctl: the key is at revision 1, not 0\n")
    assert foodctl("--output", "json", "put", "k", "w", "--if-revision", "7").json() == {
        "error": "the key is at revision 1, not 7",
        "code": 5,
        "revision": 1,
    }


def test_put_from_standard_input(foodctl: Foodctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"\x00\xff")))
    assert foodctl("put", "k", "-").code == 0
    assert foodctl("get", "k", "--output", "json").json() == {"value_base64": "AP8=", "revision": 1}


def test_keys_are_taken_and_shown_safely(foodctl: Foodctl) -> None:
    """One key is not valid UTF-8, and the other contains a terminal escape sequence."""
    foodctl("put", "\udcff", "ä")
    foodctl("put", "x\x1b[2J", "a\nb")
    assert foodctl("list").out.splitlines()[1:] == ["x\\x1b[2J  2         a\\nb", "\\xff      1         ä"]
    assert foodctl("list", "--output", "json").json() == [
        {"key": "x\x1b[2J", "value": "a\nb", "revision": 2},
        {"key_base64": "/w==", "value": "ä", "revision": 1},
    ]


def test_list(foodctl: Foodctl) -> None:
    for key in ("a/1", "a/2", "b"):
        foodctl("put", key, "v")
    assert foodctl("list", "a/").out == "KEY  REVISION  VALUE\na/1  1         v\na/2  2         v\n"
    cut = foodctl("list", "--limit", "2")
    assert len(cut.out.splitlines()) == 3
    assert cut.err == "foodctl: stopped after 2 keys, but more keys match; raise --limit, or continue with --from b\n"
    assert foodctl("list", "--limit", "3").err == "", "three are all"
    assert foodctl("list", "nothing").out == ""


def test_truncated_list_prints_full_next_key(foodctl: Foodctl) -> None:
    """With a shortened key, --from would start at a different key."""
    key = "k" * 1024
    foodctl("put", key, "v")
    assert foodctl("list", "--limit", "0").err.endswith(f"continue with --from {key}\n")
    foodctl("put", "a\t1", "v")
    assert "--from" not in foodctl("list", "--limit", "0").err, "what is shown for it is another key"


def test_status_shows_every_member(foodctl: Foodctl, cluster: FakeCluster) -> None:
    status = foodctl("status")
    assert status.code == 0
    assert status.out.splitlines() == [
        f"n1 is primary, epoch 1, at {cluster.endpoints[0]}. Revision 0.",
        "",
        "NODE  ROLE     EPOCH  POSITION  LAG  SCORE  SINCE  STATE",
        "n1    primary  1      0         0    100    12 s   in sync",
        "n2    backup   1      0         0    99     12 s   in sync",
        "n3    backup   1      0         0    98     12 s   in sync",
    ]
    found = foodctl("status", "--output", "json").json()
    assert found["leader"] == cluster.endpoints[0]
    assert found["answers"][cluster.endpoints[1]]["role"] == "backup"


def test_status_without_a_primary(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.primary = None
    status = foodctl("status")
    assert status.code == 1
    assert status.out.startswith("Nobody is primary: nothing can be written. Pacemaker decides on promotions")
    assert "n3    backup" in status.out


def test_status_of_nodes_that_do_not_answer(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.stopped.add(2)
    status = foodctl("status")
    assert status.code == 0
    assert status.out.endswith(f"\nNo answer from {cluster.endpoints[2]} (stopped, unreachable, or not food).\n")
    nobody = foodctl("--endpoints", NOBODY, "status")
    assert (nobody.code, nobody.err) == (3, f"foodctl: no node answered: {NOBODY}\n")


def test_status_is_one_json_document_even_if_nobody_answers(foodctl: Foodctl) -> None:
    result = foodctl("--endpoints", NOBODY, "--output", "json", "status")
    found = result.json()
    assert (result.code, found["primary"], found["healthy"]) == (3, None, False)
    assert found["error"] == f"no node answered: {NOBODY}"


def test_endpoints_that_name_nobody_are_refused(foodctl: Foodctl, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOOD_ENDPOINTS", ",")
    assert main(["status"]) == 2
    assert "no endpoint given" in foodctl.capsys.readouterr().err


def test_status_names_an_old_primary(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.claims[0] = 1
    cluster.promote(1)
    assert "n2 is primary, epoch 2, " in foodctl("status").out
    assert "n1 still claims the role, from an older epoch" in foodctl("status").out


@pytest.mark.parametrize(
    "answer",
    [
        {},
        {"members": 7},
        {"members": [7, {}]},
        {"node": 7, "epoch": "x", "last": [], "role": None, "cluster": 1},
        {"epoch": True, "last": [0, True]},
        {"members": [{"node": "n", "since_s": since_s} for since_s in (float("nan"), float("inf"), -(2**63))]},
        {"self": {"refused": {"a": 1, b"b": None}, "no_space": b"x", "store": [1]}},
        {"node": "\x1b[31m", "role": "\n", "members": [{"node": "\0", "lag": "\r", "score": "\x7f"}]},
    ],
)
def test_status_survives_any_answer(answer: dict[str, Any]) -> None:
    shown = describe(Status("a:1", {"a:1": answer, "b:1": {"role": "primary", **answer}}))
    assert all(c.isprintable() or c == "\n" for c in shown)
    assert json.loads(json.dumps(as_json({"a:1": answer})))
    assert describe(Status(None, {"a:1": answer, "b:1": None}))
    assert describe(Status("a:1", {"a:1": answer, "b:1": {"role": "primary"}}))


def test_status_shows_what_is_wrong() -> None:
    members = [
        {"node": "n1", "voting": True, "role": "primary", "epoch": 3, "last": 9, "lag": 0, "score": 1000},
        {"node": "n2", "voting": False, "role": None, "score": None, "state": "never answered this process"},
        {"node": "n3", "role": "backup", "epoch": 3, "last": 4, "lag": 5, "score": 5, "since_s": 9000, "state": "x"},
    ]
    answer = {"node": "n1", "role": "primary", "epoch": [3, "s"], "revision": 8, "members": members, "cluster": "c"}
    text = describe(Status("a:1", {"a:1": answer, "b:1": {"node": "n4", "cluster": "d", "role": "backup"}}))
    assert text.splitlines()[2:] == [
        "NODE  ROLE     EPOCH  POSITION  LAG  SCORE  SINCE  STATE",
        "n1    primary  3      9         0    1000   ?      ?",
        "n2    ?        ?      ?         ?    none   ?      never answered this process (no vote)",
        "n3    backup   3      4         5    5      2 h    x",
        "n4    backup   ?      ?         ?    none   ?      ?",
        "",
        "These nodes belong to different clusters: c, d.",
    ]


def test_status_names_the_versions_if_they_differ() -> None:
    new, old = {"self": {"version": "0.1.0+new"}}, dict[str, Any]()
    status = Status(None, {"a:1": {"node": "n2", **new}, "b:1": {"node": "n1", **new}, "c:1": {"node": "n3", **old}})
    assert "Versions differ: n1, n2: 0.1.0+new; n3: an older one." in describe(status)
    assert "ersion" not in describe(Status(None, {"a:1": {"node": "n1", **new}, "b:1": {"node": "n2", **new}}))


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        (["--endpoints", NOBODY, "--timeout", "0.2", "put", "k", "v"], 3, "put k: no primary answered within 0.2 s"),
        (["--endpoints", "n1", "get", "k"], 2, "host:port is expected"),
        (["--endpoints", ",", "get", "k"], 2, "no endpoint given"),
        (["put", "", "v"], 6, "key '' has 0 bytes: 1 to 1024"),
    ],
)
def test_errors_have_codes_and_say_why(foodctl: Foodctl, words: list[str], code: int, text: str) -> None:
    result = foodctl(*words)
    assert result.code == code
    assert text in result.err
    assert result.out == ""


def test_an_unknown_outcome_has_its_own_code(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.faults.extend(["ok", "mute"])
    with timing_out(lambda _: not cluster.faults):
        result = foodctl("put", "k", "v")
    assert result.code == 4
    assert "Outcome unknown: the change took effect once, still may, or never will" in result.err


@pytest.mark.parametrize("batches", [0, 1])
def test_refusal_during_delete_all_says_whether_keys_were_deleted(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, batches: int
) -> None:
    monkeypatch.setattr("food.client.keys.DELETED_KEYS_MAX", 1)
    with Client(cluster.endpoints) as client:
        for key in "123":
            client.put(key, "v")
        read_page, allowed = client._page, iter(range(batches))

        def page_until_access_is_revoked(*args, **options):
            if next(allowed, None) is None:
                raise PermissionDenied("revoked")
            return read_page(*args, **options)

        monkeypatch.setattr(client, "_page", page_until_access_is_revoked)
        with pytest.raises(PermissionDenied) as raised:
            client.delete_all("")
        assert (raised.value.maybe_executed, client.count()) == (bool(batches), 3 - batches)


def test_a_command_that_was_done_in_part_does_not_claim_that_nothing_was_changed(
    foodctl: Foodctl, cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.client.keys.DELETED_KEYS_MAX", 1)
    monkeypatch.setattr("food.foodctl.backups.restore_throttle.FIRST_ROUND_BYTES", 1)
    for key in ("1", "2", "3"):
        foodctl("put", key, "v")
    file = str(tmp_path / "backup")
    assert foodctl("backup", file).code == 0
    for words, answered in ((["del", "--prefix", ""], 6), (["restore", "--missing", file], 9)):
        cluster.faults.extend(["ok"] * answered + ["busy"] * 99)
        with timing_out(lambda asking: "busy" in asking.call.why and not asking.call.uncertain):
            result = foodctl(*words)
        assert (result.code, "no primary answered" in result.err) == (4, True)
        cluster.faults.clear()


def test_interrupted(foodctl: Foodctl, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object, **__: object) -> int:
        raise KeyboardInterrupt

    monkeypatch.setattr(Client, "put", interrupt)
    assert foodctl("put", "k", "v").code == 130


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["nonsense"], "invalid choice: 'nonsense'"),
        (["get"], "the following arguments are required: key"),
        (["bench", "--clients", "0"], "0: expected numbers from 1 to 4000, separated by commas"),
        (["bench", "--clients", "1,x"], "1,x: expected numbers from 1 to 4000, separated by commas"),
        (["--timeout", "0", "status"], "0: expected a number of seconds above 0"),
        (["--timeout", "x", "status"], "x: expected a number of seconds above 0"),
        (["list", "--limit", "x"], "argument --limit: x: expected a whole number from 0 to"),
        (["put", "k", "v", "--if-revision", "-1"], "-1: expected a whole number from 0 to"),
    ],
)
def test_wrong_usage(words: list[str], text: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(words)
    assert caught.value.code == 2
    said = capsys.readouterr().err
    assert "usage: foodctl" in said and text in said


def test_the_version_needs_no_command(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--version"])
    assert caught.value.code == 0
    assert capsys.readouterr().out == f"foodctl {__version__}\n"


@pytest.mark.parametrize(("module", "package"), [("zmq", "python3-zmq"), ("msgpack", "python3-msgpack")])
def test_a_missing_package_is_named(
    module: str, package: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in [name for name in sys.modules if name.split(".")[0] in ("food", module)]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, module, None)  # an import of it fails then
    start = runpy.run_module("food.foodctl", run_name="food.foodctl.__main__", alter_sys=False)["main"]
    assert start() == 3
    assert f"has no module {module}: install the package {package}" in capsys.readouterr().err


@pytest.fixture
def counted_bench(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the benchmark's clock count requests, so that a stage of 0.003 s lasts exactly 300 of them."""
    began = time.monotonic()
    clock = SimpleNamespace(monotonic=lambda: began + len(cluster.requests) / 1e5, process_time=time.process_time)
    monkeypatch.setattr(bench, "time", clock)
    monkeypatch.setattr(bench, "CLEAN_WAIT_S", HANG_TIMEOUT_S)


@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.usefixtures("counted_bench")
def test_bench_measures_and_cleans_up(foodctl: Foodctl, cluster: FakeCluster, reads: bool) -> None:
    words = ["bench", "--clients", "1,20", "--seconds", "0.003", *["--reads"][: int(reads)]]
    result = foodctl(*words)
    assert result.code == 0
    lines = result.out.splitlines()
    assert lines[0].split() == [
        "CLIENTS",
        "READS/S" if reads else "WRITES/S",
        "P50",
        "MS",
        "P99",
        "MS",
        "WORST",
        "ERRORS",
    ]
    assert [line.split()[0] for line in lines[1:]] == ["1", "20"]
    assert cluster.state.rows == {}
    assert cluster.state.sessions == {}
    figures = foodctl(*words, "--output", "json").json()
    assert [stage["clients"] for stage in figures] == [1, 20]
    assert all(stage["per_second"] > 100 and 0 < stage["p50_ms"] <= stage["p99_ms"] for stage in figures)
    assert all(stage["errors"] == 0 for stage in figures)


@pytest.mark.usefixtures("counted_bench")
def test_bench_counts_errors_and_says_which(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.faults.extend(["ok"] * 50 + ["bad_request"])
    result = foodctl("bench", "--clients", "1", "--seconds", "0.003")
    assert result.out.splitlines()[1].split()[-1] == "1"
    assert "the test wants bad_request" in result.err


@pytest.mark.usefixtures("counted_bench")
def test_bench_cleans_up_after_ctrl_c(foodctl: Foodctl, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: Ctrl-C in the middle of a round lost the other replies, and those clients' keys were left behind."""
    drain, drained = ClientPool._drain, count()

    def interrupt(pool: ClientPool, connection: PooledConnection) -> None:
        if next(drained) == 300:
            signal.raise_signal(signal.SIGINT)
        drain(pool, connection)

    monkeypatch.setattr(ClientPool, "_drain", interrupt)
    assert foodctl("bench", "--clients", "20", "--seconds", "60").code == 130
    assert (cluster.state.rows, cluster.state.sessions) == ({}, {})


@pytest.mark.usefixtures("counted_bench")
def test_bench_cleans_up_if_only_some_first_puts_fail(foodctl: Foodctl, cluster: FakeCluster) -> None:
    cluster.faults.extend(["ok"] * 7 + ["bad_request"])  # four sessions and three puts succeed
    result = foodctl("bench", "--clients", "4", "--seconds", "0.003")
    assert result.code == 6 and "the test wants bad_request" in result.err
    assert (cluster.state.rows, cluster.state.sessions) == ({}, {})


@pytest.mark.usefixtures("counted_bench")
def test_bench_cleans_up_after_ctrl_c_during_first_puts(
    foodctl: Foodctl, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    drain, drained_with_keys = ClientPool._drain, count()

    def interrupt(pool: ClientPool, connection: PooledConnection) -> None:
        if cluster.state.rows and next(drained_with_keys) == 0:
            signal.raise_signal(signal.SIGINT)
        drain(pool, connection)

    monkeypatch.setattr(ClientPool, "_drain", interrupt)
    assert foodctl("bench", "--clients", "20", "--seconds", "60").code == 130
    assert (cluster.state.rows, cluster.state.sessions) == ({}, {})


def test_bench_without_a_cluster(foodctl: Foodctl) -> None:
    result = foodctl("--endpoints", NOBODY, "--timeout", "0.3", "bench", "--clients", "2")
    assert result.code == 3
    assert "put bench/" in result.err


def test_list_shows_a_part_the_keys_alone_or_their_number(foodctl: Foodctl) -> None:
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
        refused = foodctl("list", "--count", *more)
        assert (refused.code, refused.err) == (
            2,
            "foodctl: list --count prints only the number of matching keys: leave out --limit and --keys-only\n",
        )


def test_json_list_reports_truncation_and_is_invalid_if_interrupted(
    foodctl: Foodctl, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert foodctl("list", "--output", "json").json() == []
    for key in ("1", "2", "3"):
        foodctl("put", key, "v")
    cut = foodctl("list", "--output", "json", "--limit", "1")
    assert len(cut.json()) == 1 and "stopped after 1 key, but more keys match;" in cut.err
    monkeypatch.setattr("food.client.keys.PAGE_KEYS", 2)
    cluster.faults.extend(["ok", "too_large"])
    interrupted = foodctl("list", "--output", "json")
    assert interrupted.code == 6 and interrupted.out.startswith('[{"key": "1"')
    with pytest.raises(ValueError, match="delimiter"):
        interrupted.json()


# --- Locks and elections ---


@pytest.fixture
def unhurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give a command an hour to exit, if its lock has LONG_TTL."""
    monkeypatch.setattr(coordination, "STOP_MARGIN_S", HOUR_S)
    monkeypatch.setattr(supervisor, "GRACE_S", HOUR_S)


def waiting(begun: Path) -> str:
    """Return shell code that starts a long-running child and waits for it. The child creates `begun` when it runs."""
    return f"sh -c 'touch {begun}; exec sleep 3600' & wait"


@pytest.mark.usefixtures("unhurried")
def test_lost_lock_terminates_children_of_command(
    foodctl: Foodctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: only the shell was terminated, and its children kept running without the lock."""
    begun, ended = tmp_path / "begun", tmp_path / "ended"
    monkeypatch.setattr(Term, "held", property(lambda term: not begun.exists()))
    program = f"trap 'sleep 0.1; touch {ended}; exit' TERM; {waiting(begun)}"
    result = foodctl("lock", LONG_TTL, "backup", "sh", "-c", 'sh -c "$0" & wait', program)
    assert "the lock backup was lost" in result.err
    assert ended.exists()


@pytest.mark.usefixtures("unhurried")
def test_a_second_ctrl_c_does_not_free_the_lock_while_the_command_cleans_up(
    foodctl: Foodctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = tmp_path / "ended"
    monkeypatch.setattr(Term, "end", lambda term: released.append(ended.exists()))
    released: list[bool] = []
    command = f"trap 'kill -INT $PPID; sleep 0.5; touch {ended}; exit' TERM; kill -INT $PPID; sleep 3600 & wait"
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # tests in the background may ignore Ctrl-C
    code = foodctl("lock", LONG_TTL, "backup", "sh", "-c", command).code
    signal.signal(signal.SIGINT, before)
    assert (code, released) == (130, [True])


@pytest.mark.usefixtures("unhurried")
def test_ctrl_c_ends_election_while_command_of_lost_term_is_stopping(
    foodctl: Foodctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun = tmp_path / "begun"

    def held(term: Term) -> bool:
        if begun.exists():
            term.over()
        return not begun.exists()

    monkeypatch.setattr(Term, "held", property(held))
    command = f"trap 'kill $PPID; exit' TERM; {waiting(begun)}"
    assert foodctl("elect", LONG_TTL, "mailer", "sh", "-c", command).code == 130


@pytest.mark.usefixtures("unhurried")
def test_what_a_command_starts_to_clean_up_does_not_outlive_it(
    foodctl: Foodctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, late = tmp_path / "begun", tmp_path / "late"
    # Only the supervisor's clock jumps, once the cleanup has begun.
    monkeypatch.setattr(supervisor, "now_s", lambda: leases.now_s() + HOUR_S * bool(late.exists() and late.read_text()))
    monkeypatch.setattr(Term, "held", property(lambda term: not begun.exists()))
    cleaning = f"trap 'sh -c \"echo \\$\\$ > {late}; exec sleep 3600\"' TERM"
    foodctl("lock", LONG_TTL, "backup", "sh", "-c", f"{cleaning}; {waiting(begun)}")
    assert exited(int(late.read_text()))()


@pytest.mark.parametrize(("words", "code"), [("elect", 7), ("lock", 7), ("lock --wait 3600", 7), ("lock --wait 0", 3)])
def test_waiter_outlasts_outages(foodctl: Foodctl, monkeypatch: pytest.MonkeyPatch, words: str, code: int) -> None:
    errors = [Unavailable("no primary answered"), OutcomeUnknown("no answer"), LeaseLost("it has expired")]

    def after_errors(*args: Any) -> Term:
        if errors:
            raise errors.pop()
        return leases.acquire(*args)

    monkeypatch.setattr(coordination, "acquire", after_errors)
    monkeypatch.setattr(coordination, "RETRY_S", 0)
    assert foodctl(*words.split(), LONG_TTL, "mailer", "sh", "-c", "exit 7").code == code


def test_waiter_warns_only_of_a_key_without_a_lease(foodctl: Foodctl, monkeypatch: pytest.MonkeyPatch) -> None:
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
