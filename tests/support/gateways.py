"""Real etcd gateway processes, one for each daemon of a Cluster, and clients for their JSON API."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import shutil
import subprocess
import sys
import threading
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from support.daemons import Cluster, Node
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

PORT = 23_791
# etcdctl times out after 2 and 5 s by default. It rejects a flag that is also set in the environment.
ETCDCTL_ENVIRONMENT = {"ETCDCTL_API": "3", "ETCDCTL_DIAL_TIMEOUT": "60s"}
COMMAND_TIMEOUT = "--command-timeout=60s"  # a flag, because `put` sets its deadline before it reads the environment
UNPROTECTED = "--plaintext", "--local=open"  # a gateway's options for plain HTTP on any address
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def etcd_program(name: str) -> str | None:
    """Return the path of one of etcd's programs: in the directory FOOD_ETCD if that is set, or else in PATH."""
    return shutil.which(name, path=os.environ.get("FOOD_ETCD"))


def etcdctl(*words: object, fails: bool = False, typed: str = "", **options: Any) -> str:
    """Run etcdctl with the `options` of subprocess.run. Return its output, or its errors if it `fails` as it must."""
    argv = [etcd_program("etcdctl"), COMMAND_TIMEOUT, *map(str, words)]
    options |= {"capture_output": True, "text": True, "errors": "replace", "timeout": 3 * HANG_TIMEOUT_S}
    done = subprocess.run(argv, env=os.environ | ETCDCTL_ENVIRONMENT, input=typed, **options)
    assert bool(done.returncode) == fails, done.stdout + done.stderr
    return done.stderr if fails else done.stdout


def tls_options(directory: Path) -> list[str]:
    """Return a gateway's options for the certificates that support.certificates has issued in `directory`."""
    return [f"--cert={directory}/node.pem", f"--key={directory}/node.key", f"--ca={directory}/ca.pem"]


def to_json(fields: Any) -> str:
    """Encode a request of the JSON API, with bytes as base64."""
    return json.dumps(fields, default=lambda data: b64encode(data).decode())


class Endpoint:
    """etcd's API at HOST:PORT. Calls to the JSON API carry `token`, if there is one."""

    def __init__(self, endpoint: str, token: str = ""):
        self.endpoint, self.token = endpoint, token
        self.timeout_s = HANG_TIMEOUT_S

    def ready(self) -> bool:
        with contextlib.suppress(OSError, http.client.HTTPException):
            return self.get("/health")[0] == 200
        return False

    def logged_in(self, name: str, password: str = "secret") -> Endpoint:
        return Endpoint(self.endpoint, self.ok("auth/authenticate", name=name, password=password)["token"])

    def etcdctl(self, *words: object, **options: Any) -> str:
        return etcdctl(f"--endpoints={self.endpoint}", *words, **options)

    def get(self, path: str) -> tuple[int, Any]:
        return self.request("GET", path)

    def call(self, path: str, **fields: Any) -> Any:
        """Call the JSON API, and return the response even if it is an error."""
        return self.request("POST", f"/v3/{path}", to_json(fields))[1]

    def ok(self, path: str, **fields: Any) -> Any:
        """Call the JSON API, assert that the call succeeds, and return the response."""
        response = self.call(path, **fields)
        assert type(response) is dict and "code" not in response, (path, response)
        return response

    def error(self, path: str, **fields: Any) -> str:
        """Call the JSON API, and return the error's text, or "" if the call succeeds."""
        return self.call(path, **fields).get("message", "")

    def request(self, verb: str, path: str, body: str | None = None) -> tuple[int, Any]:
        with self._response(verb, path, body) as response:
            text = response.read()
            return response.status, json.loads(text) if text.startswith(b"{") else text.decode()

    def renew(self, *leases: int | str) -> list[int]:
        """Renew leases on one stream, and return their TTLs."""
        body = "".join(to_json({"ID": lease}) for lease in leases)
        with self._response("POST", "/v3/lease/keepalive", body) as response:
            return [int(json.loads(line)["result"].get("TTL", 0)) for line in response]

    def watch(self, **fields: Any) -> Iterator[Any]:
        """Yield each response of a watch until the stream ends."""
        with self._response("POST", "/v3/watch", to_json({"create_request": fields})) as response:
            while line := response.readline():
                yield json.loads(line)

    @contextlib.contextmanager
    def _response(self, verb: str, path: str, body: str | None) -> Iterator[http.client.HTTPResponse]:
        with contextlib.closing(http.client.HTTPConnection(self.endpoint, timeout=self.timeout_s)) as connection:
            connection.request(verb, path, body, {"Authorization": self.token} if self.token else {})
            with connection.getresponse() as response:
                yield response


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
        self.address, self.port = address, port
        argv = [sys.executable, "-P", *program, "--daemons", ",".join(daemons), "--port", str(port)]
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        self.process = subprocess.Popen([*argv, "--addresses", address, *(options or UNPROTECTED)], env=environment)

    @classmethod
    def beside(cls, node: Node, *options: str, **how: Any) -> Gateway:
        others = [other.endpoint for other in node.cluster if other is not node]
        return cls(node.address, [node.socket_path, *others], *options, **how)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def gateway_of(node: Node, *options: str, **how: Any) -> Iterator[Gateway]:
    """Run a gateway beside the node during the body, which begins once it is healthy."""
    with contextlib.closing(Gateway.beside(node, *options, **how)) as gateway:
        eventually(f"{node.name}'s gateway is healthy", gateway.ready)
        yield gateway


@contextlib.contextmanager
def gateways(cluster: Cluster, *options: str, **how: Any) -> Iterator[dict[str, Gateway]]:
    found = {node.name: Gateway.beside(node, *options, **how) for node in cluster}
    try:
        for name, gateway in found.items():
            eventually(f"{name}'s gateway is healthy", gateway.ready)
        yield found
    finally:
        for gateway in found.values():
            gateway.close()


@contextlib.contextmanager
def unfailing_writes(endpoint: str) -> Iterator[Callable[[], None]]:
    """Write during the body as a client that keeps its connection and never retries, and assert that no write fails.

    Yields a function that waits for further writes.
    """
    is_over, written = threading.Event(), []

    def write() -> None:
        with contextlib.closing(http.client.HTTPConnection(endpoint, timeout=HANG_TIMEOUT_S)) as connection:
            while not is_over.wait(0.01):
                connection.request("POST", "/v3/kv/put", to_json({"key": b"count", "value": b"%d" % len(written)}))
                response = json.load(connection.getresponse())
                assert "header" in response, response
                written.append(response)

    def wait_for_more() -> None:
        goal = len(written) + 3
        eventually("further writes", lambda: writer.result() if writer.done() else len(written) >= goal)

    with ThreadPoolExecutor(1) as thread:
        writer = thread.submit(write)
        try:
            wait_for_more()
            yield wait_for_more
            wait_for_more()
        finally:
            is_over.set()
    writer.result()
