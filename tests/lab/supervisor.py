"""The lab's supervisor process: the parent of all hosts, which handles requests and powers nodes on and off.

Run it as `python -m lab.supervisor DIRECTORY`, with the Settings as one JSON line on standard input. It prints its
progress, ending with `ready` or `error REASON`. It tears the lab down at the end of standard input, on SIGTERM, or on
the request `down`. A second input line, `background`, lets the lab outlive standard input.

Requests and replies are single JSON lines on a socket: {"do": "kill", "nodes": ["n1"]} -> {} or {"error": "..."}. It is
single-threaded, because the parent-death signal ties each node to the thread that started it.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab import faults, initial_files, install, layout, network
from lab.errors import LabError
from lab.faults import Cut
from lab.layout import Settings
from lab.nodes import Host
from lab.ownership import owned

Reply = dict[str, Any]
REQUEST_TIMEOUT_S = 5.0
MAX_REQUEST_BYTES = 65536
UNLOGGED_REQUESTS = ("status", "list")  # read-only, and polled often
# These errors are returned to the sender, and the lab keeps running.
REQUEST_ERRORS = (LabError, OSError, subprocess.SubprocessError, ValueError, TypeError, KeyError, AttributeError)


class Supervisor:
    """All hosts of one lab, and the requests that it carries out."""

    def __init__(self, directory: Path, settings: Settings) -> None:
        self._settings = settings
        self._directory = directory
        self._cuts: dict[str, list[Cut]] = {node: [] for node in settings.node_names}
        self._power_on_at: dict[str, float] = {}  # by node: the monotonic time at which a rebooting node powers on
        self.client = Host(directory, layout.CLIENT, settings)
        self.nodes = {node: Host(directory, node, settings) for node in settings.node_names}
        self.requests: dict[str, Callable[..., Reply]] = {
            "kill": self.kill,
            "start": self.start,
            "shutdown": self.shut_down,
            "cut": self.cut,
            "heal": self.heal,
            "status": self.status,
        }
        self.fence_requests: dict[str, Callable[..., Reply]] = {
            "off": lambda node: self.kill([node]),
            "on": lambda node: self.start([node]),
            "reboot": self.reboot,
            "status": lambda node: {"on": self._host(node).on},
            "list": lambda node: {"nodes": list(self.nodes)},
        }

    def power_up(self) -> None:
        self.client.boot()
        network.create_bridge(self.client.pid)
        self.client.start_services()
        self.start(self._settings.first_names)

    def start(self, nodes: list[str]) -> Reply:
        """Boot those of the nodes that are off. Network cuts persist across boots.

        Unless Corosync's traffic is cut, the nodes start Pacemaker only once they have joined each other and the
        running nodes. A node that starts it alone can elect itself just as the memberships merge, which gives two DCs.
        """
        booting = [host for host in map(self._host, nodes) if not host.on]
        members = len(booting) + sum(host.runs_corosync for host in self.nodes.values())
        is_cut = any(cut.links in ("corosync", "all") for cuts in self._cuts.values() for cut in cuts)
        for node in nodes:
            self._power_on_at.pop(node, None)
        for host in booting:
            host.kill()  # clean up after a node that exited by itself
            host.boot()
        for host in booting:
            network.connect_node(self.client.pid, host.name, host.pid, host.boots, self._settings.links)
            if self._cuts[host.name]:
                self._load_cuts(host)
        for host in booting:
            host.start_services(1 if is_cut else members)
        return {}

    def kill(self, nodes: list[str]) -> Reply:
        """Simulate a power failure: disconnect the network, so that peers see no FIN, then kill all processes."""
        running = [host for host in map(self._host, nodes) if host.on]
        for node in nodes:
            self._power_on_at.pop(node, None)
        if running:
            network.disconnect_ports(self.client.pid, [host.port for host in running])
        for host in running:
            host.kill()
        return {}

    def reboot(self, node: str) -> Reply:
        self.kill([node])
        if self._settings.reboot:
            self._power_on_at[node] = time.monotonic() + self._settings.reboot_delay_s
        return {}

    def shut_down(self, nodes: list[str]) -> Reply:
        for node in nodes:
            self._host(node).shut_down()
        return {}

    def cut(
        self, node: str, links: str, direction: str, percent: int, peers: list[str], link: int | None = None
    ) -> Reply:
        for peer in peers:
            self._host(peer)
        host = self._host(node)
        self._cuts[node].append(Cut(links, direction, percent, tuple(peers), link))
        if host.on:
            self._load_cuts(host)
        return {}

    def heal(self, node: str) -> Reply:
        host = self._host(node)
        self._cuts[node].clear()
        if host.on:
            self._load_cuts(host)
        return {}

    def status(self) -> Reply:
        nodes = {
            name: {"on": host.on, "pid": host.pid, "boots": host.boots, "cuts": [vars(cut) for cut in self._cuts[name]]}
            for name, host in self.nodes.items()
        }
        return {"nodes": nodes, "client": self.client.pid, "supervisor": os.getpid()}

    def next_timer(self) -> float | None:
        """Return the seconds until the next rebooting node is due to power on, or None."""
        return max(0.0, min(self._power_on_at.values()) - time.monotonic()) if self._power_on_at else None

    def run_timers(self) -> None:
        now = time.monotonic()
        due = [node for node, when in self._power_on_at.items() if when <= now]
        if due:
            try:
                self.start(due)
            except REQUEST_ERRORS as error:
                log_line(f"power on {due}: {error}")

    def power_down(self) -> None:
        for host in (*self.nodes.values(), self.client):
            host.kill()
            if self._settings.disk_mib:
                subprocess.run(["umount", "-n", "--lazy", str(host.disk / layout.DISK)], check=False)

    def _host(self, node: str) -> Host:
        try:
            return self.nodes[node]
        except KeyError:
            raise LabError(f"no node {node!r} in this lab; it has {', '.join(self.nodes)}") from None

    def _load_cuts(self, host: Host) -> None:
        rules = faults.ruleset(host.name, list(self.nodes), self._cuts[host.name], self._settings.links)
        network.run_in_network(host.pid, ["nft", "-f", "-"], rules)


def handle_request(connection: socket.socket, requests: dict[str, Callable[..., Reply]]) -> str:
    """Read one request, execute it and reply. Return its name, so that the caller can detect `down`."""
    name = ""
    request: Any = None
    connection.settimeout(REQUEST_TIMEOUT_S)
    with connection, contextlib.suppress(OSError):
        reply: Reply
        try:
            with connection.makefile("rb") as stream:
                request = json.loads(stream.readline(MAX_REQUEST_BYTES))
            name = request.pop("do")
            if name not in requests:
                raise LabError(f"unknown request {name!r}")
            reply = requests[name](**request)
        except REQUEST_ERRORS as error:
            reply = {"error": str(error)}
        if name not in UNLOGGED_REQUESTS:
            log_line(f"{name} {request} {reply.get('error', 'done')}")
        connection.sendall(json.dumps(reply).encode() + b"\n")
    return name


def log_line(text: str) -> None:
    """Write a timestamped line to the lab's log."""
    now_ms = time.time_ns() // 1_000_000
    print(f"{time.strftime('%H:%M:%S', time.localtime(now_ms // 1000))}.{now_ms % 1000:03} {text}", flush=True)


def listen(path: Path) -> socket.socket:
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(path))
    listener.listen()
    path.chmod(0o600)
    return listener


def serve(supervisor: Supervisor, listeners: list[tuple[socket.socket, dict[str, Callable[..., Reply]]]]) -> None:
    """Serve requests until `down`, or until standard input ends without a `background` line."""
    with selectors.DefaultSelector() as selector:
        for listener, requests in listeners:
            selector.register(listener, selectors.EVENT_READ, requests)
        selector.register(sys.stdin, selectors.EVENT_READ)
        while True:
            for key, _ in selector.select(supervisor.next_timer()):
                if key.data is None:
                    if sys.stdin.readline() != "background\n":
                        return
                    selector.unregister(sys.stdin)
                    continue
                assert isinstance(key.fileobj, socket.socket)
                if handle_request(key.fileobj.accept()[0], key.data) == "down":
                    return
            supervisor.run_timers()


def run(directory: Path, settings: Settings) -> None:
    """Start the lab, serve requests, and tear it down."""
    with owned(directory), contextlib.ExitStack() as stack:
        layout.write(directory / "lab.json", settings.to_json(), 0o600)
        initial_files.write_shared_layer(directory / "layer", settings)
        if settings.install:
            install.run_or_copy(directory, settings.install_cache, print)
        control = stack.enter_context(listen(directory / "supervisor.sock"))
        fence = stack.enter_context(listen(directory / "fence.sock"))
        supervisor = Supervisor(directory, settings)
        stack.callback(supervisor.power_down)
        supervisor.power_up()
        down: dict[str, Callable[..., Reply]] = {"down": lambda: {"supervisor": os.getpid()}}
        print("ready", flush=True)
        detach_output(directory / "supervisor.log")
        serve(supervisor, [(control, supervisor.requests | down), (fence, supervisor.fence_requests)])


def detach_output(path: Path) -> None:
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)


def main() -> int:
    directory = Path(sys.argv[1])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: sys.exit(0))
    try:
        run(directory, Settings.from_json(sys.stdin.readline()))
    except (LabError, OSError) as error:
        print("error", *str(error).splitlines(), flush=True)  # the caller reports only the last line
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
