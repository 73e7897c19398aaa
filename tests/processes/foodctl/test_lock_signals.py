"""A sweep over the signals that can reach `foodctl lock` and `elect`, their targets, and what the command does.

While the lock is held, the command gets a signal exactly once, finishes its cleanup, and decides foodctl's exit status
(after SIGINT or SIGTERM, only with --grace). The lock is held until then, and released at once. test_lock_command.py
shows that the command ends before the lease does.
"""

from __future__ import annotations

import itertools
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from signal import SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1
from typing import NamedTuple

import pytest
from support.daemons import Cluster, client, serving
from support.foodctl import Foodctl
from support.marks import only_long
from support.paths import ROOT
from support.process_tree import descendants
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually, exited

from food import Client
from food.foodctl.lock.supervisor import GRACE_S

PORT = 20_180
PARALLEL_RUNS = 6
CLEANUP_S = 0.7  # long enough for a wrong second signal to arrive
KEYS = {SIGINT: b"\x03", SIGQUIT: b"\x1c"}
CODE = 7
# It logs each signal. SIGUSR1 asks for a reload. After any other, it cleans up until the file `may_finish` exists.
COMMAND = f"""
import os, signal, sys, time
os.chdir(sys.argv[1])
if sys.argv[2] == "leaves_group":
    os.setpgid(0, 0)
log = open("log", "a", buffering=1)
numbers = {[*map(int, (SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1))]}
signal.signal(signal.SIGINT, signal.SIG_DFL)
if sys.argv[2] != "dies":
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
with open("starting", "w") as file:
    print(os.getpid(), file=file)
os.rename("starting", "begun")
while not os.path.exists("may_finish"):
    if sys.argv[2] == "dies":
        time.sleep(0.05)
    elif received := signal.sigtimedwait(numbers, 0.05):
        print(received.si_signo, file=log)
print("finished", file=log)
sys.exit({CODE})
"""
# Without --grace, the command would have 5 s, which a busy machine can use up.
UNHURRIED = f"""
import resource, sys
from food.foodctl import __main__
from food.foodctl.lock import supervisor
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
supervisor.GRACE_S = {HOUR_S}
sys.exit(__main__.main())
"""


class Case(NamedTuple):
    number: int
    target: str  # process, group, terminal, or service: each process in turn, as systemd does
    behavior: str  # cleans_up, dies, leaves_group, or wrapped: a shell that dies has started it
    has_grace: bool
    verb: str = "lock"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with serving(1, PORT) as started:
        yield started


@pytest.fixture
def food(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("FOOD_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    with client(cluster) as opened:
        yield opened


class Job(NamedTuple):
    process: subprocess.Popen
    keyboard: int
    directory: Path

    def log(self) -> list[int | str]:
        return [int(word) if word.isdigit() else word for word in (self.directory / "log").read_text().split()]

    def command_pid(self) -> int:
        eventually("the start", (self.directory / "begun").exists)
        return int((self.directory / "begun").read_text())

    def send(self, number: int, target: str = "process") -> None:
        if target == "terminal":
            os.write(self.keyboard, KEYS[number])
            return
        pid = self.process.pid
        if target != "service":
            os.kill(-pid if target == "group" else pid, number)
            return
        os.kill(pid, signal.SIGSTOP)  # on a busy machine, this loop can take longer than foodctl waits for it
        for one in descendants(pid):
            with suppress(ProcessLookupError):
                os.kill(one, number)
        os.kill(pid, signal.SIGCONT)


@contextmanager
def started(
    directory: Path, behavior: str, *words: object, is_hurried: bool = False, has_terminal: bool = True
) -> Iterator[Job]:
    """Start foodctl in a session of its own, with the lock that is named like the directory."""
    directory.mkdir(exist_ok=True)
    command = [sys.executable, "-S", "-c", COMMAND, directory, behavior]
    wrapper = ["sh", "-c", '"$@"; exit', "sh"] if behavior == "wrapped" else []
    program = ["-m", "food.foodctl"] if is_hurried else ["-c", UNHURRIED]
    argv = ["setsid", *(["--ctty"] if has_terminal else []), "env", "--default-signal", sys.executable, *program]
    with ExitStack() as stack:
        keyboard, terminal = pty.openpty()
        for descriptor in (keyboard, terminal):
            stack.callback(os.close, descriptor)
        arguments = Foodctl().arguments(*words, directory, *wrapper, *command)
        process = stack.enter_context(subprocess.Popen([*argv, *arguments], stdin=terminal))
        stack.callback(process.kill)
        stack.callback((directory / "may_finish").touch)
        yield Job(process, keyboard, directory)


def expected_signals(case: Case) -> list[int]:
    """Return the signals that the command must get. Where that is not the one that was sent, it is SIGTERM."""
    is_in_reach = case.target != "process" and (case.behavior != "leaves_group" or case.target == "service")
    is_passed_on = (case.has_grace or case.number not in (SIGINT, SIGTERM)) and case.behavior != "wrapped"
    first = [case.number] if is_in_reach or is_passed_on else []
    return [*first, SIGTERM] if not first or case.number == SIGUSR1 else first


def expected_status(case: Case) -> int:
    has_died = case.behavior in ("dies", "wrapped")
    if not case.has_grace and (case.number in (SIGINT, SIGTERM) or (case.number == SIGUSR1 and not has_died)):
        return 130  # a reload is followed by SIGTERM
    if not has_died:
        return CODE
    return -case.number if case.number in (SIGHUP, SIGINT, SIGTERM) or not case.has_grace else 128 + case.number


def play(food: Client, directory: Path, case: Case) -> None:
    grace = ["--grace", HOUR_S] if case.has_grace else []
    words = case.verb, "--ttl", HOUR_S, *grace
    with started(directory, case.behavior, *words, has_terminal=case.target == "terminal") as job:
        command = job.command_pid()
        job.send(case.number, case.target)
        if case.behavior != "dies":
            eventually("a signal", job.log)
            if case.number == SIGUSR1 and case.behavior != "wrapped":
                time.sleep(CLEANUP_S)
                assert job.log() == [SIGUSR1] and job.process.poll() is None
                job.send(SIGTERM)
            eventually("all signals", lambda: len(job.log()) >= len(expected_signals(case)))
            time.sleep(CLEANUP_S)
            assert food.get(str(directory)), "the lock was released during the cleanup"
            (directory / "may_finish").touch()
        eventually("the command's end", exited(command))
        assert job.process.wait(HANG_TIMEOUT_S) == expected_status(case)
        assert job.log() == ([] if case.behavior == "dies" else [*expected_signals(case), "finished"])
        assert food.get(str(directory)) is None


def sweep(food: Client, directory: Path, cases: list[Case]) -> None:
    with ThreadPoolExecutor(PARALLEL_RUNS) as pool:
        runs = {case: pool.submit(play, food, directory / str(at), case) for at, case in enumerate(cases)}
    failures = [f"{case}: {run.exception()!r}" for case, run in runs.items() if run.exception()]
    assert not failures, "\n".join(failures)


@only_long
def test_command_gets_a_signal_once_and_finishes_its_cleanup(food: Client, tmp_path: Path) -> None:
    cases = [
        Case(SIGINT, "terminal", "wrapped", False),
        Case(SIGTERM, "group", "cleans_up", True),
        Case(SIGTERM, "process", "dies", True, "elect"),
        Case(SIGHUP, "process", "cleans_up", False, "elect"),
    ]
    sweep(food, tmp_path, cases)


@only_long
@pytest.mark.parametrize("has_grace", [False, True])
def test_every_signal_target_and_behavior(food: Client, tmp_path: Path, has_grace: bool) -> None:
    verbs = itertools.cycle(("lock", "elect", "elect"))
    cases = [
        Case(number, target, behavior, has_grace, next(verbs))
        for number in (SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1)
        for target in ("process", "group", "terminal", "service")
        for behavior in ("cleans_up", "dies", "leaves_group", "wrapped")
        if target != "terminal" or number in KEYS
        # A shell that alone gets SIGINT keeps waiting for its child, as it does without a lock.
        if (number, target, behavior, has_grace) != (SIGINT, "process", "wrapped", True)
    ]
    sweep(food, tmp_path, cases)


@only_long
@pytest.mark.parametrize("start", ["--default-signal", "--ignore-signal", "--block-signal"])
def test_command_can_handle_any_signal_that_is_sent_to_foodctl(food: Client, tmp_path: Path, start: str) -> None:
    numbers = [SIGHUP, SIGQUIT, signal.SIGABRT, signal.SIGALRM, signal.SIGPWR, signal.SIGWINCH, signal.SIGRTMIN + 3]
    names = ",".join(str(int(number)) for number in numbers)
    source = f"""import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [{names}])
print(flush=True)
for _ in [{names}]:
    print(int(signal.sigwait([{names}])), flush=True)"""
    argv = ["env", f"{start}={names}", *Foodctl().argv("lock", "--ttl", HOUR_S, tmp_path, sys.executable, "-c", source)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, bufsize=0) as process, ExitStack() as stack:
        stack.callback(process.kill)
        process.stdout.readline()
        for number in numbers:
            process.send_signal(number)
            assert select.select([process.stdout], [], [], HANG_TIMEOUT_S)[0]
            assert process.stdout.readline() == b"%d\n" % number
        assert process.wait(HANG_TIMEOUT_S) == 0


@only_long
def test_hangup_releases_a_lock_that_has_no_command(food: Client, tmp_path: Path) -> None:
    argv = ["env", "--default-signal", *Foodctl().argv("lock", "--ttl", HOUR_S, tmp_path)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        process.send_signal(SIGHUP)
        assert process.wait(HANG_TIMEOUT_S) == -SIGHUP and food.get(str(tmp_path)) is None


@only_long
def test_grace_period_outlasts_the_ttl_and_ends_with_sigkill(food: Client, tmp_path: Path) -> None:
    grace_s = 2 * GRACE_S
    with started(tmp_path, "cleans_up", "elect", "--ttl", 6, "--grace", grace_s, is_hurried=True) as job:
        job.command_pid()
        began = time.monotonic()
        job.send(SIGTERM)
        assert job.process.wait(HANG_TIMEOUT_S) == 128 + SIGKILL and time.monotonic() - began >= grace_s
        assert job.log() == [SIGTERM] and food.get(str(tmp_path)) is None


@only_long
def test_command_that_outlives_ctrl_c_gets_sigterm_before_sigkill(food: Client, tmp_path: Path) -> None:
    with started(tmp_path, "cleans_up", "lock", "--ttl", HOUR_S, is_hurried=True) as job:
        job.command_pid()
        job.send(SIGINT, "terminal")
        assert job.process.wait(HANG_TIMEOUT_S) == 130 and job.log() == [SIGINT, SIGTERM]


@only_long
@pytest.mark.parametrize("target", ["process", "group"])
def test_grace_period_ends_with_the_lock(food: Client, tmp_path: Path, target: str) -> None:
    with started(tmp_path, "cleans_up", "elect", "--ttl", 6, "--grace", HOUR_S) as job:
        command = job.command_pid()
        job.send(SIGINT, target)
        eventually("the signal", job.log)
        food.delete(str(tmp_path))
        assert job.process.wait(HANG_TIMEOUT_S) == 6 and exited(command)() and job.log() == [SIGINT, SIGTERM]


@only_long
def test_stopping_a_waiter_with_grace_is_a_clean_stop(food: Client, tmp_path: Path) -> None:
    before = {*food.leases()}
    food.put(str(tmp_path), "another holder", lease=(lease := food.grant(HOUR_S)))
    with started(tmp_path, "cleans_up", "elect", "--grace", HOUR_S) as job:
        eventually("it waits", lambda: {*food.leases()} - before - {lease})
        job.send(signal.SIGTERM)
        assert job.process.wait(HANG_TIMEOUT_S) == -SIGTERM and not (tmp_path / "begun").exists()
