"""Check the client documentation against real daemons: the wire exchange and the Python examples."""

from __future__ import annotations

import ast
import os
import re
import subprocess
import sys
from typing import Any

import zmq
from support.daemons import Cluster, client, promote_best, report
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food.shared.codec import pack, unpack

PAGE = (ROOT / "food/client/WIRE.md").read_text()
PROGRAMS = re.findall(r"```python\n(.*?)```", (ROOT / "food/client/PYTHON.md").read_text(), re.S)
PORT = 20_040


def frame_of(request: list[Any]) -> bytes:
    """Encode a request from the page, which shows commands unpacked."""
    number, kind, body = request
    return pack([number, kind, pack(body) if kind == "w" else body])


def test_documented_exchange_matches_real_replies(cluster: Cluster) -> None:
    found = re.findall(r"^(\[.*\]) +-> (\[.*\])$", PAGE, re.M)
    exchange = [(ast.literal_eval(request), ast.literal_eval(reply)) for request, reply in found]
    assert len(exchange) >= 5
    assert f"`{frame_of(exchange[1][0]).hex(' ')}`" in PAGE
    eventually("the members have told each other what they know", lambda: report(cluster["n1"])["revision"] == 1)
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.setsockopt(zmq.LINGER, 0)
        cluster.connect(socket, f"tcp://{cluster['n1'].endpoint}")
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


def test_the_python_example_runs(cluster: Cluster) -> None:
    eventually("the members have told each other what they know", lambda: report(cluster["n1"])["revision"] == 1)
    example = printed = PROGRAMS[0]
    for shown, real in (
        ('["n1:10001", "n2:10001", "n3:10001"]', repr(cluster.endpoints)),
        ('"food.key"', repr(str(cluster.key_file))),
        ("    food.range(", "    items = food.range("),
    ):
        assert example.count(shown) == 1
        example = example.replace(shown, real)
    names: dict[str, Any] = {}
    exec(example, names)
    assert f"# {names['row']}, or None" in printed
    assert f"# {names['items']}\n" in printed


# --- The three programs, as they are printed ---


class Program:
    """A context manager that runs an example program with the environment variables that the page names."""

    def __init__(self, cluster: Cluster, text: str, *words: str):
        assert len(text.splitlines()) < 30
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


def test_cron_example_runs_on_one_machine(cluster: Cluster) -> None:
    with Program(cluster, PROGRAMS[1], "echo", "done") as one, Program(cluster, PROGRAMS[1], "echo", "done") as other:
        with client(cluster) as food:
            eventually("the job has run", lambda: food.get("cron/last"))
            first = food.get("cron/leader")
            assert first
        assert sorted([one.rest(), other.rest()]) == ["", "done\n"]


def test_settings_example_stays_up_to_date(cluster: Cluster) -> None:
    with client(cluster) as food:
        food.put("settings/colour", "green")
        with Program(cluster, PROGRAMS[2]) as program:
            assert program.line() == "{'colour': 'green'}"
            food.put("settings/size", "7")
            assert program.line() == "{'colour': 'green', 'size': '7'}"
            cluster["n1"].kill()
            promote_best(cluster)
            food.delete("settings/colour")
            assert program.line() == "{'size': '7'}"


def test_work_example_does_each_job_once(cluster: Cluster) -> None:
    jobs = [f"letter {number}" for number in range(10)]
    with Program(cluster, PROGRAMS[3], *jobs) as adding:
        assert adding.process.wait(HANG_TIMEOUT_S) == 0
    with Program(cluster, PROGRAMS[3]) as one, Program(cluster, PROGRAMS[3]) as other, client(cluster) as food:
        eventually("no job is left", lambda: food.count("mail/") == 0)
        assert sorted((one.rest() + other.rest()).splitlines()) == [f"sending {job}" for job in jobs]
