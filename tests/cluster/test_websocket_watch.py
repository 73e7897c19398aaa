"""Debian's WebSocket client watches the default setup through the power loss of each node, and misses nothing."""

import subprocess

import pytest
from cluster.deployment import ETCD_PORT
from cluster.takeovers import wait_takeover_ready
from lab import packages
from support.marks import only_long
from support.paths import SUPPORT

pytestmark = [pytest.mark.cluster, only_long]

KEY = "watched-over-websocket"


def test_a_websocket_client_watches_through_a_failover(ready_pair):
    lab, log = ready_pair.lab, ready_pair.directory / "websocket.log"
    first, (second,) = ready_pair.primary(), ready_pair.backups()
    urls = {node: f"wss://{lab.address(node)}:{ETCD_PORT}" for node in (second, first)}
    written = []

    def printed():
        """Return the URLs at which the watch was created, and all other lines."""
        lines = log.read_text().splitlines()
        created = [line.split()[1] for line in lines if line.startswith("created ")]
        return created, [line for line in lines if not line.startswith("created ")]

    def write_and_wait(node):
        for _ in range(3):
            written.append(str(len(written)))
            ready_pair.foodctl("--timeout=60", "put", KEY, written[-1], node=node, code=0)
        ready_pair.wait(lambda: len(printed()[1]) >= len(written), "the events")
        assert printed()[1] == written

    argv = [packages.PYTHON, SUPPORT / "websocket_watcher.py", ready_pair.directory, KEY, *urls.values()]
    with log.open("w") as output:
        watcher = lab.popen_client([*map(str, argv)], stdout=output, stderr=subprocess.STDOUT)
    try:
        ready_pair.wait(log.read_text, "the watch")
        write_and_wait(first)

        lab.kill(first)
        write_and_wait(second)
        assert printed()[0] == [urls[second]], "the connection to the surviving node continues"
        ready_pair.repair()
        wait_takeover_ready(ready_pair)

        lab.kill(second)
        write_and_wait(first)
        assert printed()[0][-1] == urls[first], "the watch resumes at the other node"
    finally:
        watcher.kill()
        watcher.wait()
        ready_pair.repair()
