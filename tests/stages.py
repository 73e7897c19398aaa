"""The stages of tests/run: what each one runs, which run in parallel, and the final result.

A run has a few parallel lanes. Each runs its stages in order, and all have the same priority, so none starves. Cluster
and process tests mostly wait, so the CPU-bound stages can share a lane.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from support.paths import ROOT
from support.process_tree import descendants

RECORDS = ROOT / ".pytest_cache" / "runs"
PYTHON_IN_NAMESPACE = ROOT / "tests" / "support" / "python-apart"
PYTHON = sys.executable
POLL_S, PROGRESS_S, STOP_TIMEOUT_S = 1.0, 300.0, 20.0
# Per-test timeout by depth: a test that takes longer is considered hung.
TEST_TIMEOUT_S = {"quick": 600, "plain": 900, "long": 1800, "release": 14_400, "kubernetes": 1800, "machines": 2400}
FOOD_LONG = {"long": "yes", "release": "release"}
NO_TESTS = 5  # pytest's exit code


@dataclass(frozen=True)
class Stage:
    """A group of tests selected by `markers`, followed by `commands`.

    `folders` only speeds up collection. A stage without markers runs only its commands.
    """

    name: str
    markers: str = ""
    folders: tuple[str, ...] = ()
    commands: tuple[str, ...] = ()  # Python modules with their arguments, to run after the tests
    covered: bool = False
    workers: int = 0  # xdist workers, each in its own network namespace; needs root


def cluster(name: str, markers: str) -> Stage:
    return Stage(name, markers, ("tests/cluster",))


STYLE = Stage("style", commands=("ruff check .", "ruff format --check .", "mypy"))
QUICK = Stage("quick", "quick and not not_quick", ("tests/unit", "tests/simulator", "tests/compatibility"))
CORE = Stage("core", "core", ("tests/unit/core", "tests/simulator"), ("coverage report",), covered=True)
MODULES = Stage("modules", "modules")
SIMULATOR = Stage("simulator", "simulator")
PROCESSES = Stage("processes", "processes", workers=3)
THREE_NODES = cluster("three-nodes", "three_nodes")
TWO_NODES = cluster("two-nodes", "two_nodes")
OWN_CLUSTERS = cluster("own-clusters", "cluster and not (three_nodes or two_nodes or kubernetes)")
DOCTOR = cluster("doctor", f"{OWN_CLUSTERS.markers} and doctor")
OTHER_CLUSTERS = cluster("own-clusters", f"{OWN_CLUSTERS.markers} and not doctor")
KUBERNETES = cluster("kubernetes", "kubernetes")
MACHINES = Stage("machines", "machines", ("tests/machines",))

CPU_BOUND = [STYLE, CORE, MODULES, SIMULATOR]
LANES = {
    "quick": [[STYLE], [QUICK]],
    "plain": [[STYLE, MODULES], [PROCESSES], [THREE_NODES, OWN_CLUSTERS, SIMULATOR], [TWO_NODES, CORE]],
    "long": [CPU_BOUND, [THREE_NODES, DOCTOR], [PROCESSES, TWO_NODES], [OTHER_CLUSTERS]],
    "kubernetes": [[KUBERNETES]],
    "machines": [[MACHINES]],
}
LANES["release"] = LANES["long"]


def commands(stage: Stage, depth: str, passed: Path) -> list[list[str]]:
    """Return a stage's command lines. The file `passed` lists the tests that need not run again."""
    found = [[PYTHON, "-m", *command.split()] for command in stage.commands]
    if not stage.markers:
        return found
    pytest = [
        "-m",
        "pytest",
        "-q",
        "--durations=5",
        f"--timeout={TEST_TIMEOUT_S[depth]}",
        "-m",
        stage.markers,
        *stage.folders,
    ]
    if stage.covered:  # coverage needs all its tests in one run
        return [[PYTHON, "-m", "coverage", "run", *pytest], *found]
    if stage.workers and os.geteuid() == 0:
        pytest += [
            "--dist=loadfile",
            "--max-worker-restart=0",
            f"--tx={stage.workers}*popen//python={PYTHON_IN_NAMESPACE}",
        ]
    return [[PYTHON, *pytest, f"--passed={passed}"], *found]


class StageRun:
    """A stage that is running or has finished."""

    def __init__(self, stage: Stage, depth: str, records: Path) -> None:
        self.name = stage.name
        self.log, self.done = records / f"{stage.name}.log", records / f"{stage.name}.done"
        self.passed, self.failed = records / f"{stage.name}.passed", records / f"{stage.name}.failed"
        self.failed.unlink(missing_ok=True)
        self.status: int | None = None
        self.elapsed_s = self.cpu_s = 0.0
        self._began_s = time.monotonic()
        self._resumed = self.passed.exists()
        self._commands = commands(stage, depth, self.passed)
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
        seen_s = sum(descendants(self.process.pid).values())
        self.cpu_s += max(0.0, seen_s - self._seen_s)
        self._seen_s, self.elapsed_s = seen_s, time.monotonic() - self._began_s
        if not exited:
            return
        status = self.process.wait()
        if status == NO_TESTS and self._resumed:
            status = 0
        if self._commands and not status:
            self._start()
            return
        self.status = status
        if not status:
            self.done.touch()

    def progress(self) -> str:
        if self.failed.exists():
            return f"{self.name}: FAILING, see {os.path.relpath(self.failed)}"
        return f"{self.name}: {len(self.passed.read_text().splitlines())} passed" if self.passed.exists() else self.name

    def stop(self) -> None:
        """Stop the stage: first with SIGINT, which lets pytest tear down its clusters, then with SIGKILL."""
        for number in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_TIMEOUT_S)

    def __str__(self) -> str:
        verdict = "FAILED" if self.status else "passed"
        return f"{self.name:<13} {verdict}  {self.elapsed_s:5.0f} s, {self.cpu_s:5.0f} s of CPU time"


def run(lanes: list[list[Stage]], depth: str, records: Path) -> list[StageRun]:
    """Run the lanes in parallel, print each stage's output when it finishes, and return the finished stages."""
    running: dict[int, StageRun] = {}
    finished: list[StageRun] = []
    last_progress_s = time.monotonic()
    try:
        while running or any(lanes):
            for number, lane in enumerate(lanes):
                if lane and number not in running:
                    running[number] = StageRun(lane.pop(0), depth, records)
            time.sleep(POLL_S)
            for number, stage in list(running.items()):
                stage.poll()
                if stage.status is not None:
                    print(f"\n== {stage}\n{stage.log.read_text(errors='replace')}", end="", flush=True)
                    finished.append(running.pop(number))
            if running and time.monotonic() - last_progress_s > PROGRESS_S:
                last_progress_s = time.monotonic()
                print(f"\n== running: {', '.join(stage.progress() for stage in running.values())}", flush=True)
    finally:
        for stage in running.values():
            stage.stop()
    return finished


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/run")
    depths = parser.add_mutually_exclusive_group()
    for option in ("--quick", "--long", "--release", "--kubernetes", "--machines", "--etcd-suite"):
        depths.add_argument(option, dest="depth", action="store_const", const=option.lstrip("-"))
    parser.add_argument("--fast", action="store_true")
    parser.add_argument("--resume", action="store_true")
    parser.add_argument("--case", default="")
    parser.set_defaults(depth="plain")
    return parser.parse_args()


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
    print(f"FOOD_SEED={os.environ['FOOD_SEED']}; the stages write to {records.relative_to(ROOT)}", flush=True)
    return records


def main() -> int:
    args, began_s = parse_arguments(), time.monotonic()
    if args.depth == "etcd-suite":  # Go's tests, which pytest cannot run
        os.execv(PYTHON, [PYTHON, str(ROOT / "tests" / "etcd_suite" / "run"), *["--resume"] * args.resume])
    for number in (signal.SIGINT, signal.SIGTERM):  # a shell starts background jobs with SIGINT ignored
        signal.signal(number, signal.default_int_handler)
    records, lanes = prepare_run(args.depth, args.resume), LANES[args.depth]
    if args.case:
        os.environ["PYTEST_ADDOPTS"] = shlex.join(["-k", args.case])
    stages = [stage for lane in lanes for stage in lane]
    clusters = [stage for stage in stages if stage == MACHINES or "tests/cluster" in stage.folders]
    skipped = clusters if args.fast or os.geteuid() != 0 else []
    always_run = (STYLE, MACHINES)  # the last run may have had only one --case
    earlier = [stage for stage in stages if stage not in always_run and (records / f"{stage.name}.done").exists()]
    lanes = [[stage for stage in lane if stage not in (*skipped, *earlier)] for lane in lanes]
    if os.geteuid() != 0 and args.depth != "quick":  # without network namespaces, stages would share ports
        lanes = [[stage for lane in lanes for stage in lane]]
    resume_command = " ".join(["tests/run", *(arg for arg in sys.argv[1:] if arg != "--resume"), "--resume"])
    try:
        finished = run(lanes, args.depth, records)
    except KeyboardInterrupt:
        print(f"\n!! INTERRUPTED. To resume: {resume_command}")
        return 130
    print("\n== all stages", *(f"{stage.name:<13} passed earlier" for stage in earlier), *finished, sep="\n")
    took = f"{time.monotonic() - began_s:.0f} s, {sum(stage.cpu_s for stage in finished):.0f} s of CPU time"
    if failed := [stage.name for stage in finished if stage.status]:
        print(f"\n!! FAILED: {', '.join(failed)} ({took}). To repeat only what failed: {resume_command}")
    elif skipped and not args.fast:
        print("\n!! The real-cluster tests DID NOT RUN: they need root. Nothing shows that food works under Pacemaker.")
    else:
        print(f"\n== PASSED{caveat(args)} ({took})")
        return 0
    return 1


def caveat(args: argparse.Namespace) -> str:
    if args.depth in ("quick", "kubernetes", "machines"):
        return f", but most tests DID NOT RUN (--{args.depth})"
    return (", WITHOUT the real cluster" if args.fast else "") + (", over several resumed runs" if args.resume else "")


if __name__ == "__main__":
    sys.exit(main())
