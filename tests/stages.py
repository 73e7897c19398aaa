"""The stages of tests/run: what each one runs, which run in parallel, and the final result.

A run has a few parallel lanes, each of which runs its stages in order. If several lanes list a stage, they share its
files, so that no lane stays idle while another has a backlog.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import random_runs
from support.paths import ROOT
from support.process_tree import descendants
from support.records import StageRecords

RECORDS = ROOT / ".pytest_cache" / "runs"
PYTHON_IN_NAMESPACE = ROOT / "tests" / "support" / "python-apart"
PYTHON = sys.executable
POLL_S, PROGRESS_S, STOP_TIMEOUT_S = 0.2, 120.0, 20.0
SAMPLE_S = 4.0  # a sample of the CPU time reads all of /proc
# Per-test timeout by depth: a test that takes longer is considered hung.
TEST_TIMEOUT_S = {"quick": 300, "plain": 300, "long": 900, "release": 14_400, "kubernetes": 1800, "machines": 2400}
FOOD_LONG = {"long": "yes", "release": "release"}


@dataclass(frozen=True)
class Stage:
    """The tests that pytest selects with `arguments`, followed by `commands`."""

    name: str
    arguments: str = ""
    commands: tuple[str, ...] = ()  # Python modules with their arguments
    is_covered: bool = False
    has_own_network: bool = False  # so that lanes can use the same ports; needs root
    needs_root: bool = False


def cluster(name: str, markers: str) -> Stage:
    return Stage(name, f"tests/cluster -m '{markers}'", needs_root=True)


STYLE = Stage("style", commands=("ruff check .", "ruff format --check .", "mypy"))
QUICK = Stage("quick", "tests/unit tests/simulator tests/manual tests/compatibility -m 'quick and not not_quick'")
CORE = Stage("core", "tests/unit/core", is_covered=True)
UNIT = Stage("unit", "tests/unit --ignore=tests/unit/core tests/manual tests/harness tests/compatibility")
SIMULATOR = Stage("simulator", "tests/model tests/simulator tests/search tests/scores")
PROCESS_TESTS = "tests/faults tests/processes --ignore=tests/processes/install"
PROCESSES = Stage("processes", f"{PROCESS_TESTS} -m 'not alone'", has_own_network=True)
ALONE = Stage("alone", f"{PROCESS_TESTS} -m alone", has_own_network=True)
INSTALL = Stage("install", "tests/processes/install")  # pip needs the machine's network
THREE_NODES = cluster("three-nodes", "three_nodes and not alone")
CLUSTER_ALONE = cluster("cluster-alone", "three_nodes and alone")
TWO_NODES = cluster("two-nodes", "two_nodes")
OWN_CLUSTERS = cluster("own-clusters", "not (three_nodes or two_nodes or kubernetes)")
KUBERNETES = cluster("kubernetes", "kubernetes")
MACHINES = Stage("machines", "tests/machines -m machines", needs_root=True)

LANES = {
    "quick": [[STYLE], [QUICK]],
    "plain": [
        [THREE_NODES, CORE, PROCESSES, SIMULATOR],
        [TWO_NODES, PROCESSES, SIMULATOR],
        [STYLE, INSTALL, PROCESSES, SIMULATOR],
        [UNIT, PROCESSES, SIMULATOR],  # the simulator never waits, so it keeps the cores busy until the end
    ],
    "long": [
        [THREE_NODES, OWN_CLUSTERS, PROCESSES],
        [TWO_NODES, OWN_CLUSTERS, PROCESSES],
        [INSTALL, PROCESSES, OWN_CLUSTERS],
        [STYLE, CORE, UNIT, SIMULATOR, PROCESSES, OWN_CLUSTERS],  # two clusters alone keep only one core busy
    ],
    "kubernetes": [[KUBERNETES]],
    "machines": [[MACHINES]],
}
LANES["release"] = LANES["long"]
# These run once all lanes have finished. A cluster test that is marked `alone` must be a long one.
LAST_STAGES = {"plain": [ALONE], "long": [CLUSTER_ALONE, ALONE], "release": [CLUSTER_ALONE, ALONE]}


def commands(stage: Stage, depth: str, records: Path) -> list[list[str]]:
    """Return a stage's command lines."""
    found = [[PYTHON, "-m", *command.split()] for command in stage.commands]
    if not stage.arguments:
        return found
    pytest = [
        "-m",
        "pytest",
        "-q",
        "--durations=5",
        f"--timeout={TEST_TIMEOUT_S[depth]}",
        *shlex.split(stage.arguments),
    ]
    if stage.is_covered:  # coverage needs all its tests in one run
        # Without this option, SlipCover patches private functions of pytest, only to measure the tests themselves.
        return [[PYTHON, "-m", "slipcover", "--dont-wrap-pytest", *pytest], *found]
    python = str(PYTHON_IN_NAMESPACE) if stage.has_own_network and os.geteuid() == 0 else PYTHON
    return [[python, *pytest, f"--records={records / stage.name}"], *found]


class StageRun:
    """One lane's share of a stage, running or finished."""

    def __init__(self, stage: Stage, depth: str, records: Path, lane: int) -> None:
        self.name, self.log = stage.name, records / f"{stage.name}.{lane}.log"
        self.records = StageRecords(records / stage.name)
        self.status: int | None = None
        self.elapsed_s = self.cpu_s = 0.0
        self._began_s = time.monotonic()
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
        if not exited and time.monotonic() - self._began_s < self.elapsed_s + SAMPLE_S:
            return
        seen_s = sum(descendants(self.process.pid).values())
        self.cpu_s += max(0.0, seen_s - self._seen_s)
        self._seen_s, self.elapsed_s = seen_s, time.monotonic() - self._began_s
        if not exited:
            return
        status = self.process.wait()
        if self._commands and not status:
            self._start()
            return
        self.status = status

    def fail_if_unfinished(self) -> None:
        """Fail if the stage, which all lanes have left, has not run all its tests. A test can exit with status 0."""
        if not self.status and (files := self.records.unfinished_files()):
            self.status = 1
            with self.log.open("a") as log:
                print(f"\n!! pytest exited before the end of {', '.join(files)}", file=log)

    def progress(self) -> str:
        if self.records.failed.exists():
            return f"{self.name}: FAILING, see {os.path.relpath(self.records.failed)}"
        passed = self.records.passed_tests()
        return f"{self.name}: {len(passed)} passed" if passed else self.name

    def stop(self) -> None:
        """Stop the stage: first with SIGINT, which lets pytest tear down its clusters, then with SIGKILL."""
        for number in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(self.process.pid, number)
                self.process.wait(STOP_TIMEOUT_S)


def summary(shares: list[StageRun]) -> str:
    """Return the result of a stage, with the summed times of the lanes that shared it."""
    verdict = "FAILED" if any(share.status for share in shares) else "passed"
    elapsed_s, cpu_s = sum(share.elapsed_s for share in shares), sum(share.cpu_s for share in shares)
    return f"{shares[0].name:<13} {verdict}  {elapsed_s:5.0f} s, {cpu_s:5.0f} s of CPU time"


def run(lanes: list[list[Stage]], depth: str, records: Path) -> list[StageRun]:
    """Run the lanes in parallel, print each stage's output when it finishes, and return the finished stages."""
    running: dict[int, StageRun] = {}
    finished: list[StageRun] = []
    last_progress_s = time.monotonic()
    try:
        while running or any(lanes):
            for number, lane in enumerate(lanes):
                while lane and number not in running:
                    stage = lane.pop(0)
                    if all(share.name != stage.name for share in finished):  # otherwise its files are all taken
                        running[number] = StageRun(stage, depth, records, number)
            time.sleep(POLL_S)
            for number, share in list(running.items()):
                share.poll()
                if share.status is not None:
                    if sum(other.name == share.name for other in running.values()) == 1:
                        share.fail_if_unfinished()
                    print(f"\n== {summary([share])}\n{share.log.read_text(errors='replace')}", end="", flush=True)
                    finished.append(running.pop(number))
            if running and time.monotonic() - last_progress_s > PROGRESS_S:
                last_progress_s = time.monotonic()
                print(
                    f"\n== running: {', '.join(sorted({share.progress() for share in running.values()}))}", flush=True
                )
    finally:
        for share in running.values():
            share.stop()
    return finished


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/run")
    depths = parser.add_mutually_exclusive_group()
    for option in ("--quick", "--long", "--release", "--kubernetes", "--machines", "--etcd-suite"):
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
    print(f"FOOD_SEED={os.environ['FOOD_SEED']}; the stages write to {records.relative_to(ROOT)}", flush=True)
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
    records, lanes = prepare_run(args.depth, args.resume), LANES[args.depth]
    if args.case:
        os.environ["PYTEST_ADDOPTS"] = shlex.join(["-k", args.case])
    last_stages = LAST_STAGES.get(args.depth, [])
    stages = dict.fromkeys(stage for lane in (*lanes, last_stages) for stage in lane)
    for stage in stages:
        StageRecords(records / stage.name).start_run()
    skipped = [stage for stage in stages if stage.needs_root and (args.fast or os.geteuid() != 0)]
    if os.geteuid() != 0 and args.depth != "quick":  # without network namespaces, lanes would share ports
        lanes = [[stage for stage in stages if stage not in last_stages]]
    *lanes, last_lane = ([stage for stage in lane if stage not in skipped] for lane in (*lanes, last_stages))
    resume_command = " ".join(["tests/run", *(arg for arg in sys.argv[1:] if arg != "--resume"), "--resume"])
    try:
        finished = run(lanes, args.depth, records) + run([last_lane], args.depth, records)
    except KeyboardInterrupt:
        print(f"\n!! INTERRUPTED. To resume: {resume_command}")
        return 130
    by_stage = ([share for share in finished if share.name == stage.name] for stage in stages if stage not in skipped)
    print("\n== all stages", *map(summary, by_stage), sep="\n")
    took = f"{time.monotonic() - began_s:.0f} s, {sum(share.cpu_s for share in finished):.0f} s of CPU time"
    if failed := sorted({share.name for share in finished if share.status}):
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
    options = os.environ.get("PYTEST_ADDOPTS")  # which can deselect tests
    caveats = {
        ", WITHOUT the real cluster": args.fast,
        ", over several resumed runs": args.resume,
        f", with PYTEST_ADDOPTS={options}": options,
    }
    return "".join(text for text, applies in caveats.items() if applies)


if __name__ == "__main__":
    sys.exit(main())
