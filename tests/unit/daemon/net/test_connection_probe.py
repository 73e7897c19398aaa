"""A backup node's probes of the primary's client port, between two real transports."""

import contextlib
import errno

import pytest
import zmq
from support.waiting import eventually

from food.conditions.catalog import Code
from food.daemon.net.connection_probe import FAILURES_MAX, INTERVAL_MS, ConnectionProbe
from food.daemon.net.transport import Transport
from food.shared.security.encryption_keys import derive

PORT = 19_910
KEYS = derive(bytes(range(32)), "food", "/key")
BACKUP, PRIMARY, NOBODY = "127.0.2.11", "127.0.2.12", "127.0.2.13"
WARNING = Code.NO_NEW_CONNECTIONS(primary="n1")
WARNED_MS = (FAILURES_MAX + 1) * INTERVAL_MS


def opened(address, directory, keys=KEYS):
    directory.mkdir()
    return contextlib.closing(Transport(address, PORT, directory, keys=keys))


def fail_until_warned(probe):
    found = [probe.poll("n1", now_ms) for now_ms in range(0, WARNED_MS + 1, INTERVAL_MS)]
    assert found == [None] * (FAILURES_MAX + 1) + [WARNING]


@pytest.mark.parametrize("keys", [KEYS, None], ids=["encrypted", "plaintext"])
def test_three_failures_warn_and_one_success_ends_that_without_a_refusal(run_dir, keys):
    with opened(BACKUP, run_dir / "backup", keys) as backup:
        backup.set_peers({"n1": NOBODY})  # ZeroMQ closes a socket in the background, and may still connect it
        fail_until_warned(probe := ConnectionProbe(backup))
        with opened(PRIMARY, run_dir / "primary", keys) as primary:
            backup.set_peers({"n1": PRIMARY})

            def is_cleared():
                primary.wait(0)
                return not probe.poll("n1", WARNED_MS + INTERVAL_MS)

            eventually("a probe succeeds", is_cleared)
            eventually("the probe is closed", lambda: [primary.wait(0)] and not primary.client_count)
            assert not primary.authenticator.refused


@pytest.mark.parametrize("node", ["", "n3"], ids=["silent primary", "other primary"])
def test_the_failures_count_only_for_the_primary_that_is_heard(run_dir, node):
    with opened(BACKUP, run_dir / "backup") as backup:
        backup.set_peers({"n1": PRIMARY})
        fail_until_warned(probe := ConnectionProbe(backup))
        assert probe.poll(node, WARNED_MS) is None


def test_a_shortage_of_descriptors_is_no_failure(run_dir, monkeypatch):
    def refuse(*_):
        raise zmq.ZMQError(errno.EMFILE)

    with opened(BACKUP, run_dir / "backup") as backup:
        backup.set_peers({"n1": PRIMARY})
        monkeypatch.setattr(zmq.Context, "socket", refuse)
        probe = ConnectionProbe(backup)
        assert not any(probe.poll("n1", now_ms) for now_ms in range(0, 2 * WARNED_MS, INTERVAL_MS))
