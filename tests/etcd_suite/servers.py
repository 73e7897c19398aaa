"""Provide one food or etcd cluster per test, controlled by the Go test harness through JSON lines.

The first line holds the requested configuration, and the reply lists the members' addresses. Each further line is a
command. Every member has its own network namespace, so that links can be cut.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import urllib.request
from types import SimpleNamespace

from support import daemons
from support.waiting import eventually

from food.client.endpoints import is_listening

NET = 0x40000000  # CLONE_NEWNET
PORT, PEER_PORT, METRICS_PORT = 2379, 2380, 2381
START_S = 110
libc = ctypes.CDLL(None, use_errno=True)
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def ip(*lines):
    done = "\n".join(lines).encode()
    subprocess.run(["ip", "-batch", "-"], input=done, check=True, stdout=sys.stderr)


class Network:
    def __init__(self, size):
        pid = os.getpid()
        prefix, hub = f"10.{pid >> 8 & 255}.{pid & 255}", f"hub{pid}"
        self.addresses = [f"{prefix}.{n + 1}" for n in range(size)]
        self.home, self.namespaces = self._own(), []
        for _ in range(size):
            assert libc.unshare(NET) == 0
            self.namespaces.append(self._own())
            assert libc.setns(self.home, NET) == 0
        lines = [f"link add {hub} type bridge", f"address add {prefix}.254/24 dev {hub}", f"link set {hub} up"]
        for n, namespace in enumerate(self.namespaces):
            lines += [f"link add v{pid}x{n} type veth peer name e0 netns /proc/{pid}/fd/{namespace}"]
            lines += [f"link set v{pid}x{n} master {hub} up"]
        ip(*lines)
        for n, address in enumerate(self.addresses):
            with self.inside(n):
                ip("link set lo up", f"address add {address}/24 dev e0", "link set e0 up")

    def _own(self):
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    @contextlib.contextmanager
    def inside(self, n):
        assert libc.setns(self.namespaces[n], NET) == 0
        try:
            yield
        finally:
            assert libc.setns(self.home, NET) == 0

    def link(self, one, other, works):
        for here, there in ((one, other), (other, one)):
            with self.inside(here):
                ip(f"route {'del' if works else 'replace'} blackhole {self.addresses[there]}")


class Servers:
    def __init__(self, config, directory):
        self.config, self.directory, self.size = config, directory, config["size"]
        self.network = Network(self.size)
        self.running = set()

    def is_ready(self, n):
        url = f"http://{self.network.addresses[n]}:{METRICS_PORT}/health?exclude=NOSPACE"
        with contextlib.suppress(OSError), direct.open(url, timeout=10):
            return True
        return False

    def wait(self, members):
        """Wait until `members` are ready. Return at once if no majority is running, since none could become ready."""
        end = time.monotonic() + START_S
        for n in members if 2 * len(self.running) > self.size else ():
            while not self.is_ready(n):
                if time.monotonic() > end:
                    raise TimeoutError(f"member {n} did not become ready")
                time.sleep(0.05 + (time.monotonic() + START_S - end) / 10)


class Etcd(Servers):
    def __init__(self, *args):
        super().__init__(*args)
        self.processes = {}

    def start(self, n):
        config, addresses = self.config, self.network.addresses
        client = f"{'https' if config.get('cert') else 'http'}://{addresses[n]}:{PORT}"
        peers = [f"http://{address}:{PEER_PORT}" for address in addresses]
        flags = {
            "name": f"m{n}",
            "data-dir": f"{self.directory}/m{n}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peers[n],
            "initial-advertise-peer-urls": peers[n],
            "initial-cluster": ",".join(f"m{i}={peer}" for i, peer in enumerate(peers)),
            "listen-metrics-urls": f"http://{addresses[n]}:{METRICS_PORT}",
            "heartbeat-interval": 30,
            "election-timeout": config.get("election_ms") or (300 if self.size == 1 else 600),
            "bcrypt-cost": 4,
            "log-level": "error",
            "grpc-keepalive-min-time": "1ms",
            "experimental-watch-progress-notify-interval": f"{config['progress_ms']}ms",
            "quota-backend-bytes": config.get("quota"),
            "max-txn-ops": config.get("txn_ops"),
            "max-request-bytes": config.get("request_bytes"),
            "auth-token": config.get("token"),
            "auth-token-ttl": config.get("token_s"),
            "cert-file": config.get("cert"),
            "key-file": config.get("key"),
            "trusted-ca-file": config.get("ca"),
            "client-cert-auth": config.get("ca") and "true",
        }
        argv = [os.environ["ETCD"], *(f"--{name}={value}" for name, value in flags.items() if value)]
        self.processes[n] = subprocess.Popen(argv, stdin=subprocess.DEVNULL, start_new_session=True)

    def stop(self, n):
        self.processes[n].kill()
        self.processes[n].wait()


class Forked:
    """A Popen substitute that runs `python -m MODULE` in a fork.

    The modules are already imported. Importing them for each process would take most of the suite's time.
    """

    fork_lock = threading.Lock()  # no fork while another thread is inside ZeroMQ

    def __init__(self, argv, env, **_):
        with self.fork_lock:
            self.pid, self.status = os.fork(), None
        if not self.pid:
            try:
                os.setsid()  # as under `food dev`
                gc.freeze()
                os.environ.update(env)
                sys.argv = argv[argv.index("-m") + 1 :]
                os._exit(sys.modules[f"{sys.argv[0]}.__main__"].main())
            finally:
                traceback.print_exc()
                os._exit(1)

    def poll(self, flags=os.WNOHANG):
        with contextlib.suppress(ChildProcessError):  # the other thread has just reaped it
            if self.status is None and (found := os.waitpid(self.pid, flags))[0]:
                self.status = found[1]
        return self.status

    def wait(self):
        self.poll(0)

    def send_signal(self, number):
        if self.poll() is None:
            os.kill(self.pid, number)


def load_food():
    """Import food's modules and patch support.daemons for this suite. Call this once, before forking any test."""
    for name in ("uvloop", "food.daemon.__main__", "food.gateway.__main__", "food.gateway.serve"):
        importlib.import_module(name)
    peer_check_result = daemons.Node.peer_check_result
    daemons.Node.peer_check_result = lambda node: (
        peer_check_result(node) | {"ended": False}
    )  # the tests expect one of two members to wait
    daemons.subprocess = SimpleNamespace(Popen=Forked)
    daemons.tempfile = SimpleNamespace(TemporaryDirectory=lambda **_: tempfile.TemporaryDirectory())


class Food(Servers):
    """A cluster of daemons and gateways, as in tests/processes. A thread plays Pacemaker, without fencing."""

    def __init__(self, *args):
        super().__init__(*args)
        self.cluster = daemons.Cluster(self.size, log_level="warning")
        self.nodes, self.gateways = list(self.cluster), {}
        for node, address in zip(self.nodes, self.network.addresses, strict=True):
            node.address = self.cluster.addresses[node.name] = address
        threading.Thread(target=self._promote, daemon=True).start()

    def _promote(self):
        primary = process = None
        while True:
            time.sleep(0.1)
            with contextlib.suppress(TimeoutError), Forked.fork_lock:
                if primary and (primary.process is not process or not primary.alive):
                    primary = None
                ready = [node for node in self.nodes if node.alive and node.score is not None]
                if primary and primary.score is None:
                    primary.request("demote", 3000)
                    primary = None
                if ready and not primary:
                    best = max(ready, key=lambda node: node.score)
                    process = best.process
                    if best.request("promote", 20_000)["rc"] == 0:
                        primary = best

    def start(self, n):
        node, config = self.nodes[n], self.config
        node.start()
        if config.get("quota"):
            node.send(settings=node.settings | {"quota_mib": math.ceil(config["quota"] / 2**20)})
        # Without a guardian, a gateway does not wait for its daemon's keys.
        eventually("the daemon listens", lambda: is_listening(node.socket_path), START_S)
        known = [node.socket_path, *(other.endpoint for other in self.nodes if other is not node)]
        argv = [sys.executable, "-P", "-m", "food.gateway", f"--daemons={','.join(known)}", f"--port={PORT}"]
        argv += [f"--addresses={node.address}", f"--metrics-port={METRICS_PORT}", "--tls12"]
        argv += [f"--progress-s={max(1, config['progress_ms'] // 1000)}"]
        argv += [f"--{name}={config[name]}" for name in ("cert", "key", "ca") if config.get(name)] or ["--plaintext"]
        argv += ["--local=open"]  # as in etcd
        self.gateways[n] = Forked(argv, {})

    def stop(self, n):
        self.gateways[n].send_signal(signal.SIGKILL)
        self.nodes[n].kill()
        self.gateways[n].wait()


def serve(server, connection):
    commands, replies = connection.makefile("r"), connection.makefile("w")
    config = json.loads(commands.readline())
    servers = {"food": Food, "etcd": Etcd}[server](config, tempfile.mkdtemp())

    def start(*members):
        for n in members:
            with servers.network.inside(n):
                servers.start(n)
            servers.running.add(n)
        servers.wait(members)

    def stop(n):
        if n in servers.running:
            servers.running.remove(n)
            servers.stop(n)

    def end():
        for n in [*servers.running]:
            stop(n)

    start(*range(servers.size))
    print(json.dumps(servers.network.addresses), file=replies, flush=True)
    for line in commands:
        command, *args = json.loads(line)
        {"start": start, "stop": stop, "link": servers.network.link, "end": end}[command](*args)
        print("[]", file=replies, flush=True)
