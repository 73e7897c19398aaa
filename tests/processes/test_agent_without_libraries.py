"""The agent cannot use pyzmq or msgpack, while a real daemon keeps running. tests/cluster has a real cluster."""

import signal
import socket
import sys
from contextlib import closing

import pytest
from support.marks import only_long
from support.paths import AGENT
from support.real_node import RealNode
from support.waiting import eventually

from food.conditions.catalog import Code
from food.guardian import locks

MONITOR = {"OCF_RESKEY_CRM_meta_interval": "10000"}
BROKEN_MODULES = {
    "a shared library is gone": ("zmq", "raise ImportError('libzmq.so.5')"),
    "half upgraded": ("zmq", "raise AttributeError('no such constant')"),
    "only an empty package is left": ("zmq", ""),
    "imports but does not work": ("msgpack", "packb = unpackb = None"),
}


@pytest.fixture
def node(tmp_path):
    with closing(RealNode(tmp_path)) as found:
        found.environment["OCF_RESKEY_watchdog_ms"] = "60000"
        yield found


def switch_python(node):
    node.program = [sys.executable, "-ESs", str(AGENT)]  # -S: without site-packages


def reports_fault(node):
    with node.client() as client:
        conditions = client.status().conditions.get("n1", ())
    return Code.AGENT_BROKEN in [condition.code for condition in conditions]


def test_a_monitor_gets_the_role_from_the_daemon_and_role_changes_fail(node):
    assert node("start") == 0
    working = node.program
    switch_python(node)
    assert node("monitor", OCF_RESKEY_CRM_meta_on_node="") == 0 and not reports_fault(node), "not the cluster's agent"
    assert node("monitor") == node("monitor", **MONITOR) == 0
    eventually("the condition", lambda: reports_fault(node))
    eventually("no score, because a promote would fail", lambda: node.cli.score is None)
    assert node("promote") == 1 and "cannot use pyzmq and msgpack" in node.reason and "switch back" in node.reason

    node.program = working
    assert node("monitor", **MONITOR) == 0
    eventually("the score", lambda: node.cli.score and not reports_fault(node))
    assert node("promote") == 0

    switch_python(node)
    assert node("monitor", **MONITOR) == 8
    eventually("the condition", lambda: reports_fault(node))
    assert node("demote") == 1, "the daemon has not confirmed it"
    assert node("monitor", **MONITOR) == 8 and node.cli.score == "1000"
    assert node("stop") == 0
    assert node("demote") == 0 and node("monitor") == 7
    eventually("no process is left", lambda: not node.processes())


@only_long
def test_a_monitor_treats_every_broken_library_alike(node):
    node.up()
    node.program = [sys.executable, "-B", str(AGENT)]
    for fault, (module, source) in BROKEN_MODULES.items():
        (node.directory / fault).mkdir()
        (node.directory / fault / f"{module}.py").write_text(source)
        broken = {"PYTHONPATH": str(node.directory / fault)}
        assert node("monitor", **MONITOR, **broken) == 8, fault
        assert node("demote", **broken) == 1 and "cannot use pyzmq and msgpack" in node.reason, fault


@only_long
def test_the_daemon_drops_everything_but_monitor_requests_on_that_socket(node):
    node.up()
    demote = b'{"v": 1, "action": "demote", "timeout_ms": 1000}'
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.bind("")
        for datagram in (demote, b"", b"\xff", b"[]", b"[" * 20_000, b'{"action": "monitor", "v": 1%s}' % (b"0" * 30)):
            sender.sendto(datagram, str(node.run_dir / "monitor.sock"))
    switch_python(node)
    assert node("monitor", **MONITOR) == 8


def test_a_monitor_that_cannot_establish_the_role_fails(node):
    node.up()
    switch_python(node)
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    assert node("monitor", **MONITOR, OCF_RESKEY_CRM_meta_timeout="1000") == 1 and "did not reply" in node.reason
    node.kill(locks.DAEMON_LOCK, signal.SIGCONT)
    (node.run_dir / "monitor.sock").unlink()  # as with a daemon up to 0.3.0
    assert node("monitor", **MONITOR) == 1 and "cannot use pyzmq and msgpack" in node.reason
    node.kill(locks.DAEMON_LOCK)
    assert node("monitor") == 7
