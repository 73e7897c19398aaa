"""Tests that connection failures are reported with a cause and a remedy."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from unittest.mock import patch

import pytest
import zmq
from support.manual_timeouts import timing_out
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food import Client, Unavailable
from food.client import discovery
from food.client.connection import describe_handshake_failure
from food.client.discovery import zmq_address
from food.shared.security.curve import (
    CRYPTOGRAPHIC,
    FAILED,
    FAILED_AUTH,
    FAILED_OTHERWISE,
    FAILED_PROTOCOL,
    MISMATCH,
    SocketMonitor,
)

PORT, NEW_KEY = "`port` + 2", "foodctl client-key"


@pytest.mark.parametrize(
    ("event", "value", "has_key", "texts"),
    [
        (FAILED_PROTOCOL, MISMATCH, False, [NEW_KEY]),
        (FAILED_PROTOCOL, MISMATCH, True, ["plaintext"]),
        (FAILED_PROTOCOL, CRYPTOGRAPHIC, True, ["public key", "secret"]),
        (FAILED_AUTH, 400, True, ["rejected", NEW_KEY, PORT]),
        (FAILED_OTHERWISE, 0, True, ["another cluster", "secret", "plaintext", PORT]),
        (FAILED_OTHERWISE, 0, False, ["closed", NEW_KEY, PORT]),
    ],
)
def test_a_failed_handshake_is_explained(event: int, value: int, has_key: bool, texts: list[str]) -> None:
    found = describe_handshake_failure(event, value, has_key)
    assert all(text in found for text in texts)


@pytest.mark.parametrize("is_frozen", [True, False])
def test_a_key_is_suspected_only_if_the_connection_was_closed(is_frozen: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, zmq.Context() as context, context.socket(zmq.DEALER) as own:
        own.linger, own.handshake_ivl = 0, 50 if is_frozen else 0
        events = SocketMonitor(context, own, FAILED)
        own.connect(f"tcp://127.0.0.1:{server.getsockname()[1]}")
        if not is_frozen:
            server.accept()[0].close()
        events.socket.poll(HANG_TIMEOUT_S * 1000)
        found = [describe_handshake_failure(event, value, True) for event, value, _ in events.take()]
        events.close()
    assert (NEW_KEY in found[0], "proxy" in found[0], "frozen" in found[0]) == (not is_frozen, not is_frozen, is_frozen)
    assert ("etcd" in found[0]) == is_frozen  # an HTTP server is silent, too


def test_a_timeout_at_a_port_for_etcds_clients_does_not_blame_the_network() -> None:
    """An HTTP server accepts the connection, and then waits for a request."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = f"127.0.0.1:{server.getsockname()[1]}"
        with (
            Client([endpoint], HANG_TIMEOUT_S, key_file="insecure-no-keys") as food,
            timing_out(lambda one: one.finder.silent_ports.get(endpoint) and time.monotonic() > one.started + 1.2),
            patch.object(discovery, "STATUS_FRESH_S", HANG_TIMEOUT_S - 1),  # the timeout jumps to the deadline
            pytest.raises(Unavailable, match="etcd's clients") as caught,
        ):
            food.get("lamp")
    assert "network" not in str(caught.value)


def test_an_endpoint_whose_leading_zeros_lead_to_another_host_is_refused() -> None:
    assert zmq_address("127.000.000.001:1") == "tcp://127.000.000.001:1"
    with pytest.raises(ValueError, match=r"127\.0\.0\.8"):
        zmq_address("127.0.0.010:1")


USE_UP_FILES = f"""
import os, resource, sys
from food.client.client import Client
from food.client.errors import Unavailable
from food.client.retry import Requester

expire = Requester.expire  # the request times out as soon as a connection has failed
Requester.expire = lambda self, now: expire(self, self.deadline if self.call and self.finder.failed else now)
descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(100)]
resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors[-1] + 1,) * 2)
for free in range(13):
    try:
        Client(["127.0.0.1:1"], {HANG_TIMEOUT_S}, key_file="insecure-no-keys").get(b"k")
    except Unavailable as error:
        print(error)
    os.close(descriptors.pop())
"""


def test_file_descriptor_exhaustion_raises_instead_of_aborting() -> None:
    """The lowered limit is permanent, so this runs in a separate process."""
    argv = [sys.executable, "-c", USE_UP_FILES]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S, check=False)
    assert (done.returncode, done.stdout.count("Too many open files")) == (0, 13), done
