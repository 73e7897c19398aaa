"""Check the client documentation against real daemons: the wire exchange and the Python examples."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import zmq
from support.daemons import Cluster, client, promote_best, report, serving
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food.shared.wire.codec import pack, unpack

HANDBOOK = ROOT / "deploy" / "handbook"
PAGE = (HANDBOOK / "internals/wire-protocol.md").read_text()
GUIDES = "".join((HANDBOOK / "guides" / name).read_text() for name in ("python.md", "locks.md"))
PORT = 20_040


@pytest.fixture
def alone() -> Iterator[Cluster]:
    """Provide a new cluster of one node, at the revision with which the pages begin."""
    with serving(1, PORT) as started:
        eventually("the log's version rises", lambda: report(started["n1"])["revision"] == 1)
        yield started


def example(heading: str) -> str:
    """Return the Python example under a heading of the guides."""
    section = GUIDES.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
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
    assert run("Change several keys in a transaction")["moved"]
    run("Let a key expire")
    run("Take a lock in Python")


# --- The three programs, as they are printed ---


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
    cron = example("Run a daily job on one machine")
    with Program(alone, cron, "echo", "done") as one, Program(alone, cron, "echo", "done") as other:
        with client(alone) as food:
            eventually("the job has run", lambda: food.get("cron/last"))
            first = food.get("cron/leader")
            assert first
        assert sorted([one.rest(), other.rest()]) == ["", "done\n"]


@only_long
def test_settings_example_stays_up_to_date_through_a_restart(alone: Cluster) -> None:
    with client(alone) as food:
        food.put("settings/db/host", "a")
        with Program(alone, example("Watch for changes")) as program:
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
