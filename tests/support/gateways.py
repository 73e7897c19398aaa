"""Real etcd gateway processes, one for each daemon of a Cluster, and clients for their JSON API."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

from support.daemons import Cluster, Node
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

PORT = 23_791
RETRY_S = 0.1
# etcdctl times out after 2 and 5 s by default. It rejects a flag that is also set here.
ETCDCTL_ENVIRONMENT = {"ETCDCTL_API": "3", "ETCDCTL_DIAL_TIMEOUT": "60s", "ETCDCTL_COMMAND_TIMEOUT": "60s"}


class Endpoint:
    """etcd's JSON API at HOST:PORT."""

    def __init__(self, endpoint: str):
        self.endpoint = endpoint

    def ready(self) -> bool:
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.get("/health")[0] == 200
        return False

    def get(self, path: str) -> tuple[int, Any]:
        return self._request("GET", path, None)

    def call(self, path: str, **fields: Any) -> Any:
        """Call the JSON API, encoding bytes as base64, and return the response even if it is an error."""
        body = {name: b64encode(value).decode() if type(value) is bytes else value for name, value in fields.items()}
        return self._request("POST", f"/v3/{path}", json.dumps(body))[1]

    def _request(self, verb: str, path: str, body: str | None) -> tuple[int, Any]:
        connection = http.client.HTTPConnection(self.endpoint, timeout=HANG_TIMEOUT_S)
        try:
            connection.request(verb, path, body)
            response = connection.getresponse()
            text = response.read()
            return response.status, json.loads(text) if text.startswith(b"{") else text.decode()
        finally:
            connection.close()

    def watch(self, **fields: Any) -> Iterator[Any]:
        """Yield each response of a watch until the stream ends."""
        body = {name: b64encode(value).decode() if type(value) is bytes else value for name, value in fields.items()}
        connection = http.client.HTTPConnection(self.endpoint, timeout=HANG_TIMEOUT_S)
        connection.request("POST", "/v3/watch", json.dumps({"create_request": body}))
        response = connection.getresponse()
        try:
            while line := response.readline():
                yield json.loads(line)
        finally:
            connection.close()


class Gateway(Endpoint):
    """A gateway process. `daemons` lists its daemons' endpoints, the local one first; `tree` is its source tree."""

    def __init__(
        self,
        address: str,
        daemons: Sequence[str],
        *options: str,
        port: int = PORT,
        tree: Path = ROOT,
        program: Sequence[str] = ("-m", "food.gateway"),
    ):
        super().__init__(f"{address}:{port}")
        self.address = address
        argv = [sys.executable, "-P", *program, "--daemons", ",".join(daemons), "--port", str(port)]
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        self.process = subprocess.Popen([*argv, "--addresses", address, *(options or ["--plaintext"])], env=environment)

    @classmethod
    def beside(cls, node: Node, *options: str, **how: Any) -> Gateway:
        others = [other.endpoint for other in node.cluster if other is not node]
        return cls(node.address, [f"{node.run_dir}/client.sock", *others], *options, **how)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def gateways(cluster: Cluster, *options: str) -> Iterator[dict[str, Gateway]]:
    found = {node.name: Gateway.beside(node, *options) for node in cluster}
    try:
        for name, gateway in found.items():
            eventually(f"{name}'s gateway is healthy", gateway.ready)
        yield found
    finally:
        for gateway in found.values():
            gateway.close()


def text(value: str) -> str:
    """Decode a base64 value from the JSON API."""
    return b64decode(value).decode()


class Follower:
    """Watches in a thread and, like an etcd client, resumes at the next gateway when the stream ends."""

    def __init__(self, *gateways: Endpoint, **keys: bytes):
        self.events: list[tuple[str, str]] = []
        self.revisions: list[int] = []  # of the events
        self.ended = False  # a stream has ended
        self._gateways, self._keys = cycle(gateways), keys
        self._after = 0
        threading.Thread(target=self._follow, daemon=True).start()
        eventually("the watch begins", lambda: self._after)

    def _follow(self) -> None:
        for gateway in self._gateways:
            start = {"start_revision": self._after + 1} if self._after else {}
            with contextlib.suppress(OSError, http.client.HTTPException):
                for response in gateway.watch(**self._keys, **start):
                    self._on_result(response.get("result", {}))  # or an error, after which the stream ends
            self.ended = self.ended or self._after > 0  # a stream that never began does not count
            time.sleep(RETRY_S)

    def _on_result(self, result: Any) -> None:
        for event in result.get("events", ()):
            self._after = int(event["kv"]["mod_revision"])
            self.revisions.append(self._after)
            self.events.append((text(event["kv"]["key"]), text(event["kv"].get("value", ""))))
        if result.get("created"):
            self._after = self._after or int(result["header"]["revision"])
