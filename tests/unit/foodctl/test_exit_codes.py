"""foodctl's exit code says what has happened, wherever an outage begins and whatever becomes of the output."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from unittest.mock import patch

import pytest
from support.fake_cluster import FakeCluster, delete_one_key_at_a_time
from support.foodctl import Foodctl
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.client.client import Client
from food.client.errors import PermissionDenied, Unavailable
from food.client.leases import Lease, Term
from food.client.target import resolve_target
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import State
from food.foodctl import __main__, bench, endpoints, users
from food.shared.security.encryption_keys import KEY_BYTES, ClientKeys
from food.shared.wire.restore_leases import RESTORE_LEASES

UNCHANGED, UNKNOWN = 3, 4
foodctl = Foodctl()  # it finds the cluster by FOOD_ENDPOINTS


@pytest.fixture
def cluster(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    monkeypatch.setenv("FOOD_ENDPOINTS", cluster.endpoints[0])
    monkeypatch.setattr(users, "local_socket", str)
    monkeypatch.setattr(endpoints, "node_target", lambda *_, **__: resolve_target())  # for client-key
    monkeypatch.setattr(users, "request_keys", lambda *_: ClientKeys(bytes(KEY_BYTES), bytes(KEY_BYTES)))
    delete_one_key_at_a_time(monkeypatch)
    reset(cluster, "")
    return cluster


def reset(cluster: FakeCluster, contents: str) -> None:
    cluster.state = State()
    cluster.state.log_version, cluster.state.revision = LOG_VERSION, 1
    with Client(cluster.endpoints) as food:
        if contents == "keys":
            food.put("a", "1")
            food.put("b", "2")
            food.change_users("add_user", "app", b"")
        for lease in RESTORE_LEASES if contents == "marks" else ():
            food.grant(10**9, number=lease)


def contents_of(cluster: FakeCluster) -> object:
    return {*cluster.state.rows}, {*cluster.state.leases}, cluster.state.access.table.to_wire()


def outages(cluster: FakeCluster, contents: str, words: list[str], error: type = Unavailable) -> Iterator[int]:
    """Run a command with all requests failing from the first on, then from the second on, and so on.

    Yield each exit code. While the caller handles it, `cluster.before` holds the store's contents before the run.
    """
    for served in count():
        reset(cluster, contents)
        cluster.before, requests = contents_of(cluster), count()

        def failing(function, served=served, requests=requests):
            def call(*args, **keywords):
                if next(requests) >= served:
                    raise error("the test refuses")
                return function(*args, **keywords)

            return call

        with patch.object(Client, "_run", failing(Client._run)):
            code = foodctl(*words).code
        yield code
        if next(requests) <= served:
            return


@pytest.mark.parametrize(
    ("contents", "command"),
    [
        ("keys", "auth enable"),
        ("keys", "del --all"),
        ("keys", "client-key --user app"),
        ("keys", "client-key --user app {directory}/food"),  # the file exists
        ("marks", "restore --give-up"),
        pytest.param("", "restore {directory}/food", marks=only_long),
        pytest.param("", "restore {directory}/etcd", marks=only_long),
        pytest.param("marks", "restore {directory}/etcd", marks=only_long),
    ],
)
def test_exit_code_3_means_that_nothing_was_changed(
    cluster: FakeCluster, tmp_path: Path, contents: str, command: str
) -> None:
    reset(cluster, "keys")
    for kind in ("food", "etcd"):
        foodctl("backup", "--format", kind, str(tmp_path / kind), code=0)
    codes = []
    for code in outages(cluster, contents, shlex.split(command.format(directory=tmp_path))):
        assert code != UNCHANGED or contents_of(cluster) == cluster.before, f"after {len(codes)} requests"
        codes.append(code)
    assert codes[0] == UNCHANGED and codes[-1] not in (UNCHANGED, UNKNOWN)


@only_long
def test_an_outage_between_two_benchmarks_is_not_reported_as_unchanged(cluster: FakeCluster) -> None:
    pools = [bench.ClientPool(resolve_target(cluster.endpoints), 1), Unavailable("the test refuses")]
    with patch.object(bench, "ClientPool", side_effect=pools):
        foodctl("bench", "--clients", "1,1", "--seconds", "0.01", code=UNKNOWN)


def test_a_deletion_that_is_refused_halfway_is_not_reported_as_refused(cluster: FakeCluster) -> None:
    for code in outages(cluster, "keys", ["del", "--all", "--batches"], PermissionDenied):
        assert (code == 6) == (contents_of(cluster) == cluster.before)


@pytest.mark.parametrize(
    ("ending", "code"), [("exit 7", 7), ("kill $PPID; exec sleep 3600", 130), ("touch lost; exec sleep 3600", 6)]
)
@pytest.mark.parametrize("error", [Unavailable, PermissionDenied])
def test_a_failed_release_does_not_change_the_exit_code(
    cluster: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str, code: int, error: type
) -> None:
    run, remaining_s = Client._run, Lease.remaining_s.fget

    def until_the_command_runs(*args):
        if (tmp_path / "begun").exists():
            raise error("the test refuses")
        return run(*args)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Client, "_run", until_the_command_runs)
    monkeypatch.setattr(Lease, "remaining_s", property(lambda one: 1 if os.path.exists("lost") else remaining_s(one)))
    foodctl("lock", "--ttl", "3600", "name", "sh", "-c", f"touch begun; {ending}", code=code)


def test_ctrl_c_during_the_release_does_not_change_the_exit_code(cluster: FakeCluster) -> None:
    with patch.object(Term, "end", side_effect=KeyboardInterrupt):
        foodctl("lock", "--ttl", "3600", "name", "sh", "-c", "exit 7", code=7)


def test_a_crash_is_not_reported_as_a_missing_key(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["foodctl", "get", "a"])
    with patch.object(__main__, "gc"), patch.object(Client, "get", side_effect=MemoryError):
        assert __main__.main() == UNKNOWN


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("txn --if 'a absent' >&$closed", 5),
        *(
            pytest.param(*case, marks=only_long)
            for case in (
                ("put a 1 >&$closed", 0),
                ("put a 1 >&-", 0),
                ("put a 1 >/dev/full", UNKNOWN),
                ("get a >&$closed", 0),
                ("get a >/dev/full", 6),
                ("get c 2>&$closed", 1),
                ("get c --output json >&$closed", 1),
                ("get c --output json >/dev/full", 1),
                ("check --timeout 0.1 >&$closed", 2),
                ("status --timeout 0.1 >&$closed", UNCHANGED),
                ("status --watch >&$closed", 0),
                ("lock name >&$closed", 0),
            )
        ),
    ],
)
def test_unwritable_output(cluster: FakeCluster, command: str, code: int) -> None:
    reset(cluster, "keys")
    if "--timeout" in command:
        cluster.stopped.add(0)
    reader, closed = os.pipe()
    os.close(reader)
    argv = ["bash", "-c", f'closed={closed}; "$0" -m food.foodctl --timeout {HANG_TIMEOUT_S} {command}', sys.executable]
    env = os.environ | {"PYTHONUNBUFFERED": ""}  # buffered output fails once more when Python exits
    done = subprocess.run(argv, cwd=ROOT, env=env, pass_fds=[closed], capture_output=True, timeout=HANG_TIMEOUT_S)
    os.close(closed)
    assert done.returncode == code and b"Traceback" not in done.stderr, done


@pytest.mark.parametrize("entry_point", ["food.foodctl.__main__", "food.__main__"])
def test_ctrl_c_during_the_imports_prints_no_traceback(entry_point):
    program = f"""
import signal, sys
from {entry_point} import main
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.addaudithook(lambda event, args: event == "import" and args[0] == "argparse" and signal.raise_signal(signal.SIGINT))
sys.exit(main())
"""
    done = subprocess.run([sys.executable, "-c", program, "dev", "--help"], cwd=ROOT, capture_output=True, text=True)
    assert (done.returncode, done.stderr.partition(": ")[2]) == (130, "interrupted\n")
