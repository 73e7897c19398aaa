"""A store for an application's tests: `with food.testing.temporary_store() as food:`.

Invariant: no client finds the store unless it was told to, and the store leaves nothing behind. So its own process
(`serve_temporarily` in dev.py) creates and removes its directory, and ends when the test's process does.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from food.client.client import Client
from food.client.context import Context
from food.client.endpoints import is_listening, require_linux
from food.client.errors import Unavailable
from food.client.key_file import format_key_file
from food.client.key_requests import request_keys
from food.shared.host.inherited import ENDPOINTS_VARIABLE, KEY_FILE_VARIABLE

__all__ = ["TemporaryStore", "temporary_store"]

START_S, STOP_S = 60.0, 30.0  # for a machine that runs many tests at once
START_POLL_S = 0.01
START_TRIES = 3  # another process can take a free port before the daemon has bound it
SERVER = (
    "import sys; sys.path.insert(0, sys.argv[1]); from food.dev import serve_temporarily;"
    " sys.exit(serve_temporarily(int(sys.argv[2])))"
)


class TemporaryStore(Client):
    """A blocking client of a temporary store, which also tells further clients how to connect.

    Attributes:
        endpoints: The endpoints for another client: `aio.Client(store.endpoints, key_file=store.key_file)`.
        key_file: The key file for another client.
        environment: The variables that lead `Client()` and foodctl to this store. Add them to the environment of a
            subprocess, or to this process's with `unittest.mock.patch.dict(os.environ, store.environment)`.
    """

    def __init__(self, socket: str, key_file: str):
        super().__init__([socket], key_file=key_file)
        self.endpoints = [socket]
        self.key_file = key_file
        self.environment = {ENDPOINTS_VARIABLE: socket, KEY_FILE_VARIABLE: key_file}


@contextmanager
def temporary_store() -> Iterator[TemporaryStore]:
    """Run an empty store of one node for a `with` block, and provide a client of it, as a `TemporaryStore`.

    Import this from `food.testing`. It needs neither root nor Pacemaker, and takes about a second to start. Any number
    can run at once, also beside `food dev` or a cluster, and no client finds one by itself. Its processes and files
    are removed after the block, or when this process is killed.

    Raises:
        Unavailable: The store could not be started. The message says why.
    """
    require_linux()
    argv = [sys.executable, "-P", "-c", SERVER, str(Path(__file__).resolve().parents[1]), str(os.getpid())]
    for _ in range(START_TRIES):
        with tempfile.TemporaryFile() as log:  # a pipe that nobody reads would block the store once it is full
            # In its own session, it outlives a signal to the tests' process group, and can clean up afterward.
            server = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, start_new_session=True
            )
            try:
                if store := _connect(server):
                    with store:
                        yield store
                    return
            finally:
                server.terminate()  # in a forked child, this does nothing, because the server is not its child
                server.communicate(timeout=STOP_S)
            log.seek(0)
            errors = log.read().decode(errors="replace").strip()
    raise Unavailable(f"the temporary store could not be started: {errors}")


def _connect(server: subprocess.Popen[bytes]) -> TemporaryStore | None:
    """Wait until the server serves, and return a client. Return None if it exits instead."""
    assert server.stdout
    socket = os.fsdecode(server.stdout.readline().rstrip(b"\n"))
    until_s = time.monotonic() + START_S
    while not socket or not is_listening(socket):
        if server.poll() is not None:
            return None
        if time.monotonic() > until_s:
            raise Unavailable(f"the temporary store has not started within {START_S:.0f} s: is the machine overloaded?")
        time.sleep(START_POLL_S)
    with Context() as context:
        keys = request_keys(context, socket, round(START_S * 1000))
    assert keys
    key_file = Path(socket).with_name("client.key")  # without one, FOOD_KEY_FILE would apply, which is another store's
    key_file.touch(0o600)
    key_file.write_text(format_key_file(keys, "of a temporary store"))
    with Client([socket], START_S, key_file=str(key_file)) as client:
        client.revision()
    return TemporaryStore(socket, str(key_file))
