"""Tests for what real kernels answer to a probe."""

import contextlib
import errno
import socket
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from support.waiting import eventually

from food.daemon.net import transport
from food.daemon.net.kernel_probe import PENDING_MAX, KernelProbe
from food.daemon.net.transport import Transport
from food.shared.security.encryption_keys import derive

PORT = 19_980
KEYS, NEW_KEYS = (derive(bytes([number]) * 32, "food", "/key") for number in (1, 2))
HERE, THERE, NOWHERE = "127.0.2.1", "127.0.2.2", "127.0.2.3"


@pytest.fixture
def nodes(run_dir):
    """Yield a node with its probes, and its peer. Nothing runs the peer's loop, as if its daemon were busy."""
    (run_dir / "a").mkdir()
    (run_dir / "b").mkdir()
    here, there = Transport(HERE, PORT, run_dir / "a", keys=KEYS), Transport(THERE, PORT, run_dir / "b", keys=KEYS)
    here.set_peers({"b": THERE})
    core = Mock(**{"start_due_probe.return_value": "b", "due_ms.return_value": 1})
    with contextlib.ExitStack() as closing_there, contextlib.closing(here):
        closing_there.callback(there.close)
        with contextlib.closing(KernelProbe(core, here)) as probes:
            yield SimpleNamespace(here=here, there=there, core=core, probes=probes, exit=closing_there.close)


def answer(nodes):
    """Probe once, and return whether the peer has accepted."""
    core = nodes.core
    core.reset_mock()
    assert nodes.probes.advance(1)

    def has_ended():
        if nodes.probes.is_due(nodes.here.wait(0), 0):
            nodes.probes.advance(0)
        return core.on_accepted.called or core.on_refused.called

    eventually("the probe ends", has_ended)
    assert core.on_accepted.called != core.on_refused.called
    return core.on_accepted.called


def test_a_busy_daemon_accepts_and_one_that_has_exited_refuses(nodes):
    nodes.there.set_peers({"a": HERE})
    eventually("the peer connects", lambda: answer(nodes) and nodes.here.peer_connection_count)
    nodes.there.wait(0)
    assert not nodes.there.authenticator.refused and not nodes.core.on_connection_closed.called
    nodes.exit()
    eventually("the connection closes", lambda: not answer(nodes) and nodes.core.on_connection_closed.called)


def test_a_daemon_accepts_while_it_changes_its_keys(nodes):
    answers, open_tcp = [], Transport._open_tcp

    def is_closed(port):
        with socket.socket() as client:
            return client.connect_ex((THERE, port)) == errno.ECONNREFUSED

    def probe_and_open(self, keys):
        eventually("ZeroMQ has closed its listeners", lambda: is_closed(PORT + 1) and is_closed(PORT + 2))
        answers.append(answer(nodes))
        open_tcp(self, keys)

    with patch.object(transport.Transport, "_open_tcp", probe_and_open):
        nodes.there.change_keys(NEW_KEYS)
    assert answers == [True] and answer(nodes)


def test_one_link_that_refuses_is_no_refusal(nodes):
    nodes.here.set_peers({"b": f"{NOWHERE},{THERE}"})
    assert answer(nodes)
    nodes.exit()
    assert not answer(nodes)


def test_a_shortage_of_descriptors_does_not_count_against_the_peer(nodes):
    nodes.exit()
    with patch.object(socket, "socket", side_effect=OSError(errno.EMFILE, "too many open files")):
        assert answer(nodes)


def test_the_probes_in_progress_are_bounded(nodes):
    for _ in range(2 * PENDING_MAX):
        nodes.probes.advance(1)
    assert len(nodes.probes._pending) == PENDING_MAX
    nodes.core.peer = None
    nodes.probes.advance(0)
    assert not nodes.probes._pending
