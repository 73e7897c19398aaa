"""Tests that connection failures are reported with a cause and a remedy."""

from __future__ import annotations

import multiprocessing
import os
import resource

import pytest
from support.waiting import HANG_TIMEOUT_S
from unit.manual_timeouts import timing_out

from food.client.client import Client
from food.client.connection import describe_handshake_failure
from food.client.errors import Unavailable
from food.shared.curve import CRYPTOGRAPHIC, FAILED_AUTH, FAILED_OTHERWISE, FAILED_PROTOCOL, MISMATCH

PORT = "Clients connect to the resource's `port` + 2 (10001 by default)"


@pytest.mark.parametrize(
    ("event", "value", "has_key", "texts"),
    [
        (FAILED_PROTOCOL, MISMATCH, False, ["requires a key: create a key file with `foodctl client-key`"]),
        (FAILED_PROTOCOL, MISMATCH, True, ["does not use encryption"]),
        (
            FAILED_PROTOCOL,
            CRYPTOGRAPHIC,
            True,
            ["public key is not the one that this client expects", "secret may have"],
        ),
        (FAILED_AUTH, 400, True, ["the node rejected this client's key", "check the port", PORT]),
        (
            FAILED_OTHERWISE,
            0,
            True,
            ["another cluster's", "secret may have changed", "plaintext", "check the port", PORT],
        ),
        (
            FAILED_OTHERWISE,
            0,
            False,
            ["closed the connection", "requires a key: create a key file with `foodctl client-key`", PORT],
        ),
    ],
)
def test_a_failed_handshake_is_explained(event: int, value: int, has_key: bool, texts: list[str]) -> None:
    found = describe_handshake_failure(event, value, has_key)
    assert all(text in found for text in texts)


def use_up_files(free: int) -> None:
    """Leave only `free` file descriptors available, and assert that a client reports the shortage.

    The lowered limit is permanent, so run this in a separate process.
    """
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(100)]
    soft = descriptors[-1] + 1
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, soft))
    for descriptor in descriptors[len(descriptors) - free :]:
        os.close(descriptor)
    failed = timing_out(lambda asking: asking.finder.failed)
    with failed, pytest.raises(Unavailable, match="cannot open a connection: Too many open files"):
        Client(["127.0.0.1:1"], HANG_TIMEOUT_S).get(b"k")


@pytest.mark.parametrize("free", [0, 2, 5, 12])
def test_file_descriptor_exhaustion_raises_instead_of_aborting(free: int) -> None:
    running = multiprocessing.get_context("spawn").Process(target=use_up_files, args=(free,))
    running.start()
    running.join(300)
    assert running.exitcode == 0
