"""Tests that connection failures are reported with a cause and a remedy."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.client.connection import describe_handshake_failure
from food.shared.security.curve import CRYPTOGRAPHIC, FAILED_AUTH, FAILED_OTHERWISE, FAILED_PROTOCOL, MISMATCH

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
        Client(["127.0.0.1:1"], {HANG_TIMEOUT_S}).get(b"k")
    except Unavailable as error:
        print(error)
    os.close(descriptors.pop())
"""


def test_file_descriptor_exhaustion_raises_instead_of_aborting() -> None:
    """The lowered limit is permanent, so this runs in a separate process."""
    argv = [sys.executable, "-c", USE_UP_FILES]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S, check=False)
    assert (done.returncode, done.stdout.count("Too many open files")) == (0, 13), done
