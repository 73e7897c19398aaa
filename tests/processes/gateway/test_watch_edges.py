"""Watches of real clients while all nodes restart, and while the clients do not read."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import signal
import socket
import subprocess
from base64 import b64encode
from functools import partial

from processes.gateway.follower import Follower
from support.daemons import Cluster, client, promote_best, report, wait_for_same_state
from support.etcd_watchers import watchers
from support.gateways import Gateway, gateways, to_json
from support.marks import only_long
from support.memory import mib
from support.paths import ROOT
from support.waiting import eventually

PORT = 20_710
start = partial(subprocess.Popen, env=os.environ | {"ETCDCTL_API": "3"})


def running(stack, process):
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def restart(cluster, nodes, names):
    for name in names:
        nodes[name].close()
        cluster[name].kill()
    if len(names) == 1 and not any(report(node)["role"] == "primary" for node in cluster if node.alive):
        promote_best(cluster)
    for name in names:
        cluster[name].start()
        nodes[name] = Gateway.beside(cluster[name])
    if len(names) > 1:
        promote_best(cluster)
    for name in names:
        eventually(f"{name}'s gateway becomes healthy", nodes[name].ready)
    wait_for_same_state(cluster)


@only_long
def test_no_watch_is_cancelled_while_all_nodes_restart(tmp_path):
    with Cluster(3, PORT) as cluster, contextlib.ExitStack() as stack:
        promote_best(cluster)
        nodes = stack.enter_context(gateways(cluster))
        with client(cluster) as food:
            first = food.put("first", "")
        with (told := tmp_path / "foodctl").open("w") as out:
            argv = cluster.foodctl.argv("--timeout", 120, "watch", "idle/", "--after", first)
            running(stack, subprocess.Popen(argv, stdout=out, cwd=ROOT))
        endpoints = ",".join(gateway.endpoint for gateway in nodes.values())
        watching = stack.enter_context(watchers(start, endpoints, tmp_path, tmp_path / "mirror"))
        for names in ([*nodes], *([name] for name in nodes)):
            restart(cluster, nodes, names)
            watching.keep_busy()
        watching.check_idle()
        eventually("foodctl's event", lambda: "idle/key" in told.read_text())
        with client(cluster) as food:
            assert [event.key for event in food.changes("idle/", after=first).events] == [b"idle/key"]


# --- Clients that do not read ---

WRITES, VALUE = 120, b"v" * 1_000_000
GROWTH_MIB_MAX = 64
BASELINE_ROUNDS = 5  # the daemon's memory grows for this many rounds of writes, even without watchers
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
    access_log off;
    {temporary}
    server {{ listen 127.0.0.1:{port} http2; location / {{ grpc_pass {gateway}; grpc_read_timeout 600; }} }}
}}
"""


def nginx(stack, directory, port, gateway):
    directory.mkdir()
    temporary = " ".join(f"{name}_temp_path .;" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(NGINX.format(port=port, gateway=gateway.endpoint, temporary=temporary))
    process = running(stack, start(["/usr/sbin/nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"]))

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    eventually("nginx", listens)
    return process


def read_keys(lines, count):
    """Read up to `count` keys from etcdctl's output."""
    keys = []
    for line in lines:
        keys += [line.strip()] * line.startswith(b"k/")
        if len(keys) == count:
            break
    return keys


@only_long
def test_watchers_that_do_not_read_hold_little_memory_and_miss_nothing(tmp_path):
    """There are four watchers: JSON, gRPC, behind nginx, and behind an nginx that is itself paused.

    The daemon's history and log grow with the writes, so the same writes run first without watchers, as a baseline.
    """
    keys = [b"k/%03d" % number for number in range(WRITES)]
    with Cluster(1, PORT) as cluster, contextlib.ExitStack() as stack:
        daemon = promote_best(cluster).process
        gateway, food = stack.enter_context(gateways(cluster))["n1"], stack.enter_context(client(cluster))
        for key in BASELINE_ROUNDS * keys:
            food.put(key, VALUE)
        gateway.ok("kv/compaction", revision=food.put("other", ""))
        proxies = [nginx(stack, tmp_path / str(port), port, gateway) for port in (23_796, 23_797)]
        arguments = "watch", "--prefix", "--prev-kv", "k/", f"--rev={food.put('k/ready', '')}"
        programs = [
            running(stack, start(["etcdctl", f"--endpoints={endpoint}", *arguments], stdout=subprocess.PIPE))
            for endpoint in (gateway.endpoint, "127.0.0.1:23796", "127.0.0.1:23797")
        ]
        for program in programs:
            assert read_keys(program.stdout, 1) == [b"k/ready"]
        by_json = stack.enter_context(contextlib.closing(http.client.HTTPConnection(gateway.endpoint, timeout=120)))
        create = {"key": b"k/", "range_end": b"k0", "prev_kv": True}
        by_json.request("POST", "/v3/watch", to_json({"create_request": create}))
        lines = by_json.getresponse()
        other = stack.enter_context(Follower(gateway, key=b"other"))
        stopped = [*programs[:2], proxies[1]]
        for process in stopped:
            process.send_signal(signal.SIGSTOP)
        before = [mib(process.pid, "VmHWM") for process in (daemon, gateway.process)]
        for key in keys:
            food.put(key, VALUE)
        gateway.ok("kv/put", key=b"other", value=b"served")
        eventually("another watcher is served", lambda: other.events == [("other", "served")])
        growth = [
            round(mib(process.pid, "VmHWM") - peak)
            for process, peak in zip((daemon, gateway.process), before, strict=True)
        ]
        print(f"figure: watchers that do not read: the daemon grows by {growth[0]} MiB, the gateway by {growth[1]} MiB")
        assert max(growth) < GROWTH_MIB_MAX
        for process in stopped:
            process.send_signal(signal.SIGCONT)
        for program in programs:
            assert read_keys(program.stdout, 2 * WRITES) == sorted(2 * keys), "each with its previous value"
        told = []
        while len(told) < WRITES:
            told += [event["kv"]["key"] for event in json.loads(lines.readline())["result"].get("events", ())]
        assert told == [b64encode(key).decode() for key in keys]
