"""The stages of tests/run: what each one runs, which run in parallel, and the final result.

A run has a few parallel lanes, each of which runs its stages in order. If several lanes list a stage, they share its
files, so that no lane stays idle while another has a backlog.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import platform
import random
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path

import random_runs
from support.paths import ROOT
from support.process_tree import descendants
from support.records import StageRecords

RECORDS = ROOT / ".pytest_cache" / "runs"
PYTHON_IN_NAMESPACE = ROOT / "tests" / "support" / "python-apart"
PYTHON = sys.executable
CAN_MEASURE_COVERAGE = sys.version_info < (3, 15)  # as SlipCover's marker in pyproject.toml says
NO_TESTS_COLLECTED = 5  # pytest's exit code
PROCESSORS_MAX = 8  # each lane collects all tests of a stage, so more lanes would gain little
POLL_S, PROGRESS_S, STOP_TIMEOUT_S = 0.2, 2.0, 20.0
SAMPLE_S = 4.0  # a sample of the CPU time reads all of /proc
# Per-test timeout by depth: a test that takes longer is considered hung.
TEST_TIMEOUT_S = {"quick": 300, "plain": 300, "long": 900, "release": 14_400, "kubernetes": 1800, "machines": 2400}
FOOD_LONG = {"long": "yes", "release": "release"}


@dataclass(frozen=True)
class Stage:
    """The tests that pytest selects with `arguments`, or else `commands`."""

    name: str
    arguments: str = ""
    commands: tuple[str, ...] = ()  # Python modules with their arguments
    is_covered: bool = False
    has_own_network: bool = False  # so that lanes can use the same ports; needs root
    needs_root: bool = False
    is_shared: bool = False  # by the lanes that more than two processors add
    other_python: Path | None = None  # runs only the plain run's tests, at any depth


def cluster(name: str, markers: str) -> Stage:
    return Stage(name, f"tests/cluster -m '{markers}'", needs_root=True)


STYLE = Stage("style", commands=("ruff check .", "ruff format --check .", "mypy"))
QUICK = Stage("quick", "tests/unit tests/simulator tests/manual tests/compatibility -m 'quick and not not_quick'")
CORE = Stage("core", "tests/unit/core", is_covered=True)
UNIT_TESTS = "tests/unit --ignore=tests/unit/core tests/manual tests/harness tests/compatibility"
UNIT = Stage("unit", UNIT_TESTS, has_own_network=True, is_shared=True)
SIMULATOR = Stage("simulator", "tests/model tests/simulator tests/search tests/scores", is_shared=True)
PROCESS_TESTS = "tests/faults tests/processes --ignore=tests/processes/install"
PROCESSES = Stage("processes", f"{PROCESS_TESTS} -m 'not alone'", has_own_network=True, is_shared=True)
ALONE = Stage("alone", f"{PROCESS_TESTS} -m alone", has_own_network=True)
INSTALL = Stage("install", "tests/processes/install")  # pip needs the machine's network
THREE_NODES = cluster("three-nodes", "three_nodes and not alone")
TWO_NODES = cluster("two-nodes", "two_nodes and not alone")
DEFAULT_PAIR = cluster("default-pair", "default_pair and not alone")
OWN_CLUSTERS = cluster("own-clusters", "not (three_nodes or two_nodes or default_pair or kubernetes or alone)")
CLUSTER_ALONE = cluster("cluster-alone", "alone")
KUBERNETES = cluster("kubernetes", "kubernetes")
MACHINES = Stage("machines", "tests/machines -m machines", needs_root=True)
NEWEST_PYTHON = replace(
    PROCESSES,
    name="python-3.15",
    arguments=f"tests/unit tests/compatibility {PROCESSES.arguments}",
    other_python=ROOT / ".venv/3.15/bin/python",
)

# The lanes for two processors. Each lane that joins a stage collects its tests again, which for UNIT takes long.
LANES = {
    "style": [[STYLE]],
    "quick": [[STYLE], [QUICK]],
    "plain": [
        [THREE_NODES, TWO_NODES, PROCESSES, SIMULATOR],
        [DEFAULT_PAIR, OWN_CLUSTERS, PROCESSES, SIMULATOR, UNIT],
        [STYLE, INSTALL, CORE, PROCESSES, SIMULATOR],
        [UNIT, PROCESSES, SIMULATOR],  # the simulator never waits, so it keeps the cores busy until the end
    ],
    "long": [
        [THREE_NODES, OWN_CLUSTERS, PROCESSES],
        [DEFAULT_PAIR, TWO_NODES, OWN_CLUSTERS, PROCESSES],
        [INSTALL, PROCESSES, OWN_CLUSTERS],
        [STYLE, CORE, UNIT, SIMULATOR, PROCESSES, OWN_CLUSTERS],  # two clusters alone keep only one core busy
    ],
    "kubernetes": [[KUBERNETES]],
    "machines": [[MACHINES]],
}
LANES["release"] = [[*lane, NEWEST_PYTHON] for lane in LANES["long"]]
# These run once all lanes have finished. A cluster test that is marked `alone` must be a long one.
LAST_STAGES = {"plain": [ALONE], "long": [CLUSTER_ALONE, ALONE], "release": [CLUSTER_ALONE, ALONE]}


def lanes_for(depth: str, processors: int) -> list[list[Stage]]:
    """Return the lanes of a run, whose number is in proportion to the processors."""
    lanes = LANES[depth]
    count = max(1, len(lanes) * min(processors, PROCESSORS_MAX) // 2)
    if count < len(lanes):
        return [[stage for lane in lanes[first::count] for stage in lane] for first in range(count)]
    shared = [stage for stage in lanes[-1] if stage.is_shared]
    return [*lanes, *[shared] * (count - len(lanes))]


def commands(stage: Stage, depth: str, records: Path) -> list[list[str]]:
    """Return a stage's command lines."""
    if stage.commands:
        return [[PYTHON, "-m", *command.split()] for command in stage.commands]
    python = str(stage.other_python or PYTHON)
    launcher = [python]
    if stage.has_own_network and os.geteuid() == 0:
        launcher = ["env", f"FOOD_TEST_PYTHON={python}", str(PYTHON_IN_NAMESPACE)]
    if stage.other_python:
        launcher = ["env", "FOOD_LONG=no", *launcher]
    if stage.is_covered and CAN_MEASURE_COVERAGE:
        # Without this option, SlipCover patches private functions of pytest, only to measure the tests themselves.
        launcher += ["-m", "slipcover", "--dont-wrap-pytest"]
    options = ["-q", "--durations=5", f"--timeout={TEST_TIMEOUT_S[depth]}", f"--records={records / stage.name}"]
    return [[*launcher, "-m", "pytest", *options, *shlex.split(stage.arguments)]]


class StageRun:
    """One lane's share of a stage, running or finished."""

    def __init__(self, stage: Stage, depth: str, records: Path, lane: int) -> None:
        self.name, self.log = stage.name, records / f"{stage.name}.{lane}.log"
        self.records = StageRecords(records / stage.name)
        self.status: int | None = None
        self.passed_commands = 0
        self._runs_pytest = not stage.commands
        self.elapsed_s = self.cpu_s = 0.0
        self.began_s = time.monotonic()
        self._commands = commands(stage, depth, records)
        self.log.write_text("")
        self._start()

    def _start(self) -> None:
        self._seen_s = 0.0
        with self.log.open("a") as log:
            argv = self._commands.pop(0)
            # Linux may divide the CPUs among sessions, of which a cluster has many. So each stage gets its own.
            self.process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def poll(self) -> None:
        """Update the CPU time, and start the next command or record the result if the current one has exited.

        CPU time is sampled before reaping, because the processes of a powered-off node are never reaped.
        """
        exited = os.waitid(os.P_PID, self.process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if not exited and time.monotonic() - self.began_s < self.elapsed_s + SAMPLE_S:
            return
        seen_s = sum(descendants(self.process.pid).values())
        self.cpu_s += max(0.0, seen_s - self._seen_s)
        self._seen_s, self.elapsed_s = seen_s, time.monotonic() - self.began_s
        if not exited:
            return
        status = self.process.wait()
        if self._runs_pytest and status == NO_TESTS_COLLECTED:
            status = 0
        if not self._runs_pytest and not status:
            self.passed_commands += 1
        if self._commands and not status:
            self._start()
            return
        self.status = status

    def fail_if_unfinished(self) -> None:
        """Fail if the stage, which all lanes have left, has not run all its tests. A test can exit with status 0."""
        if self._runs_pytest and not self.status and (why := self._why_unfinished()):
            self.status = 1
            with self.log.open("a") as log:
                print(f"\n!! {why}", file=log)

    def _why_unfinished(self) -> str:
        selected = self.records.selected_count()
        if selected is None:
            return "pytest exited before it had collected the tests"
        if selected == 0 and not os.environ.get("PYTEST_ADDOPTS"):  # otherwise its guarantees would go untested
            return "the stage selects no test: correct the tests' marks, or remove the stage from tests/stages.py"
        if files := self.records.unfinished_files():
            return f"pytest exited before the end of {', '.join(files)}"
        return ""

    def progress(self) -> str:
        if self.records.failed.exists():
            return f"{self.name} (FAILING)"
        passed = self.records.passed_tests()
        return f"{self.name} ({len(passed)} passed)" if passed else self.name

    def stop(self) -> None:
        """Stop the stage: first with SIGINT, which lets pytest tear down its clusters, then with SIGKILL."""
        for number in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_TIMEOUT_S)


class StageResult:
    """The outcome of a stage, over the lanes that shared it. A command counts as one test."""

    def __init__(self, shares: list[StageRun]) -> None:
        records = shares[0].records
        self.name = shares[0].name
        self.failed_logs = [share.log for share in shares if share.status]
        self.passed = len(records.passed_tests()) + sum(share.passed_commands for share in shares)
        self.skip_reasons = list(records.tests_with("skipped").values())
        self.failed = len(records.tests_with("failed"))
        if self.failed_logs and not self.failed:  # a command, the coverage, or pytest itself
            self.failed = 1
        ended_s = max(share.began_s + share.elapsed_s for share in shares)
        self.elapsed_s = ended_s - min(share.began_s for share in shares)
        self.cpu_s = sum(share.cpu_s for share in shares)

    def report(self) -> str:
        """Return the stage's line, followed by its output if it failed. Return "" if it had no test."""
        counts = {"passed": self.passed, "failed": self.failed, "skipped": len(self.skip_reasons)}
        tests = ", ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
        if not tests:
            return ""
        verdict = "FAILED" if self.failed else "ok"
        text = f"{self.name:<13} {verdict:<6} {self.elapsed_s:4.0f} s, {self.cpu_s:4.0f} s of CPU time: {tests}\n"
        for log in self.failed_logs:
            text += f"-- {os.path.relpath(log)}\n{log.read_text(errors='replace').rstrip()}\n\n"
        return text


def show_progress(text: str) -> None:
    """Replace the terminal's current line. A log file gets no progress."""
    if sys.stdout.isatty():
        print(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}", end="", flush=True)


def run(lanes: list[list[Stage]], depth: str, records: Path) -> list[StageResult]:
    """Run the lanes in parallel, and report each stage once all lanes have left it."""
    lanes = [list(lane) for lane in lanes]
    running: dict[int, StageRun] = {}
    finished: dict[str, list[StageRun]] = {}
    results: list[StageResult] = []
    last_progress_s = 0.0
    try:
        while running or any(lanes):
            for number, lane in enumerate(lanes):
                while lane and number not in running:
                    stage = lane.pop(0)
                    if stage.name not in finished:  # otherwise its files are all taken
                        running[number] = StageRun(stage, depth, records, number)
            time.sleep(POLL_S)
            for number, share in list(running.items()):
                share.poll()
                if share.status is None:
                    continue
                finished.setdefault(share.name, []).append(running.pop(number))
                if all(other.name != share.name for other in running.values()):
                    share.fail_if_unfinished()
                    results.append(StageResult(finished[share.name]))
                    show_progress("")
                    print(results[-1].report(), end="", flush=True)
            if sys.stdout.isatty() and time.monotonic() - last_progress_s > PROGRESS_S:
                last_progress_s = time.monotonic()
                show_progress(f"running {', '.join(sorted({share.progress() for share in running.values()}))}")
    finally:
        show_progress("")
        for share in running.values():
            share.stop()
    return results


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/run")
    depths = parser.add_mutually_exclusive_group()
    for option in ("--style", "--quick", "--long", "--release", "--kubernetes", "--machines", "--etcd-suite"):
        depths.add_argument(option, dest="depth", action="store_const", const=option.lstrip("-"))
    depths.add_argument("--random", type=float, metavar="MINUTES")
    parser.add_argument("--fast", action="store_true")
    parser.add_argument("--resume", action="store_true")
    parser.add_argument("--case", default="")
    parser.set_defaults(depth="plain")
    args = parser.parse_args()
    if args.random is not None:
        if not 0 < args.random < float("inf") or args.resume:
            parser.error(f"--random={args.random:g} needs a number of minutes above 0, and no --resume")
        if os.geteuid() != 0 and not args.fast:
            parser.error("--random needs root for the real cluster: run it as root, or add --fast")
    return args


def prepare_run(depth: str, resume: bool) -> Path:
    """Set the tests' environment, and return the directory for the run's records."""
    records = RECORDS / depth
    os.environ |= {"FOOD_LONG": FOOD_LONG.get(depth, "no"), "FOOD_KUBERNETES": "yes" if depth == "kubernetes" else "no"}
    if not resume:
        from support.long import SEED  # which depends on FOOD_LONG

        shutil.rmtree(records, ignore_errors=True)
        records.mkdir(parents=True)
        (records / "seed").write_text(str(SEED))
    elif not (records / "seed").exists():
        sys.exit(f"there is no {depth} run to resume: omit --resume")
    os.environ["FOOD_SEED"] = (records / "seed").read_text()
    libraries = f"pyzmq {version('pyzmq')}, msgpack {version('msgpack')}"
    setup = f"Python {platform.python_version()}, {libraries}, FOOD_SEED={os.environ['FOOD_SEED']}"
    print(f"{setup}; logs in {os.path.relpath(records)}", flush=True)
    return records


def main() -> int:
    args, began_s = parse_arguments(), time.monotonic()
    if args.depth == "etcd-suite":  # Go's tests, which pytest cannot run
        os.execv(PYTHON, [PYTHON, str(ROOT / "tests" / "etcd_suite" / "run"), *["--resume"] * args.resume])
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell starts background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    if args.random:
        os.environ["FOOD_SEED"] = os.environ.get("FOOD_SEED") or str(random.randrange(1 << 24))
        records = prepare_run("random", resume=False)
        return random_runs.main(args.random, int(os.environ["FOOD_SEED"]), records, has_lab=not args.fast)
    records = prepare_run(args.depth, args.resume)
    lanes = lanes_for(args.depth, len(os.sched_getaffinity(0)))
    if args.case:
        os.environ["PYTEST_ADDOPTS"] = shlex.join(["-k", args.case])
    last_stages = LAST_STAGES.get(args.depth, [])
    stages = dict.fromkeys(stage for lane in (*lanes, last_stages) for stage in lane)
    for stage in stages:
        stage_records = StageRecords(records / stage.name)
        stage_records.start_run()
        if stage.is_covered:  # coverage needs all its tests in one run
            stage_records.passed.unlink(missing_ok=True)
    skipped = [stage for stage in stages if stage.needs_root and (args.fast or os.geteuid() != 0)]
    if os.geteuid() != 0 and args.depth != "quick":  # without network namespaces, lanes would share ports
        lanes = [[stage for stage in stages if stage not in last_stages]]
    *lanes, last_lane = ([stage for stage in lane if stage not in skipped] for lane in (*lanes, last_stages))
    resume_command = " ".join(["tests/run", *(arg for arg in sys.argv[1:] if arg != "--resume"), "--resume"])
    try:
        results = run(lanes, args.depth, records) + run([last_lane], args.depth, records)
    except KeyboardInterrupt:
        print(f"!! INTERRUPTED. To resume: {resume_command}")
        return 130
    passed = sum(result.passed for result in results)
    failed = sum(result.failed for result in results)
    errors = []
    if failed:
        names = ", ".join(result.name for result in results if result.failed)
        errors.append(f"FAILED: {names}. To repeat only what failed: {resume_command}")
    if skipped and not args.fast:
        errors.append("The real-cluster tests DID NOT RUN: they need root. Run as root, or add --fast to omit them.")
    elif not passed and not failed:
        errors.append("NO TEST RAN: the options select none, or all were skipped.")
    for note in notes(args, results):
        print(f"note: {note}")
    for error in errors:
        print(f"!! {error}")
    cpu_s = sum(result.cpu_s for result in results)
    print(f"{passed} passed, {failed} failed in {time.monotonic() - began_s:.0f} s, {cpu_s:.0f} s of CPU time")
    return 1 if errors else 0


def notes(args: argparse.Namespace, results: list[StageResult]) -> list[str]:
    """Return what the run has left out, so that nobody takes it for a complete one."""
    reasons = Counter(reason for result in results for reason in result.skip_reasons)
    found = [f"{count} skipped: {reason}" for reason, count in reasons.most_common()]
    if not CAN_MEASURE_COVERAGE and any(result.name == CORE.name for result in results):
        found.append("the core's coverage was not measured, because SlipCover needs Python 3.14 or older")
    if args.depth in ("style", "quick", "kubernetes", "machines"):
        found.append(f"--{args.depth} omits most tests")
    if args.fast:
        found.append("--fast omits the tests on a real cluster")
    if args.resume:
        found.append("--resume also counts the tests that passed in earlier runs")
    if options := os.environ.get("PYTEST_ADDOPTS"):
        found.append(f"PYTEST_ADDOPTS={options} may have deselected tests")
    return found


if __name__ == "__main__":
    sys.exit(main())
