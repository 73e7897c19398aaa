"""Under steady churn, the memory, descriptors and files of every process level off.

The daemons, gateways, guardians and the witness are real. The test acts as Pacemaker, whose tools are fake, and sends
the agent's requests itself. No process is restarted, because that would hide its leaks.

The primary of a pair moves more than 1,000 times, while clients churn keys, leases, watches, connections and errors.
The test fails if the objects, memory, descriptors, threads or files of any process still grow in the last third of the
run, or if a daemon or a gateway creates reference cycles. A failure names the types and attributes that grew most. A
bounded table must be full before the second third, so give a new one a small bound in tests/support/growth_probe.py.

This command takes about 7 minutes of CPU time. It prints the growth of each process, and the path of a file with the
samples:

    FOOD_LONG=yes .venv/bin/python -m pytest -rP tests/processes/daemon/test_old_age.py
"""

import contextlib
import http.client
import json
import os
import socket
import ssl
import sys
from collections import Counter
from pathlib import Path

import pytest
import zmq
from processes.gateway.call_kinds import OK, Calls, Kind
from support import cluster_status, growth_probe, witness
from support.agent_node import launcher, parameters
from support.certificates import issue
from support.fake_cli import FakeCli, write_secret
from support.gateways import Endpoint, to_json
from support.http2_wire import prefixed
from support.marks import only_long
from support.memory import mib
from support.paths import ROOT
from support.real_node import RealNode
from support.setups import TAKEOVER_MS
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, HOUR_S, eventually

from food.gateway.proto.messages import SCHEMAS, encode
from food.gateway.transport import frames
from food.guardian import locks
from food.shared.wire.codec import pack, unpack
from food.shared.wire.witness import Record, pack_record

ROUNDS = 204
PROMOTIONS_A_ROUND = 5  # an odd number, so that the load meets each node in both roles
SAMPLE_EVERY = 4  # rounds: each sample finds the nodes in the same roles, after the same kind of round
CENSUS_EVERY = 100  # rounds: a census takes a second for each process, and only serves to explain a failure
EXPIRY_EVERY = 20  # rounds
# From the second third of the run to the last one. Each node is promoted 170 times in between, so a single object that
# is kept for each promotion is too much.
GROWTH_MAX = {
    "objects": 100,  # healthy runs reach 30
    "objects in cycles": 0,
    "resident KiB": 256,  # healthy runs reach 100
    "descriptors": 0,
    "threads": 0,
    "files": 2,
    "file KiB": 16,
}
ADDRESSES = {"n1": "127.0.5.1", "n2": "127.0.5.2"}
WITNESS_PORT, ETCD_PORT = 19_484, 23_798
PLAIN, TLS = (f"{address}:{ETCD_PORT}" for address in ADDRESSES.values())
KEYS = {"key": b"k/", "range_end": b"k0"}
CANCEL = frames.NUMBER.pack(8)
UNKNOWN_LEASE = 1 << 50

PROBE = f"sys.path.append({str(ROOT / 'tests')!r}); from support import growth_probe; growth_probe.install({{!r}})\n"
PROBE_GATEWAY = """
from food.guardian import guardian
guardian.package_command = lambda _: [sys.executable, "-P", "-c", {script!r}]
"""
# Pacemaker's scheduler would take most of the test's time. This one promotes whichever node asks.
FAKE_SCHEDULER = """
import json
from food.guardian import reconciler
reconciler.get_plan = lambda instance, _: ["echo", json.dumps({"promoted": [instance.node], "stopped": []})]
"""
PROBE_WITNESS_DAEMON = """
from food.guardian import standalone
standalone.PYTHON = sys.executable, "-P", "-c", {script!r}
"""


def probed(package, prelude=""):
    return launcher(package, {}, PROBE.format(package) + prelude)


class Node(RealNode):
    def __init__(self, directory, name, cli, context, **values):
        directory.mkdir()
        super().__init__(directory)
        self.name, self.cli = name, cli
        gateway = PROBE_GATEWAY.format(script=probed("food.gateway"))
        self.set_constants({}, PROBE.format("food.guardian") + gateway + FAKE_SCHEDULER)
        self.set_daemon_constants({}, PROBE.format("food.daemon"))
        self.environment |= cli.environment()
        self.environment |= parameters(CRM_meta_on_node=name, etcd_port=ETCD_PORT, **values)
        self._context = context

    def report(self):
        return next(
            status for status in self._answered_status().answers.values() if status and status["node"] == self.name
        )

    def request(self, action, **fields):
        """Send the daemon a request on a new connection, as the agent does, and return the OCF code."""
        with self._context.socket(zmq.REQ) as control:
            control.linger, control.rcvtimeo = 0, 2 * HANG_TIMEOUT_MS
            control.connect(f"ipc://{self.run_dir}/control.sock")
            control.send(pack({"v": 1, "action": action, "timeout_ms": HANG_TIMEOUT_MS, **fields}))
            return unpack(control.recv(), 1 << 20)["rc"]


def requests_of(number):
    """Return three batches of gRPC calls, each with whether it succeeds. The last batch deletes what they create."""
    key, lease = b"k/%d" % number, 1 + number
    put = {"request_put": {"key": key + b"/txn", "value": bytes(100)}}
    first = [
        ("Lease/LeaseGrant", {"ID": lease, "TTL": HOUR_S}, True),
        ("KV/Txn", {"success": [put, {"request_range": KEYS}]}, True),
        ("Watch/Watch", {"create_request": {"key": key + b"/txn", "start_revision": 1 << 50}}, True),
        ("Maintenance/Status", {}, True),
        ("KV/Put", {"key": key, "lease": UNKNOWN_LEASE + number}, False),
        ("KV/Range", {"key": key, "revision": 1 << 60}, False),
        ("KV/Put", {"key": b""}, False),
        ("Auth/Authenticate", {"name": f"user{number}", "password": "wrong"}, False),
    ]
    second = [
        ("KV/Put", {"key": key, "value": bytes(100), "lease": lease}, True),
        ("Lease/LeaseKeepAlive", {"ID": lease}, True),
        ("Lock/Lock", {"name": b"k/lock%d" % number, "lease": lease}, True),
        ("Election/Observe", {"name": b"k/lock%d" % number}, True),
    ]
    third = [
        ("KV/DeleteRange", {"key": key + b"/txn"}, True),
        ("Lease/LeaseRevoke", {"ID": lease}, True),
    ]
    return [first, second, third]


class Clients:
    """The load: gRPC at one gateway, JSON over TLS at the other, food's own client, and calls to the witness."""

    def __init__(self, stack, certificates, witness_file):
        self._tls = ssl.create_default_context(cafile=certificates / "ca.pem")
        self._tls.load_cert_chain(certificates / "client.pem", certificates / "client.key")
        self._witness_file, self._witness_revision = witness_file, 0
        # One connection and one stream of watches last for the whole run, as those of an API server do.
        self.lasting = stack.enter_context(contextlib.closing(Calls(Endpoint(PLAIN))))
        self._call(self.lasting, [("Watch/Watch", {"create_request": KEYS | {"prev_kv": True}}, True)])

    def _call(self, calls, requests):
        first = calls.count
        calls.send(calls.encode((Kind(method, lambda _, one=fields: one), 0) for method, fields, _ in requests))
        assert [outcome == OK for outcome in calls.wait()[first:]] == [succeeds for *_, succeeds in requests]

    def _change_watches(self, **request):
        self.lasting.send(frames.frame(frames.DATA, 0, 1, prefixed(encode(SCHEMAS["WatchRequest"], request))))

    def _post(self, stack, path, fields):
        connection = http.client.HTTPSConnection(TLS, context=self._tls, timeout=HANG_TIMEOUT_S)
        stack.callback(connection.close)
        connection.request("POST", f"/v3/{path}", to_json(fields))
        return stack.enter_context(connection.getresponse()).status

    @contextlib.contextmanager
    def churning(self, number, node):
        """Create keys, leases, watches and connections before the body, and abandon or delete them after it."""
        *before, after = requests_of(number)
        with contextlib.ExitStack() as stack:
            is_lasting = number % 4 < 2
            calls = self.lasting if is_lasting else stack.enter_context(contextlib.closing(Calls(Endpoint(PLAIN))))
            first = calls.count
            self._change_watches(create_request={"key": b"k/%d" % number, "watch_id": 1 + number})
            for requests in before:
                self._call(calls, requests)
            assert self._post(stack, "watch", {"create_request": KEYS}) == 200
            assert self._post(stack, "kv/put", {"key": number}) == 400
            for endpoint in (PLAIN, TLS):
                with socket.create_connection(endpoint.split(":")) as garbage:
                    garbage.sendall(b"garbage %d\r\n\r\n" % number)
            with node.client() as client:
                if number % EXPIRY_EVERY:
                    client.put("k/native", str(number))
                else:  # the promotions must wait, because each begins the lease's countdown anew
                    client.put("k/expiring", "value", lease=client.grant(1))
                    eventually("the lease has expired", lambda: not client.get("k/expiring"))
            yield
            self._call(calls, after)
            self._change_watches(cancel_request={"watch_id": 1 + number})
            if is_lasting:
                for position in {*range(first, calls.count)} - {*calls.statuses}:
                    calls.send(frames.frame(frames.RST_STREAM, 0, 2 * position + 1, CANCEL))
        with witness.Caller(self._witness_file) as call:  # as another cluster
            for commit in range(3):
                record = pack_record(Record("other", number, commit))
                self._witness_revision = call.until_answered(record, self._witness_revision).revision


def measure_process(pid):
    return {
        **growth_probe.query(pid, "totals"),
        "resident KiB": 1024 * mib(pid, "RssAnon"),
        "descriptors": len(os.listdir(f"/proc/{pid}/fd")),
        "threads": len(os.listdir(f"/proc/{pid}/task")),
    }


def measure_files(directory):
    sizes = []
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            sizes.append(path.lstat().st_size)
    return {"files": len(sizes), "file KiB": sum(sizes) / 1024}


def take_sample(processes, directories, with_census):
    totals = {name: measure_process(pid) for name, pid in processes.items()}
    totals |= {name: measure_files(path) for name, path in directories.items()}
    census = {name: growth_probe.query(pid, "census") for name, pid in processes.items() if with_census}
    return {"totals": totals, "census": census}


def growth_of(values):
    """Return how much the least value of the last third exceeds that of the second. The first fills the tables.

    The least ones are compared, because tables and files grow until they are trimmed, and tools come and go.
    """
    third = len(values) // 3
    return min(values[-third:]) - min(values[third:-third])


def growths(samples):
    """Return the growth of each total, by its name and unit."""
    return {
        (name, unit): growth_of([sample["totals"][name][unit] for sample in samples])
        for name, totals in samples[0]["totals"].items()
        for unit in totals
    }


def suspects(samples, name, unit):
    """Return the kinds of a process's objects that grew most between its last two censuses."""
    censuses = [sample["census"].get(name, {}) for sample in samples if sample["census"]]
    before, after = (Counter(census.get(unit)) for census in censuses[-2:])
    return (after - before).most_common(5)


def leaks(samples):
    """Describe each total that has not leveled off."""
    return [
        f"{name}: {growth:+.0f} {unit} {suspects(samples, name, unit) or ''}"
        for (name, unit), growth in growths(samples).items()
        if growth > GROWTH_MAX[unit]
    ]


@pytest.fixture
def host(monkeypatch):
    daemon = probed("food.daemon", "del sys.argv[1:3]")  # which are -m food.daemon
    script = launcher("food", {}, PROBE.format("food.witness") + PROBE_WITNESS_DAEMON.format(script=daemon))
    monkeypatch.setattr(witness, "COMMAND", (sys.executable, "-P", "-c", script, "witness"))
    with witness.WitnessHost(WITNESS_PORT) as started:
        yield started


@pytest.fixture
def pair(tmp_path, host):
    cli = FakeCli(tmp_path / "tools")
    issue(tmp_path, ADDRESSES["n2"])
    file = write_secret(tmp_path / "witness", host.add("pair")[0].format().encode())
    common = {"witness": file, "takeover_ms": TAKEOVER_MS, "watchdog_ms": 30_000}
    tls = {"etcd_cert": tmp_path / "node.pem", "etcd_key": tmp_path / "node.key", "etcd_ca": tmp_path / "ca.pem"}
    with contextlib.ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        nodes = [
            Node(tmp_path / "n1", "n1", cli, context, **common),
            Node(tmp_path / "n2", "n2", cli, context, **common, **tls, etcd_local="certificate"),
        ]
        cli.list_nodes(ADDRESSES)
        cluster_status.install(cli, ADDRESSES)
        for node in nodes:
            stack.callback(node.close)
            cluster_status.record_operation(cli, node.name, "start")
            assert node("start") == 0, node.errors
        eventually("a score", lambda: cli.score or cli.read("score.n2"))
        nodes.sort(key=lambda node: not cli.read("score" if node.name == "n1" else "score.n2"))
        assert nodes[0]("promote") == 0
        eventually("the witness's record", lambda: host.records()["pair"].cluster)
        for node in nodes:
            eventually("the gateway", lambda node=node: not node.report()["gateway_starting"])
        yield nodes


@only_long
@pytest.mark.timeout(1_800)  # it takes 7 minutes of CPU time
def test_memory_descriptors_and_files_level_off(pair, host, tmp_path):
    processes = {"witness": host.process.pid, "witness's daemon": child_of(host.process.pid)}
    for node in pair:
        processes[f"{node.name}'s guardian"] = node.pid(locks.GUARDIAN_LOCK)
        processes[f"{node.name}'s daemon"] = node.pid(locks.DAEMON_LOCK)
        processes[f"{node.name}'s gateway"] = node.gateway()
    directories = {"witness's files": host.root} | {f"{node.name}'s files": node.directory for node in pair}
    samples_file = tmp_path / "samples.jsonl"
    print(f"The samples are in {samples_file}")
    primary, backup = pair
    with contextlib.ExitStack() as stack:
        clients = Clients(stack, tmp_path, *host.add("other"))
        for number in range(ROUNDS):
            with clients.churning(number, pair[number // 2 % 2]):
                for step in range(PROMOTIONS_A_ROUND):
                    # The first is a handover. The others are plain elections, which cost less: no tool runs for them.
                    assert primary.request("demote", outdated=step > 0) == 0
                    assert backup.request("promote") == 0
                    primary, backup = backup, primary
                assert primary.request("monitor") == 8
            if number % SAMPLE_EVERY == 0:
                sample = take_sample(processes, directories, with_census=number % CENSUS_EVERY == 0)
                with samples_file.open("a") as file:
                    print(json.dumps(sample), file=file)
        assert 0 not in clients.lasting.statuses and clients.lasting.received_bytes[0] > 100 * ROUNDS
    assert primary.report()["epoch"][0] > ROUNDS * PROMOTIONS_A_ROUND
    samples = [json.loads(line) for line in samples_file.read_text().splitlines()]
    for (name, unit), growth in growths(samples).items():
        print(f"{name}: {growth:+.0f} {unit}")
    assert not leaks(samples), "\n".join(leaks(samples))


def child_of(pid):
    return int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
