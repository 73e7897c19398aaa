"""Starts the benchmarked systems, each as two or three servers on loopback: food, food behind its gateway, and etcd.

`with EtcdGrpc(directory) as system:` returns when it serves; `system.load(...)` is the command line of its generator.
Servers die with this process, however it terminates.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from support.certificates import issue
from support.paths import ROOT

if TYPE_CHECKING:
    from support.daemons import Cluster

GENERATOR = Path(__file__).with_name("generator.py")
SIZE = 3
START_TIMEOUT_S = 20.0
EXIT_TIMEOUT_S = 10.0
STATUS_TIMEOUT_S = 2.0
POLL_S = 0.02
PORTS = range(20_000, 30_000, 10)  # below the kernel's ephemeral ports
PORTS_TRIED_MAX = 50


class BenchError(Exception):
    """A benchmark or one of its prerequisites failed. The message names the cause and the remedy."""


class System:
    """A system under test. It has its own loopback `addresses`, on which `port` and the next two are free."""

    name = ""
    protocol = ""  # of generator.py
    subnet = 0
    has_tls = False  # its clients need a certificate, which is in `directory`

    def __init__(self, directory: Path):
        self.directory = directory / self.name
        self.directory.mkdir()
        self.addresses = [f"127.0.{self.subnet}.{number}" for number in range(1, SIZE + 1)]
        self.port = free_ports(self.addresses)
        self._servers: list[subprocess.Popen[bytes]] = []
        self._scheme = "https" if self.has_tls else "http"
        if self.has_tls:  # etcd also checks a peer's certificate against the source address of its connection
            issue(self.directory, ",IP:".join([*self.addresses, "127.0.0.1"]))

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self._stop()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._stop()

    def load(self, clients: int, seconds: float, reads: bool) -> list[str]:
        options = ["--clients", str(clients), "--seconds", f"{seconds:g}", *["--reads"][: int(reads)]]
        if self.has_tls:
            options += ["--tls", str(self.directory)]
        return [sys.executable, str(GENERATOR), self.protocol, self._target(), *options]

    def leader(self) -> str:
        """Return the endpoint of the primary or leader."""
        return self._target()

    def _start(self) -> None:
        raise NotImplementedError

    def _target(self) -> str:
        """Return the endpoint that the clients connect to."""
        raise NotImplementedError

    def _spawn(self, name: str, argv: Sequence[str]) -> None:
        log = self.directory / f"{name}.log"
        with log.open("wb") as output:
            argv = ["setpriv", "--pdeathsig", "KILL", *argv]
            self._servers.append(subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=output, stderr=output))

    def _await(self, ready: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not ready():
            for server in self._servers:
                if server.poll() is not None:
                    raise BenchError(f"a server of {self.name} exited with {server.returncode}: {self._log_tails()}")
            if time.monotonic() > deadline:
                raise BenchError(f"{self.name} does not serve after {START_TIMEOUT_S:g} s: {self._log_tails()}")
            time.sleep(POLL_S)

    def _get_json(self, endpoint: str, path: str, body: bytes | None = None) -> dict[str, Any]:
        """Return the response to an HTTP request, or {} if it fails."""
        context = None
        if self.has_tls:
            from bench.generator import tls_context  # needs msgpack, which the program looks for first

            context = tls_context(self.directory, "http/1.1")
        try:
            url = f"{self._scheme}://{endpoint}{path}"
            with urllib.request.urlopen(url, body, STATUS_TIMEOUT_S, context=context) as response:
                found: dict[str, Any] = json.load(response)
                return found
        except (urllib.error.URLError, OSError):
            return {}

    def _log_tails(self) -> str:
        return " | ".join(log.read_text(errors="replace")[-500:].strip() for log in self.directory.glob("*.log"))

    def _stop(self) -> None:
        for server in self._servers:
            server.kill()
            server.wait(EXIT_TIMEOUT_S)
        self._servers.clear()


class Plaintext(System):
    """food's daemons without Pacemaker and without encryption, so that raw sockets can load them."""

    name = protocol = "plaintext"
    subnet = 1
    plaintext = True
    members = 3

    def _start(self) -> None:
        from support.daemons import Cluster  # needs pyzmq, which the program looks for first

        self._cluster = Cluster(
            self.members, port=self.port, log_level="warning", stores=self.directory, plaintext=self.plaintext
        )
        self._configure(self._cluster)
        self._cluster.__enter__()
        self._cluster.promote("n1")

    def _configure(self, cluster: Cluster) -> None:
        """Change the nodes' settings before they start."""

    def _target(self) -> str:
        return self._cluster["n1"].endpoint

    def _stop(self) -> None:
        if hasattr(self, "_cluster"):
            self._cluster.__exit__(None, None, None)


class Food(Plaintext):
    """food with encryption, as it is deployed. The load is `foodctl bench`, because raw sockets lack CURVE."""

    name = "food"
    plaintext = False

    def load(self, clients: int, seconds: float, reads: bool) -> list[str]:
        options = ["--clients", str(clients), "--seconds", f"{seconds:g}", *["--reads"][: int(reads)]]
        argv = [sys.executable, "-m", "food.foodctl", "--endpoints", ",".join(self._cluster.endpoints)]
        return [*argv, "--output", "json", "--timeout", "30", "bench", *options]


class GatewayGrpc(Plaintext):
    """food's gateway on the primary's node, called by gRPC. The daemons use encryption, as they are deployed."""

    name, protocol = "gateway-grpc", "grpc"
    plaintext = False
    gateway_program = ("-m", "food.gateway")

    def _start(self) -> None:
        from support.gateways import gateways

        super()._start()
        self._gateways = contextlib.ExitStack()
        self._opened = self._gateways.enter_context(gateways(self._cluster, program=self.gateway_program))

    def _target(self) -> str:
        return self._opened["n1"].endpoint

    def _stop(self) -> None:
        if hasattr(self, "_gateways"):
            self._gateways.close()
        super()._stop()


class GatewayTls(Plaintext):
    """food's gateways with TLS and client certificates, as for Kubernetes."""

    name, protocol = "gateway-tls", "grpc"
    plaintext = False
    has_tls = True

    def _start(self) -> None:
        from support.gateways import Gateway, tls_options

        self._gateways: list[Gateway] = []
        super()._start()
        for node in self._cluster:
            self._gateways.append(Gateway.beside(node, "--local=certificate", *tls_options(self.directory)))
        self._await(lambda: all(self._get_json(gateway.endpoint, "/health") for gateway in self._gateways))

    def _target(self) -> str:
        return self._gateways[0].endpoint

    def _stop(self) -> None:
        for gateway in self._gateways:
            gateway.close()
        super()._stop()


class FoodPair(Food):
    """Two members. They have no witness, which takes no part in a request."""

    name, members = "food-pair", 2


class GatewayPair(GatewayGrpc):
    name, members = "gateway-pair", 2


class EtcdGrpc(System):
    """etcd with default settings, except for names, paths and log level. Clients use the leader, which is fastest."""

    name, protocol = "etcd-grpc", "grpc"
    subnet = 2
    http_port_offset = 0

    @classmethod
    def version(cls) -> str:
        return _output(["etcd", "--version"]).splitlines()[0].removeprefix("etcd Version: ")

    def _start(self) -> None:
        for number in range(SIZE):
            self._start_member(number)
        self._await(lambda: len(self._leaders()) == 1)

    def _start_member(self, number: int) -> None:
        client = f"{self._scheme}://{self.addresses[number]}:{self.port}"
        argv = ["etcd", *self._identity(number), "--logger", "zap", "--log-level", "error"]
        argv += ["--listen-client-urls", client, "--advertise-client-urls", client]
        self._spawn(f"e{number}", [*argv, "--listen-peer-urls", self._peer(number), *self._more_options(number)])

    def _more_options(self, number: int) -> list[str]:
        return []

    def _identity(self, number: int) -> list[str]:
        """Return the options that a member and the restore of its data directory have in common."""
        cluster = ",".join(f"e{other}={self._peer(other)}" for other in range(SIZE))
        argv = ["--name", f"e{number}", "--data-dir", str(self.directory / f"e{number}")]
        return [*argv, "--initial-cluster", cluster, "--initial-advertise-peer-urls", self._peer(number)]

    def _peer(self, number: int) -> str:
        return f"{self._scheme}://{self.addresses[number]}:{self.port + 1}"

    def _target(self) -> str:
        (leader,) = self._leaders()
        return f"{leader}:{self.port}"

    def _leaders(self) -> set[str]:
        """Return the leader's address as a set, which is empty unless all members agree on the leader."""
        states = {address: self._status(address) for address in self.addresses}
        leaders = {state.get("leader", "0") for state in states.values()}
        if len(leaders) != 1:
            return set()
        return {address for address, state in states.items() if state.get("header", {}).get("member_id") in leaders}

    def _status(self, address: str) -> dict[str, Any]:
        return self._get_json(f"{address}:{self.port + self.http_port_offset}", "/v3/maintenance/status", b"{}")


class EtcdTls(EtcdGrpc):
    """etcd as kubeadm sets it up: clients and peers use TLS, and need a certificate."""

    name = "etcd-tls"
    has_tls = True

    def _more_options(self, number: int) -> list[str]:
        files = {"cert-file": "node.pem", "key-file": "node.key", "trusted-ca-file": "ca.pem"}
        options = ["client-cert-auth", *(f"{option}={self.directory / file}" for option, file in files.items())]
        return [f"--{prefix}{option}" for prefix in ("", "peer-") for option in options]


class EtcdTlsHttpPort(EtcdTls):
    """etcd with TLS and a separate port for HTTP, so that gRPC's own, faster server handles the client port."""

    name = "etcd-tls-http-port"
    http_port_offset = 2

    def _more_options(self, number: int) -> list[str]:
        url = f"https://{self.addresses[number]}:{self.port + self.http_port_offset}"
        return [*super()._more_options(number), f"--listen-client-http-urls={url}"]


SYSTEMS: dict[str, type[System]] = {
    system.name: system
    for system in (Food, Plaintext, GatewayGrpc, FoodPair, GatewayPair, EtcdGrpc, GatewayTls, EtcdTls, EtcdTlsHttpPort)
}


def free_ports(addresses: Sequence[str], count: int = 3) -> int:
    """Return the first of `count` consecutive ports that are free on all of the addresses."""
    for port in random.sample(PORTS, PORTS_TRIED_MAX):
        with contextlib.ExitStack() as stack, contextlib.suppress(OSError):
            for address in addresses:
                for number in range(port, port + count):
                    stack.enter_context(socket.socket()).bind((address, number))
            return port
    raise BenchError(f"no {count} free ports in a row among {PORTS_TRIED_MAX} port ranges tried")


def _output(argv: Sequence[str]) -> str:
    return subprocess.run(argv, capture_output=True, text=True, check=True, cwd=ROOT, timeout=30).stdout.strip()
