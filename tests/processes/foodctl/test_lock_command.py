"""The command of `foodctl lock` and `elect`: it never runs beside the next holder, and otherwise runs as from a shell.

All processes of the command share one flock. The next holder must find it free, and the command must never find it
taken.
"""

from __future__ import annotations

import fcntl
import itertools
import json
import os
import pty
import select
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import NamedTuple

import pytest
from support.daemons import Cluster, client, serving
from support.foodctl import Foodctl
from support.long import RELEASE
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually, exited

from food import Client

PORT = 20_160
TTL_S = 4
PARALLEL_RUNS = 5  # beside other tests, more would starve the daemon until the leases expire
FOODCTL = Foodctl()  # the fixture `environment` gives it the endpoints
# The descendants ignore what a terminal sends, have a session of their own, have lost their parent, or keep forking.
FAMILY = """cd "$1"; exec 9>>busy
flock -n 9 || touch overlap
stubborn='trap "" HUP INT QUIT TERM; echo $$ >>pids; exec sleep 600'
sh -c "$stubborn" &
(setsid sh -c "$stubborn" &)
setsid sh -c 'trap "" TERM; echo $$ >>pids; while sleep 0.5; do :; done' &
until [ -e pids ] && [ $(wc -l <pids) -ge 3 ]; do sleep 0.05; done
echo $PPID >supervisor; touch begun
"""
HARMLESS = {signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH, signal.SIGPIPE, signal.SIGXFSZ}
AT_EVERY_POINT = (signal.SIGINT, signal.SIGKILL, signal.SIGSTOP)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with serving(1, PORT) as started:
        yield started


@pytest.fixture
def food(cluster: Cluster) -> Iterator[Client]:
    with client(cluster) as opened:
        yield opened


@pytest.fixture(autouse=True)
def environment(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOOD_ENDPOINTS", ",".join(cluster.endpoints))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


def is_busy(directory: Path) -> bool:
    with open(directory / "busy", "a") as file, suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return False
    return True


def is_stopped(pid: int) -> bool:
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


@contextmanager
def running(argv: list[str], directory: Path, **keywords) -> Iterator[subprocess.Popen]:
    """Start a program as a shell starts a job. Afterwards, kill it and what is left of FAMILY in the directory."""
    with subprocess.Popen(argv, **{"process_group": 0, "stdin": subprocess.DEVNULL} | keywords) as process:
        try:
            yield process
        finally:
            kill_job(process, directory)


def kill_job(process: subprocess.Popen | ForkedFoodctl, directory: Path) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    if is_busy(directory) and (directory / "pids").exists():
        for pid in (directory / "pids").read_text().split():
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


@contextmanager
def next_holder(food: Client, directory: Path) -> Iterator[None]:
    """Take the lock that is named like the directory, and assert that no command runs until the block has ended."""
    with (
        food.lease(HOUR_S) as lease,
        food.lock(str(directory), lease, wait_s=HANG_TIMEOUT_S),
        open(directory / "busy", "a") as busy,
    ):
        assert not is_busy(directory), "the command's processes run beside the next holder"
        fcntl.flock(busy, fcntl.LOCK_EX)
        yield
        assert not (directory / "overlap").exists(), "the command was started beside the next holder"


# --- Signals ---


class Case(NamedTuple):
    verb: str
    number: int
    target: str  # process or group
    point: str = ""  # by default, the signal is sent once the command runs


class ForkedFoodctl:
    """A foodctl that an idle `launcher` (interrupted_foodctl.py) forks."""

    def __init__(self, launcher: subprocess.Popen[bytes], arguments: list[object]):
        launcher.stdin.write(f"{json.dumps([*map(str, arguments)])}\n".encode())
        self._output, self.returncode = launcher.stdout, None
        self.pid = int(self._output.readline())

    def poll(self, timeout_s: float = 0.0) -> int | None:
        """Return the exit code, or None if foodctl does not exit within the timeout."""
        if self.returncode is None and select.select([self._output], [], [], timeout_s)[0]:
            self.returncode = int(self._output.readline())
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


class Launchers:
    """A pool of interrupted_foodctl.py processes, which grows on demand. They exit when `stack` is closed."""

    def __init__(self, stack: ExitStack):
        self._stack, self._idle = stack, SimpleQueue()

    @contextmanager
    def running(self, arguments: list[object], directory: Path) -> Iterator[ForkedFoodctl]:
        """Fork a foodctl. Afterwards, kill it and what is left of FAMILY in the directory."""
        try:
            launcher = self._idle.get_nowait()
        except Empty:
            argv = [sys.executable, Path(__file__).with_name("interrupted_foodctl.py")]
            launcher = subprocess.Popen(argv, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._stack.enter_context(launcher)
        process = ForkedFoodctl(launcher, arguments)
        try:
            yield process
        finally:
            kill_job(process, directory)
            if process.poll(HANG_TIMEOUT_S) is not None:
                self._idle.put(launcher)


@pytest.fixture(scope="module")
def launchers() -> Iterator[Launchers]:
    with ExitStack() as stack:
        yield Launchers(stack)


def play(food: Client, launchers: Launchers, directory: Path, case: Case) -> None:
    """Signal foodctl, and assert the invariant. Points that come later are reached by first sending it SIGTERM."""
    directory.mkdir()
    arguments = [directory, case.point, case.number, case.target]
    arguments += [case.verb, "--ttl", TTL_S, directory, "sh", "-c", f"{FAMILY}wait", "sh", directory]
    signaled = (directory / "signaled").exists
    with launchers.running(arguments, directory) as process:
        eventually("the start", lambda: (directory / "begun").exists() or signaled() or process.poll() is not None)
        assert (directory / "begun").exists() or signaled(), f"foodctl exited with {process.returncode}"
        if not case.point:
            os.kill(-process.pid if case.target == "group" else process.pid, case.number)
        elif not signaled():
            process.send_signal(signal.SIGTERM)
        with next_holder(food, directory):
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGCONT)
            process.poll(1)  # a resumed foodctl gets time to do something wrong

            def has_ended() -> bool:
                process.send_signal(signal.SIGTERM)
                process.send_signal(signal.SIGCONT)  # the point may be on its way out
                return process.poll() is not None

            eventually("foodctl ends", has_ended)
    assert process.returncode not in (0, 1, 3), "the exit code says that the command succeeded, or did not run"


def sweep(food: Client, launchers: Launchers, directory: Path, cases: list[Case]) -> None:
    with ThreadPoolExecutor(PARALLEL_RUNS) as pool:
        runs = {case: pool.submit(play, food, launchers, directory / str(at), case) for at, case in enumerate(cases)}
    assert not {case: run.exception() for case, run in runs.items() if run.exception()}


def test_command_ends_before_the_next_holder_begins(food: Client, launchers: Launchers, tmp_path: Path) -> None:
    cases = [
        Case("lock", signal.SIGHUP, "process"),
        Case("elect", signal.SIGKILL, "group"),
        Case("elect", signal.SIGSTOP, "process"),
        Case("lock", signal.SIGTSTP, "group"),
        Case("lock", signal.SIGINT, "group"),
    ]
    sweep(food, launchers, tmp_path, cases)


@only_long
def test_no_signal_lets_the_command_outlive_the_lock(food: Client, launchers: Launchers, tmp_path: Path) -> None:
    """Only the first and the last real-time signal have names. --release also sends those between them."""
    numbers = sorted((signal.valid_signals() if RELEASE else {*signal.Signals}) - HARMLESS)
    verbs = itertools.cycle(("lock", "elect", "elect"))
    cases = [Case(next(verbs), int(number), to) for number in numbers for to in ("process", "group")]
    sweep(food, launchers, tmp_path, cases)


@only_long
@pytest.mark.parametrize("number", AT_EVERY_POINT, ids=lambda number: number.name)
def test_no_moment_lets_the_command_outlive_the_lock(
    food: Client, launchers: Launchers, tmp_path: Path, number: int
) -> None:
    """With --long the signals take turns at the points. With --release each is sent at every point."""
    play(food, launchers, tmp_path / "record", Case("lock", 0, "process", "record"))
    points = sorted({*(tmp_path / "record/points").read_text().split()})
    assert {point.partition(":")[0] for point in points} == {
        "coordination.py",
        "processes.py",
        "signal_detector.py",
        "supervisor.py",
    }
    cases = []
    for point in points:
        # The line decides, because some points depend on timing, and would shift those behind them.
        turn, signal_turn = divmod(int(point.partition(":")[2]), len(AT_EVERY_POINT))
        if RELEASE or AT_EVERY_POINT[signal_turn] == number:
            cases.append(Case(("lock", "elect")[turn // 2 % 2], number, ("process", "group")[turn % 2], point))
    sweep(food, launchers, tmp_path, cases)


@only_long
@pytest.mark.parametrize(("number", "code"), [(signal.SIGKILL, 4), (signal.SIGTERM, 130)])
def test_signal_to_the_supervisor_ends_the_command(food: Client, tmp_path: Path, number: int, code: int) -> None:
    argv = FOODCTL.argv("lock", "--ttl", HOUR_S, tmp_path, "sh", "-c", f"{FAMILY}wait", "sh", tmp_path)
    # The shell leaves foodctl a child that has nothing to do with the command.
    shell = ["sh", "-c", f'sleep 600 & echo $! >{tmp_path}/unrelated; exec "$@"', "sh", *argv]
    with running(shell, tmp_path) as process:
        eventually("the start", (tmp_path / "begun").exists)
        supervisor = int((tmp_path / "supervisor").read_text())
        names = Path(f"/proc/{supervisor}/cmdline").read_text() + Path(f"/proc/{supervisor}/comm").read_text()
        os.kill(supervisor, number)
        with next_holder(food, tmp_path):
            assert process.wait(HANG_TIMEOUT_S) == code
        os.kill(int((tmp_path / "unrelated").read_text()), signal.SIGKILL)  # raises if it was killed
    assert "food" not in names and "python" not in names, "killing foodctl by name would kill the supervisor, too"


@only_long
def test_children_of_a_killed_command_end_before_the_release(food: Client, tmp_path: Path) -> None:
    argv = FOODCTL.argv("lock", "--ttl", HOUR_S, tmp_path, "sh", "-c", f"{FAMILY}kill -KILL $$", "sh", tmp_path)
    with running(argv, tmp_path) as process:
        eventually("the start", (tmp_path / "begun").exists)
        with next_holder(food, tmp_path):
            assert process.wait(HANG_TIMEOUT_S) == 128 + signal.SIGKILL


@only_long
def test_terminal_input_ctrl_z_and_ctrl_c(food: Client, tmp_path: Path) -> None:
    echo_lines = 'echo $$ >command; echo rea""dy; while read line; do echo "got $line"; done'
    (tmp_path / "script").write_text(FAMILY + echo_lines)
    with ExitStack() as stack:
        keyboard, terminal = pty.openpty()
        for descriptor in (keyboard, terminal):
            stack.callback(os.close, descriptor)
        shell = ["setsid", "--ctty", "env", "--default-signal", "HISTFILE=", "bash", "--norc", "--noediting", "-i"]
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        stack.enter_context(running(shell, tmp_path, process_group=None, **streams))
        screen = bytearray()

        def press(keys: str, expected: str) -> None:
            def is_shown() -> bool:
                while select.select([keyboard], [], [], 0)[0]:
                    screen.extend(os.read(keyboard, 4096))
                return expected.encode() in screen

            screen.clear()
            os.write(keyboard, keys.encode())
            eventually(f"{expected!r} after {keys!r}", is_shown)

        def start(ttl_s: int) -> None:
            argv = FOODCTL.argv("lock", "--ttl", ttl_s, tmp_path, "sh", tmp_path / "script", tmp_path)
            press(f"{shlex.join(argv)}\n", "ready")

        press("PS1='code=$?.'\n", "code=0.")
        start(HOUR_S)
        press("one\n", "got one")
        press("\x1a", "code=148.")
        # The shell prompts as soon as foodctl has stopped. Until the command has too, its pending read takes a key.
        eventually("a stopped command", lambda: is_stopped(int((tmp_path / "command").read_text())))
        press("fg\n", "script")
        press("two\n", "got two")
        press("\x03", "code=130.")
        assert food.get(str(tmp_path)) is None and not is_busy(tmp_path)

        (tmp_path / "pids").unlink()
        start(TTL_S)
        press("\x1a", "code=148.")
        with next_holder(food, tmp_path):
            press("fg\n", "code=6.")


@only_long
def test_files_may_be_replaced_while_foodctl_runs(food: Client, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "food", tmp_path / "library/food")
    food.put(str(tmp_path), "not a lock")
    argv = FOODCTL.argv("elect", "--ttl", TTL_S, tmp_path, "sh", "-c", f"{FAMILY}wait", "sh", tmp_path)
    where = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(tmp_path / "library")}}
    with running(argv, tmp_path, stderr=subprocess.PIPE, text=True, **where) as process:
        assert str(tmp_path)[:20] in process.stderr.readline()  # it waits
        shutil.rmtree(tmp_path / "library")
        for _ in range(2):  # the second term needs a new supervisor
            food.delete(str(tmp_path))
            eventually("the start", (tmp_path / "begun").exists)
            (tmp_path / "begun").unlink()
        process.kill()
        with next_holder(food, tmp_path):
            pass


# --- What the command inherits and leaves behind ---


def test_command_inherits_what_it_would_from_a_shell_and_may_leave_a_daemon(food: Client, tmp_path: Path) -> None:
    script = tmp_path / "script"  # without #!
    script.write_text(
        "ls /proc/self/fd; cat /dev/fd/7; grep -E '^Sig(Blk|Ign)' /proc/self/status; ps -o pgid=,sid= $$\n"
        f"exec 9>>{tmp_path}/busy; flock -s 9; sleep 600 >/dev/null & echo $! >>{tmp_path}/pids; exit 7"
    )
    script.chmod(0o755)
    locked = shlex.join(FOODCTL.argv("lock", tmp_path, script))
    shell = f"trap '' HUP INT; for c in {shlex.quote(locked)} {script}; do eval $c 7<<<text <&-; echo $?; echo =; done"
    with running(["bash", "-c", shell], tmp_path, stdout=subprocess.PIPE, text=True) as process:
        under_lock, direct, _ = process.communicate(timeout=HANG_TIMEOUT_S)[0].split("=\n")
        assert under_lock == direct and "text\n" in direct and direct.endswith("\n7\n")
        daemon = int((tmp_path / "pids").read_text().split()[0])
        assert not exited(daemon)() and food.get(str(tmp_path)) is None


@pytest.mark.parametrize(
    "settings",
    [
        ["--ignore-signal=TERM,CHLD,USR1", "--block-signal=HUP,TERM"],
        pytest.param(["LC_CTYPE=C"], marks=only_long),
        pytest.param(["LC_CTYPE=", "LANG=missing"], marks=only_long),
        pytest.param(["LC_CTYPE=C.UTF-8", "not-a-name=\udcff"], marks=only_long),
    ],
)
def test_command_inherits_the_signal_state_and_the_environment(tmp_path: Path, settings: list[str]) -> None:
    def seen(*wrapper: str) -> list[bytes]:
        kept = [f"{name}={value}" for name, value in os.environ.items() if name.startswith(("FOOD_", "PYTHONPATH"))]
        command = ["grep", "-haz", "", "/proc/self/environ", "/proc/self/status"]
        argv = ["env", "-i", "--default-signal", *settings, *kept]
        output = subprocess.check_output([*argv, *wrapper, *command], timeout=HANG_TIMEOUT_S)
        *variables, status, _ = output.split(b"\0")
        signals = [line for line in status.splitlines() if line.startswith((b"SigBlk", b"SigIgn"))]
        return [one for one in variables if not one.startswith(b"FOOD_TOKEN=")] + signals

    assert seen(*FOODCTL.argv("lock", tmp_path)) == seen()


@only_long
def test_command_takes_over_the_sockets_of_systemd(tmp_path: Path) -> None:
    argv = FOODCTL.argv("lock", tmp_path, "sh", "-c", 'test "$LISTEN_PID $WATCHDOG_PID" = "$$ 1"')
    with running(["sh", "-c", 'LISTEN_PID=$$ WATCHDOG_PID=1 exec "$@"', "sh", *argv], tmp_path) as process:
        assert process.wait(HANG_TIMEOUT_S) == 0


@only_long
def test_children_of_a_command_that_exits_after_a_signal_end_before_the_release(food: Client, tmp_path: Path) -> None:
    argv = FOODCTL.argv(
        "lock", "--ttl", HOUR_S, tmp_path, "sh", "-c", f"trap 'exit 7' USR1; {FAMILY}wait", "sh", tmp_path
    )
    with running(argv, tmp_path) as process:
        eventually("the start", (tmp_path / "begun").exists)
        process.send_signal(signal.SIGUSR1)
        with next_holder(food, tmp_path):
            assert process.wait(HANG_TIMEOUT_S) == 7


@only_long
@pytest.mark.parametrize(
    ("shell", "code"),
    [
        ('"$@" no-such-program', 127),
        ('"$@" /', 126),
        ('"$@" sh -c "exit 7" <&- >&- 2>&-', 7),
        ('env --ignore-signal=CHLD "$@" sh -c "exit 7"', 7),
        ('"$@" "$@"-inner sh -c "exit 7"', 7),
    ],
)
def test_exit_code_is_that_of_the_command(tmp_path: Path, shell: str, code: int) -> None:
    with running(["sh", "-c", shell, "sh", *FOODCTL.argv("lock", tmp_path)], tmp_path) as process:
        assert process.wait(HANG_TIMEOUT_S) == code


# --- Holding and releasing ---


def start(*words: object) -> subprocess.Popen[str]:
    """Start foodctl with SIGINT's default action. A shell that starts the tests in the background may ignore it."""
    argv = ["env", "--default-signal=INT", *FOODCTL.argv(*words)]
    return subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@only_long
def test_each_holder_has_its_own_token_and_leaves_nothing(food: Client) -> None:
    before = {*food.leases()}
    holders = [
        start("lock", "--ttl", HOUR_S, "backup", "--", "sh", "-c", "echo $FOOD_TOKEN; sleep 0.3; exit 7") for _ in "ab"
    ]
    outputs = [process.communicate(timeout=HANG_TIMEOUT_S) for process in holders]
    assert [process.returncode for process in holders] == [7, 7] and outputs[0][0] != outputs[1][0], outputs
    assert food.get("backup") is None and {*food.leases()} <= before


def test_terminated_foodctl_releases_the_lock_after_its_command_has_ended(food: Client) -> None:
    holder = start("lock", "--ttl", HOUR_S, "--name", "host1", "backup", "sh", "-c", "echo $$; exec sleep 600")
    pid = int(holder.stdout.readline())
    assert "host1" in FOODCTL("--output", "json", "lock", "--wait", "0", "backup", "true", code=1).json()["error"]
    holder.terminate()
    holder.communicate(timeout=HANG_TIMEOUT_S)
    assert exited(pid)() and food.get("backup") is None


def test_ctrl_c_is_a_normal_exit_without_a_command(food: Client) -> None:
    watcher = start("watch", "backup", "--after", food.revision())
    holder = start("--output", "json", "lock", "backup")
    shown = json.loads(holder.stdout.readline())
    assert shown["key"] == "backup" and watcher.stdout.readline().startswith(f"{shown['token']}  backup = ")
    for process in (holder, watcher):
        process.send_signal(signal.SIGINT)
        assert (process.communicate(timeout=HANG_TIMEOUT_S)[1], process.returncode) == ("", 0)
    assert food.get("backup") is None


@only_long
def test_elect_runs_the_command_again_after_a_lost_term(food: Client) -> None:
    process = start("elect", "--ttl", "1", "--name", "host1", "mailer", "sh", "-c", "echo up; exec sleep 600")
    assert process.stdout.readline() == "up\n"
    food.delete("mailer")
    assert process.stdout.readline() == "up\n"
    assert eventually("the key", lambda: food.get("mailer")).text == "host1"
    process.terminate()
    assert "mailer" in process.communicate(timeout=HANG_TIMEOUT_S)[1]


# --- Waiting ---


@only_long
@pytest.mark.parametrize("wait", [[], ["--wait", HOUR_S]])
def test_waiter_takes_a_new_lease(food: Client, tmp_path: Path, wait: list[object]) -> None:
    before = {*food.leases()}
    food.put(str(tmp_path), "not a lock")
    argv = FOODCTL.argv("lock", "--ttl", HOUR_S, *wait, tmp_path, "sh", "-c", "exit 7")
    with running(argv, tmp_path, stderr=subprocess.PIPE) as process:
        assert process.stderr.readline()
        [lease] = {*food.leases()} - before
        food.revoke(lease)
        food.delete(str(tmp_path))
        assert process.wait(HANG_TIMEOUT_S) == 7


@only_long
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 130), (signal.SIGHUP, -signal.SIGHUP)])
def test_signal_ends_a_waiter(food: Client, tmp_path: Path, number: int, code: int) -> None:
    food.put(str(tmp_path), "not a lock")
    argv = ["env", "--default-signal", *FOODCTL.argv("lock", tmp_path, "true")]
    with running(argv, tmp_path, stderr=subprocess.PIPE) as process:
        assert process.stderr.readline()
        process.send_signal(number)
        assert process.wait(HANG_TIMEOUT_S) == code
