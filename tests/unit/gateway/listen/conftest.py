"""Fixtures for the tests of the gateway's listeners.

As in tests/conftest.py, fixtures import food when they are used.
"""

import contextlib
import sys

import pytest
from support.certificates import issue


@pytest.fixture(params=["uvloop", "asyncio"])
def either_loop(request, monkeypatch):
    """Run the test on both event loops, because each has its own socket and TLS implementation."""
    from food.gateway.serve import new_event_loop

    if request.param == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    with contextlib.closing(new_event_loop()) as loop:
        assert type(loop).__module__.startswith(request.param)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    directory = tmp_path_factory.mktemp("certificates")
    issue(directory, "127.0.0.1")
    return directory
