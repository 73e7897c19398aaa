"""The agent with a Python that differs from Debian's: without pyzmq or msgpack, or built for an old C library."""

import os
import signal
import socket
import sys

import pytest
from support.agent_node import RECURRING
from support.marks import only_long
from support.paths import AGENT
from support.waiting import eventually

from food.conditions.catalog import Code
from food.guardian import locks

WITHOUT_SETSID = f"""
import os, runpy
def refuse(*_, **__):
    raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
os.posix_spawn = refuse
runpy.run_path({str(AGENT)!r}, run_name="__main__")
"""
BROKEN_MODULES = {
    "a shared library is gone": ("zmq", "raise ImportError('libzmq.so.5')"),
    "half upgraded": ("zmq", "raise AttributeError('no such constant')"),
    "only an empty package is left": ("zmq", ""),
    "imports but does not work": ("msgpack", "packb = unpackb = None"),
}


@pytest.fixture
def real(real):
    real.environment["OCF_RESKEY_watchdog_ms"] = "60000"
    return real


def switch_python(real):
    real.program = [sys.executable, "-ESs", str(AGENT)]  # -S: without site-packages


def test_a_monitor_gets_the_role_from_the_daemon_and_role_changes_fail(real):
    assert real("start") == 0
    working = real.program
    switch_python(real)
    assert real("monitor", OCF_RESKEY_CRM_meta_on_node="") == 0 and not real.conditions(Code.AGENT_BROKEN), (
        "not the cluster's agent"
    )
    assert real("monitor") == real("monitor", **RECURRING) == 0
    eventually("the condition", lambda: real.conditions(Code.AGENT_BROKEN))
    eventually("no score, because a promote would fail", lambda: real.cli.score is None)
    assert real("promote") == 1 and "pyzmq" in real.reason

    real.program = working
    assert real("monitor", **RECURRING) == 0
    eventually("the score", lambda: real.cli.score and not real.conditions(Code.AGENT_BROKEN))
    assert real("promote") == 0

    switch_python(real)
    assert real("monitor", **RECURRING) == 8
    eventually("the condition", lambda: real.conditions(Code.AGENT_BROKEN))
    assert real("demote") == 1, "the daemon has not confirmed it"
    assert real("monitor", **RECURRING) == 8 and real.cli.score == "1000"
    assert real("stop") == 0
    assert real("demote") == 0 and real("monitor") == 7
    eventually("no process is left", lambda: not real.processes())


@only_long
def test_a_monitor_treats_every_broken_library_alike(real):
    real.up()
    real.program = [sys.executable, "-B", str(AGENT)]
    for fault, (module, source) in BROKEN_MODULES.items():
        (real.directory / fault).mkdir()
        (real.directory / fault / f"{module}.py").write_text(source)
        broken = {"PYTHONPATH": str(real.directory / fault)}
        assert real("monitor", **RECURRING, **broken) == 8, fault
        assert real("demote", **broken) == 1 and "pyzmq" in real.reason, fault


@only_long
def test_the_daemon_drops_everything_but_monitor_requests_on_that_socket(real):
    real.up()
    demote = b'{"v": 1, "action": "demote", "timeout_ms": 1000}'
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.bind("")
        for datagram in (demote, b"", b"\xff", b"[]", b"[" * 20_000, b'{"action": "monitor", "v": 1%s}' % (b"0" * 30)):
            sender.sendto(datagram, str(real.run_dir / "monitor.sock"))
    switch_python(real)
    assert real("monitor", **RECURRING) == 8


@only_long
def test_a_monitor_that_cannot_establish_the_role_fails(real):
    real.up()
    switch_python(real)
    real.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    assert real("monitor", **RECURRING, OCF_RESKEY_CRM_meta_timeout="400") == 1 and "did not reply" in real.reason
    real.kill(locks.DAEMON_LOCK, signal.SIGCONT)
    (real.run_dir / "monitor.sock").unlink()
    assert real("monitor", **RECURRING) == 1 and "pyzmq" in real.reason
    real.kill(locks.DAEMON_LOCK)
    assert real("monitor") == 7


@only_long
def test_the_agent_works_on_a_python_whose_posix_spawn_lacks_setsid(node):
    node.program = [sys.executable, "-Es", "-c", WITHOUT_SETSID]
    assert node("validate-all", OCF_RESKEY_port="x") == 2 and "port" in node.reason
    assert node("start", FOOD_COMMAND="/nowhere/food") == 5 and "/nowhere/food" in node.reason
    assert node("start") == 0, node.errors
    guardian = node.pid(locks.GUARDIAN_LOCK)
    assert os.getsid(guardian) == guardian
    assert node("stop") == 0


def test_a_start_by_hand_imports_nothing_from_the_current_directory(real, tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    (tmp_path / "here/msgpack.py").write_text("raise SystemExit('imported from the current directory')")
    monkeypatch.chdir(tmp_path / "here")
    assert real("start") == 0, real.errors
