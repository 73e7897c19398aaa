"""Check the client documentation against real daemons: the wire exchange and the Python examples."""

from __future__ import annotations

import ast
import io
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import pytest
import zmq
from support import handbook
from support.daemons import Cluster, client, promote_best, report, serving
from support.long import size
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, HOUR_S, eventually

from food.client.keys import CLEANUP_S
from food.shared.wire.codec import pack, unpack

PAGE = (handbook.HANDBOOK / "reference/wire-protocol.md").read_text()
GUIDES = "".join(
    handbook.section("guides/applications.md", heading)
    for heading in ("Use food from Python", "Use locks and leader election")
)
DAILY_JOB = (ROOT / "deploy/recipes/daily-job.py").read_text()
PORT = 20_040


@pytest.fixture
def alone() -> Iterator[Cluster]:
    """Provide a new cluster of one node, at the revision with which the pages begin."""
    with serving(1, PORT) as started:
        eventually("the log's version rises", lambda: report(started["n1"])["revision"] == 1)
        yield started


def example(heading: str) -> str:
    """Return the Python example under a heading of the guides."""
    section = handbook.section("guides/applications.md", heading)
    (text,) = re.findall(r"```python\n(.*?)```", section, re.S)
    return str(text)


def frame_of(request: list[Any]) -> bytes:
    """Encode a request from the page, which shows commands unpacked."""
    number, kind, body = request
    return pack([number, kind, pack(body) if kind == "w" else body])


def test_documented_exchange_matches_real_replies(alone: Cluster) -> None:
    found = re.findall(r"^(\[.*\]) +-> (\[.*\])$", PAGE, re.M)
    exchange = [(ast.literal_eval(request), ast.literal_eval(reply)) for request, reply in found]
    assert len(exchange) >= 5
    assert f"`{frame_of(exchange[1][0]).hex(' ')}`" in PAGE
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        alone.connect(socket, f"tcp://{alone['n1'].endpoint}")
        shown, session = exchange[0][1][2], 0  # the page gives the session a short number
        for request, reply in exchange:
            if request[1] == "w" and request[2][0] == shown:
                request[2][0] = session
            socket.send(frame_of(request))
            assert socket.poll(HANG_TIMEOUT_MS), f"no answer to {request}"
            answer = unpack(socket.recv(), 1 << 20)
            if not session:
                session, answer[2] = answer[2], shown
            assert answer == reply


def test_the_short_python_examples_run_in_order(alone: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    connecting = example("Connect")
    for shown, real in (
        ('["n1:10001", "n2:10001"]', repr(alone.endpoints)),
        ('"food.key"', repr(str(alone.key_file))),
    ):
        assert connecting.count(shown) == 1
        connecting = connecting.replace(shown, real)
    exec(connecting, {})

    def run(heading: str) -> dict[str, Any]:
        names: dict[str, Any] = {}
        exec(example(heading), names)
        return names

    monkeypatch.setenv("FOOD_ENDPOINTS", ",".join(alone.endpoints))
    monkeypatch.setenv("FOOD_KEY_FILE", str(alone.key_file))
    assert f"# {run('Read and write keys')['row']}" in GUIDES
    assert f"# {run('List keys')['items']}\n" in GUIDES
    assert run("Read, modify and write")["is_paid"]
    assert run("Change several keys in a transaction")["moved"]
    run("Let a key expire")
    run("Take a lock in Python")
    with redirect_stdout(io.StringIO()) as printed:
        exec(example("Watch for changes").replace("timeout_s=1", "timeout_s=0 if printed.tell() else 60"), locals())
    assert printed.getvalue() == "7 paid\n"


@only_long
def test_the_example_of_a_test_passes(tmp_path: Path) -> None:
    (tmp_path / "test_mail.py").write_text(example("Test your program"))
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, env=environment, check=True)


# Each `type: ignore` marks a mistake that mypy must find: with --strict, a needless one is an error.
TYPED = """
import json, pathlib
from typing import assert_type
import food
from food import Get, Item, Job, Mirror, Transaction, Txn, Watch, aio

def blocking(client: food.Client, job: Job, result: Txn) -> None:
    assert_type(client.mirror("a/", int).read()["b"], int)
    assert_type(client.mirror("a/", bytes.decode), Mirror[str])
    assert_type(client.transact(lambda tx: len(tx.range("a/"))), int)
    assert_type(client.watch("a/").next(timeout_s=1), food.Event | None)
    assert_type(result.item(0), Item | None)
    assert_type(result.found(0)[0], Item)
    assert_type(job.attempts, int)
    client.mirror("a/", json.loads).wait(lambda state: state["b"])
    food.Client(key_file=pathlib.Path("food.key"))
    food.Clint  # type: ignore[attr-defined]

async def count(tx: aio.Transaction) -> int:
    return len(await tx.range("a/"))

async def asynchronous(client: food.aio.Client, job: aio.Job, queue: aio.Queue) -> None:
    assert_type(await client.transact(count), int)
    async with client.watch("a/") as watch, client.lock("b") as term:
        assert_type(term, aio.Term)
        async for event in watch:
            await client.put(event.key, "c", ttl_s=5, only_if=term)
    await job.give_back(delay_s=1)
    await client.transact(lambda tx: 1)  # type: ignore[arg-type, return-value]
"""


@only_long
def test_the_examples_and_all_result_types_pass_mypy_strict(tmp_path: Path) -> None:
    for number, text in enumerate([TYPED, DAILY_JOB, *re.findall(r"```python\n(.*?)```", GUIDES, re.S)]):
        (tmp_path / f"program{number}.py").write_text(f"def work() -> None: ...\n{text}")
    argv = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "."]  # as for an installed package
    done = subprocess.run(argv, cwd=tmp_path, env=os.environ | {"MYPYPATH": str(ROOT)}, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout


# --- The programs that keep running, as they are printed ---


class Program:
    """A context manager that runs an example program with the environment variables that the page names."""

    def __init__(self, cluster: Cluster, text: str, *words: str):
        environment = {**os.environ, "FOOD_ENDPOINTS": ",".join(cluster.endpoints), "PYTHONPATH": str(ROOT)}
        argv = [sys.executable, "-c", text, *words]
        self.process = subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True)

    def line(self) -> str:
        assert self.process.stdout
        return self.process.stdout.readline().rstrip()

    def __enter__(self) -> Program:
        return self

    def rest(self) -> str:
        """Kill the program and return its remaining output."""
        self.process.kill()
        return self.process.communicate()[0]

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        with self.process:
            pass


@only_long
def test_cron_example_runs_on_one_machine(alone: Cluster) -> None:
    with Program(alone, DAILY_JOB, "echo", "done") as one, Program(alone, DAILY_JOB, "echo", "done") as other:
        with client(alone) as food:
            eventually("the job has run", lambda: food.get("cron/last"))
            first = food.get("cron/leader")
            assert first
        assert sorted([one.rest(), other.rest()]) == ["", "done\n"]


@only_long
def test_settings_example_stays_up_to_date_through_a_restart(alone: Cluster) -> None:
    with client(alone) as food:
        food.put("settings/db/host", "a")
        with Program(alone, example("Keep a local copy of keys")) as program:
            assert program.line() == "{'db/host': 'a'}"
            food.put("settings/cache/host", "b")
            assert program.line() == "{'db/host': 'a', 'cache/host': 'b'}"
            alone["n1"].kill()
            alone["n1"].start()
            promote_best(alone)
            food.delete("settings/db/host")
            assert program.line() == "{'cache/host': 'b'}"


@only_long
def test_work_example_does_each_job_once(alone: Cluster) -> None:
    mail = example("Run a work queue")
    jobs = [f"letter {number}" for number in range(10)]
    with Program(alone, mail, *jobs) as adding:
        assert adding.process.wait(HANG_TIMEOUT_S) == 0
    with Program(alone, mail) as one, Program(alone, mail) as other, client(alone) as food:
        eventually("no job is left", lambda: food.count("mail/") == 0)
        assert sorted((one.rest() + other.rest()).splitlines()) == [f"sending {job}" for job in jobs]


# Sets the defaults, as the parameter failover_s would, and supplies what the election leaves to the reader.
PRELUDE = """
import signal
from food.client import defaults, leases
signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job inherits SIG_IGN
defaults.MARGIN_S, defaults.TIMEOUT_S, defaults.TTL_S, leases.TTL_S = 0, {seconds}, {seconds}, {seconds}
def work(): print("works", flush=True)
"""


@contextmanager
def all_programs(cluster: Cluster, timeout_s: float) -> Iterator[dict[str, Program]]:
    """Run each program of the guides that waits. The body begins once all have reached food."""
    with client(cluster) as food, ExitStack() as stack:

        def start(text: str, *words: str, election: str = "") -> Program:
            text = text.replace("term.wait(60)", "term.wait(0.2)").replace("cron/", f"{election}/")
            text = text.replace("wait_s=60", f"wait_s={HOUR_S}")
            return stack.enter_context(Program(cluster, PRELUDE.format(seconds=timeout_s) + text, *words))

        food.put("backup", "another holder")
        programs = {
            "mirror": start(example("Keep a local copy of keys")),
            "worker": start(example("Run a work queue")),
            "lock": start(example("Take a lock in Python")),
            "leader": start(example("Elect a leader in Python"), election="leader"),
            "daily": start(DAILY_JOB, "echo", "done", election="daily"),
        }
        assert [programs[name].line() for name in ("mirror", "leader", "daily")] == ["{}", "works", "done"]
        eventually("all have their leases", lambda: len(food.leases()) >= 4 and food.get("daily/last"))
        yield programs


def test_the_programs_survive_an_outage_that_outlasts_their_timeout_and_leases(alone: Cluster) -> None:
    timeout_s = size(2, 10, 10)
    with all_programs(alone, timeout_s) as programs:
        alone["n1"].kill()
        time.sleep(timeout_s + 2)
        alone["n1"].start()
        promote_best(alone)
        with client(alone) as food:
            food.put("settings/mode", "fast")
            for text in ("", "letter"):  # the first one fails
                food.queue("mail").add(text)
            for key in ("backup", "leader/last", "daily/last"):
                food.delete(key)
            assert programs["mirror"].line() == "{'mode': 'fast'}"
            assert programs["worker"].line() == "sending letter"
            assert programs["daily"].line() == "done"
            eventually("the leader writes again", lambda: food.get("leader/last"))
            assert programs.pop("lock").process.wait(HANG_TIMEOUT_S) == 0 and food.get("backup/last")
        assert [program.process.poll() for program in programs.values()] == [None] * 4


@pytest.mark.parametrize("is_outage", [True, pytest.param(False, marks=only_long)])
def test_the_programs_end_after_ctrl_c_without_waiting_for_their_timeout(alone: Cluster, is_outage: bool) -> None:
    assert CLEANUP_S < 1
    with all_programs(alone, HOUR_S) as programs:
        if is_outage:
            alone["n1"].kill(signal.SIGSTOP)
        for name, program in programs.items():
            started_s = time.monotonic()
            program.process.send_signal(signal.SIGINT)
            assert program.process.wait(HANG_TIMEOUT_S) == -signal.SIGINT
            print(f"{name}: ended after {time.monotonic() - started_s:.2f} s")
