"""A real witness on loopback, and a cluster's calls to it."""

from __future__ import annotations

import contextlib
import itertools
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import zmq
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.client.client import Client
from food.shared.security.witness_file import WitnessFile, read_witness_file
from food.shared.wire.witness import WitnessCall
from food.shared.witness_link import WitnessLink
from food.witness import clusters
from food.witness.directory import Directory

ADDRESS = "127.0.0.1"
COMMAND = (sys.executable, "-P", "-m", "food", "witness")


class WitnessHost:
    """`food witness serve` in a temporary directory. `with` starts it, and removes everything afterwards."""

    def __init__(self, port):
        self.port = port
        self.root = Path(tempfile.mkdtemp(prefix="food-", dir="/tmp"))
        self.directory = Directory(self.root / "witness")
        self.environment = os.environ | {"PYTHONPATH": str(ROOT), "FOOD_LOG_DIRECTORY": str(self.root)}
        self.process = None

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.root)

    def start(self):
        argv = [*COMMAND, "serve", self.directory.path, "--port", str(self.port), "--listen", ADDRESS]
        self.process = subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=self.environment)
        assert "serving" in self.process.stdout.readline()

    def stop(self, kill=False):
        if self.process:
            (self.process.kill if kill else self.process.terminate)()
            self.process.communicate(timeout=HANG_TIMEOUT_S)
            self.process = None

    def run(self, command, *arguments, **options):
        """Run a subcommand on the witness's directory."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, **options}
        argv = [*COMMAND, command, self.directory.path, *arguments]
        return subprocess.run(argv, env=self.environment, timeout=HANG_TIMEOUT_S, **options)

    def add_by_command(self, name):
        """Run `food witness add … > FILE`, and return the file as a node reads it."""
        with (self.root / name).open("w") as file:
            assert self.run("add", name, "--address", ADDRESS, stdout=file).returncode == 0
        return read_witness_file(str(self.root / name))

    @contextlib.contextmanager
    def administrator(self):
        key_file = os.environ.pop("FOOD_KEY_FILE", None)  # of a test's cluster
        try:
            client = Client([str(self.directory.client_socket)], timeout_s=HANG_TIMEOUT_S)
        finally:
            if key_file:
                os.environ["FOOD_KEY_FILE"] = key_file
        with client:
            yield client

    def add(self, *names, port=None):
        """Add clusters without starting a process, and return their files. `port` is that of a proxy."""
        with self.administrator() as client:
            added = [clusters.add(client, self.directory, name) for name in names]
        return [WitnessFile(one.witness, ADDRESS, port or self.port, one.keys) for one in added]

    def records(self):
        with self.administrator() as client:
            return {cluster.name: cluster.record for cluster in clusters.list_all(client)}


def guardian_packet(file):
    """Return what a guardian tells its daemon about this witness file."""
    return {"file": file.format(), "addresses": file.resolve()}


def now_ms():
    return int(time.monotonic() * 1000)


class Caller:
    """A node's link to the witness, with blocking calls."""

    def __init__(self, file, addresses=None):
        self.file, self._numbers, self._context = file, itertools.count(1), zmq.Context()
        self._link = WitnessLink(self._context, file, file.resolve() if addresses is None else addresses)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._link.close()
        self._context.term()

    def __call__(self, record=None, revision=0, asks=False):
        reply = self._link.start(WitnessCall(next(self._numbers), self.file.id, record, revision, asks), now_ms())
        while reply is None:
            select.select([self._link], [], [], max(0, self._link.deadline_ms - now_ms()) / 1000)
            reply = self._link.receive(now_ms())
        return reply

    def until_answered(self, record=None, revision=0):
        """Repeat a call that fails, as the core does. On a busy machine, any call can time out."""
        deadline = time.monotonic() + HANG_TIMEOUT_S
        while (reply := self(record, revision)).error:
            assert time.monotonic() < deadline, reply.error
            time.sleep(0.05)
        return reply
