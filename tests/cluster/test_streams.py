"""One client's streams end no process and no other client's watch, on the recommended pair (protocol.md, G6).

tests/processes/gateway/test_bursts.py tries every load on a single node.
"""

import contextlib
import re
import sys

import pytest
from cluster import takeovers
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

GATEWAY = r"food\.gateway"
NODE_BYTES = 1 << 30
# Runs on a node. Its own bystanders write, watch and renew a lease during each load.
LOADS = """
import resource
from processes.gateway.bystanders import apply_load
from processes.gateway.call_kinds import prepare
from processes.gateway.stream_kinds import GRPC, JSON_HTTP1, LOADS
from support.gateways import Endpoint
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
gateway = Endpoint("127.0.0.1:2379")
prepare(gateway)
apply_load(gateway, LOADS["watchers of the largest value"], JSON_HTTP1)
apply_load(gateway, LOADS["watch requests that need no response"], GRPC)
apply_load(gateway, LOADS["stopped watchers of a largest value each"], GRPC)
gateway.ok("kv/compaction", revision=gateway.ok("kv/put", key=b"large", value=b"")["header"]["revision"])
print(gateway.get("/metrics")[1])
"""


def test_many_and_stopped_watchers_harm_no_process_and_no_other_watch(tmp_path):
    with (
        takeovers.cluster_for("pair", tmp_path, takeovers.TAKEOVER, "etcd_port=2379") as cluster,
        contextlib.ExitStack() as stack,
    ):
        takeovers.wait_takeover_ready(cluster)
        lab, primary = cluster.lab, cluster.primary()

        def processes():
            return [(cluster.daemon(node), lab.pid_of(node, GATEWAY), cluster.epoch(node)) for node in cluster.hosts]

        def watch(node, program):
            with (log := tmp_path / f"watch-{node}-{program}").open("w") as file:
                process = lab.popen(node, [program, "watch", "idle"], stdout=file, stderr=file)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return log

        # The next gateway inherits this limit, and takes it for the size of its node.
        lab.run(primary, ["prlimit", "--pid", str(cluster.guardian(primary)), f"--data={NODE_BYTES}:"])
        lab.signal(primary, GATEWAY, "KILL")
        cluster.wait(lambda: lab.run(primary, ["etcdctl", "get", "k"], check=False).returncode == 0, "a new gateway")
        logs = [watch(node, program) for node in cluster.hosts for program in ("etcdctl", "foodctl")]
        before = processes()
        python = ["env", f"PYTHONPATH={ROOT}:{ROOT}/tests", sys.executable, "-B", "-"]
        metrics = lab.run(primary, python, input=LOADS, timeout_s=300).stdout
        assert float(re.search(r'food_etcd_refusals_total{reason="unread"} (\S+)', metrics)[1]) > 0
        cluster.foodctl("put", "idle", "last-value", code=0)
        cluster.wait(lambda: all("last-value" in log.read_text() for log in logs), "the event for the idle watches")
        assert processes() == before and cluster.primary() == primary
