#!/usr/bin/env python3
"""Measures the CPU time that Kubernetes' control plane costs its store: food, then etcd 3.5.

Each store has one member, and TLS with client certificates. food's time is its daemon's and its gateway's. An API
server, a controller manager and a scheduler run on it, all on loopback.
tests/bench/figures runs several rounds of this.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

sys.path[:0] = [str(Path(__file__).resolve().parents[2]), str(Path(__file__).resolve().parents[1])]

from bench.systems import BenchError, free_ports
from bench.throughput import rotated
from support.certificates import issue
from support.daemons import Cluster
from support.gateways import Gateway
from support.kubernetes_api import Api, collection, named
from support.kubernetes_programs import (
    API_SERVER,
    CONTROLLER_MANAGER,
    SCHEDULER,
    SERVERS,
    Missing,
    link_programs,
    version,
)

ADDRESS = "127.0.0.1"
ADVERTISED = "192.0.2.1"  # only stored: Kubernetes refuses a loopback address there
PROGRESS_S = 5  # as kubeadm sets it for its own etcd
START_S = 240.0
SETTLE_S = 10.0  # the controllers keep creating their initial objects after the awaited one
VALUE_BYTES = 2_000
PAGE = 500

Pids = dict[str, int]  # a store's processes, by name
Times = dict[str, dict[str, float]]  # processor seconds, by phase and process


class Run:
    """One store and its control plane."""

    def __init__(self, args: argparse.Namespace, directory: Path, programs: Path, stack: contextlib.ExitStack):
        self._args, self._directory, self._programs, self._stack = args, directory, programs, stack
        self._port = free_ports([ADDRESS])  # the store's; then etcd's for peers, and the API server's
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        issue(directory, ADDRESS)
        self._ca, self._cert, self._key = self._files("ca.pem", "node.pem", "node.key")
        self._client = self._files("client.pem", "client.key")
        self._api = Api((ADDRESS, self._port + 2), self._ca, *self._client)
        stack.callback(self._api.close)

    def food(self) -> Pids:
        port = free_ports(["127.0.1.1"])
        cluster = self._stack.enter_context(Cluster(1, port, log_level="warning", stores=self._directory))
        cluster.promote("n1")
        node = cluster["n1"]
        options = [f"--cert={self._cert}", f"--key={self._key}", f"--ca={self._ca}", "--local=certificate"]
        options += [f"--progress-s={PROGRESS_S}"]
        gateway = Gateway(ADDRESS, [f"{node.run_dir}/client.sock"], *options, port=self._port)
        self._stack.callback(gateway.close)
        assert node.process
        return {"daemon": node.process.pid, "gateway": gateway.process.pid}

    def etcd(self) -> Pids:
        client, peer = f"https://{ADDRESS}:{self._port}", f"http://{ADDRESS}:{self._port + 1}"
        argv = ["etcd", f"--data-dir={self._directory / 'etcd'}", "--log-level=error", "--client-cert-auth"]
        argv += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}"]
        argv += [f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"]
        argv += [f"--cert-file={self._cert}", f"--key-file={self._key}", f"--trusted-ca-file={self._ca}"]
        return {"etcd": self._spawn([*argv, f"--experimental-watch-progress-notify-interval={PROGRESS_S}s"])}

    def phases(self) -> Iterator[tuple[str, Callable[[], object]]]:
        yield "start", self._start
        time.sleep(SETTLE_S)
        yield "idle", partial(time.sleep, self._args.idle)
        yield "creates", self._create

    def _start(self) -> None:
        cert, key = self._client
        argv = [f"--etcd-servers=https://{ADDRESS}:{self._port}", f"--etcd-cafile={self._ca}"]
        argv += [f"--etcd-certfile={cert}", f"--etcd-keyfile={key}", f"--client-ca-file={self._ca}"]
        argv += [f"--bind-address={ADDRESS}", f"--secure-port={self._port + 2}", f"--advertise-address={ADVERTISED}"]
        argv += [f"--tls-cert-file={self._cert}", f"--tls-private-key-file={self._key}"]
        argv += [f"--service-account-key-file={self._cert}", f"--service-account-signing-key-file={self._key}"]
        argv += ["--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/16"]
        self._spawn([str(self._programs / API_SERVER), *argv, "--authorization-mode=AlwaysAllow"])
        self._await("/readyz")
        common = [f"--kubeconfig={self._kubeconfig()}", "--secure-port=0"]
        plugins = f"--flex-volume-plugin-dir={self._directory / 'plugins'}"  # it would make one in /usr
        self._spawn([str(self._programs / CONTROLLER_MANAGER), *common, plugins])
        self._spawn([str(self._programs / SCHEDULER), *common])
        self._await(collection("serviceaccounts") + "/default")
        self._await(collection("leases", "kube-system", "coordination.k8s.io/v1") + f"/{SCHEDULER}")

    def _create(self) -> None:
        def create(number: int) -> None:
            self._api.text("POST", collection("configmaps"), named(f"o{number}", data={"v": "x" * VALUE_BYTES}))

        with ThreadPoolExecutor(self._args.clients) as pool:
            list(pool.map(create, range(self._args.objects)))
        # A list waits until the API server's watch has got them all.
        pages = self._api.pages(collection("configmaps"), PAGE)
        if (
            found := sum(one["metadata"]["name"].startswith("o") for page in pages for one in page)
        ) != self._args.objects:
            raise BenchError(f"{self._args.objects} objects were created, but {found} are listed")

    def _kubeconfig(self) -> Path:
        cluster = {"server": f"https://{ADDRESS}:{self._port + 2}", "certificate-authority": str(self._ca)}
        user = dict(zip(("client-certificate", "client-key"), map(str, self._client), strict=True))
        parts = {"cluster": cluster, "user": user, "context": {"cluster": "it", "user": "it"}}
        config = {f"{kind}s": [{"name": "it", kind: part}] for kind, part in parts.items()}
        path = self._directory / "kubeconfig"
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "it", **config}))
        return path

    def _files(self, *names: str) -> list[Path]:
        return [self._directory / name for name in names]

    def _spawn(self, argv: Sequence[str]) -> int:
        name = Path(argv[0]).name
        with (self._directory / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(["setpriv", "--pdeathsig", "KILL", *argv], stdout=log, stderr=log)
        self._processes[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process.pid

    def assert_running(self) -> None:
        for name, process in self._processes.items():
            if process.poll() is not None:
                raise BenchError(f"{name} has exited: {(self._directory / f'{name}.log').read_text()[-1000:]}")

    def _await(self, path: str) -> None:
        deadline = time.monotonic() + START_S
        while not self._api.has(path):
            self.assert_running()
            if time.monotonic() > deadline:
                raise BenchError(f"the API server has no {path} after {START_S:g} s")
            time.sleep(0.5)


def cpu_time_s(pid: int) -> float:
    """Return a process's CPU time, from the clock of clock_getcpuclockid(3). /proc counts in steps of 10 ms."""
    return time.clock_gettime(~pid << 3 | 2)


def measure(store: str, args: argparse.Namespace, directory: Path, programs: Path) -> Times:
    times: Times = {}
    directory.mkdir()
    with contextlib.ExitStack() as stack:
        run = Run(args, directory, programs, stack)
        pids = run.food() if store == "food" else run.etcd()
        for phase, work in run.phases():
            print(f"{store}: {phase}; processes: {pids}", file=sys.stderr, flush=True)
            before = {name: cpu_time_s(pid) for name, pid in pids.items()}
            work()
            run.assert_running()
            times[phase] = {name: round(cpu_time_s(pid) - before[name], 3) for name, pid in pids.items()}
    return times


def measure_rounds(args: argparse.Namespace, rounds: int, directory: Path) -> dict[str, Any]:
    """Measure both stores in turns. In the result, `processor_s` has the times of each round, by store."""
    programs = link_programs(directory / "bin", SERVERS)
    found: dict[str, list[Times]] = {"food": [], "etcd": []}
    for number in range(rounds):
        for store in rotated([*found], number):
            found[store].append(measure(store, args, directory / f"{store}{number}", programs))
    return {"plan": vars(args) | {"rounds": rounds}, "kubernetes": version(programs), "processor_s": found}


def table(found: dict[str, Times], args: argparse.Namespace) -> Iterator[str]:
    titles = {
        "start": "the first start, of the store too",
        "idle": f"{args.idle:g} s of an idle control plane",
        "creates": f"{args.objects:,} objects of 2 kB are created by {args.clients} clients",
    }
    for phase, title in titles.items():
        sums = {store: sum(times[phase].values()) for store, times in found.items()}
        parts = [f"{name} {seconds:.2f} s" for times in found.values() for name, seconds in times[phase].items()]
        ratio = f"; food / etcd {sums['food'] / sums['etcd']:.2f}" if len(sums) == 2 else ""
        yield f"{title}: {', '.join(parts)}{ratio}"


def etcd_version() -> str:
    reported = ""
    with contextlib.suppress(OSError):
        reported = subprocess.check_output(["etcd", "--version"], text=True).splitlines()[0].split()[-1]
    if not reported.startswith("3.5."):
        raise BenchError(
            f"PATH has {f'etcd {reported}' if reported else 'no etcd'}: put etcd 3.5 first, or use --only food"
        )
    return reported


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--idle", type=float, default=30, metavar="SECONDS", help="length of the idle phase (default: 30)"
    )
    parser.add_argument("--objects", type=int, default=5_000, help="objects to create (default: 5000)")
    parser.add_argument("--clients", type=int, default=8, help="concurrent clients that create them (default: 8)")
    parser.add_argument("--only", choices=("food", "etcd"), help="measure one store")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the results to this file")
    args = parser.parse_args()
    stores = [args.only] if args.only else ["food", "etcd"]
    try:
        with tempfile.TemporaryDirectory(prefix="food-bench-", dir="/var/tmp") as name:  # /tmp may be in memory
            used = {"etcd": etcd_version()} if "etcd" in stores else {}
            programs = link_programs(Path(name) / "bin", SERVERS)
            used["Kubernetes"] = version(programs)
            found = {store: measure(store, args, Path(name) / store, programs) for store in stores}
    except (BenchError, Missing) as error:
        print(f"kubernetes_cost: {error}", file=sys.stderr)
        return 1
    print(", ".join(f"{name} {number}" for name, number in used.items()), *table(found, args), sep="\n")
    if args.json:
        args.json.write_text(json.dumps({"versions": used, "processor_s": found}, indent=2) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
