"""On real Pacemaker, `foodctl setup` and `restart` exit with 0 only if clients are still served, and otherwise say why.

tests/unit/foodctl/test_success.py does the same for every condition in the catalog.
"""

import contextlib
import re
import subprocess
from xml.etree import ElementTree

import pytest
from cluster.operations import CLONE, WAIT_S, new_cluster, pattern_of
from cluster.upgrading import daemons
from lab import packages
from support.certificates import issue
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, SETUP_S, UNAVAILABLE

pytestmark = [pytest.mark.cluster, only_long]

PORT = 2379
TLS = {"etcd_port": PORT, "etcd_local": "certificate"}
TLS |= {"etcd_cert": "/etc/node.pem", "etcd_key": "/etc/node.key", "etcd_ca": "/etc/ca.pem"}
OCCUPY = f"import socket, sys; held = socket.create_server(('127.0.0.1', {PORT})); print(flush=True); sys.stdin.read()"


def run(cluster, *words, code, node="n1"):
    done = cluster.foodctl("--output=json", *words, node=node, code=code, timeout_s=SETUP_S + WAIT_S)
    print(done.err, done.out)
    return done


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    # Under load, Pacemaker would run one action at a time, and abort the transition before it stops a clone everywhere.
    properties = {"load-threshold": "100000%"}
    with new_cluster("success", 2, tmp_path_factory.mktemp("success"), properties=properties) as cluster:
        yield cluster


@pytest.fixture
def served(pair):
    run(pair, "setup", "--yes", "witness=", code=0)
    return pair


def test_setup_names_the_ports_that_a_firewall_blocks_at_the_first_start(pair):
    pair.lab.cut("n2", "food")
    try:
        done = run(pair, "setup", "--yes", "witness=", code=OUTCOME_UNKNOWN)
        error = done.json()["error"]
        assert re.search(pattern_of(Code.PORTS_UNREACHABLE, nodes="n2", ports="TCP ports 9999 to 10001"), error)
        assert "bootstrap" not in error and "after 300 s" not in error and "waiting for up to " in done.err
        assert str(Code.PORTS_UNREACHABLE) in run(pair, "check", code=2).json()["causes"]
        for command in ("status", "doctor", "switchover", "restart --timeout=1"):
            done = pair.foodctl(*command.split(), node="n1", timeout_s=WAIT_S)
            assert "9999 to 10001" in done.out + done.err, command
    finally:
        pair.lab.heal()
    run(pair, "setup", "--yes", code=0)


def test_setup_fails_for_as_long_as_a_node_cannot_open_the_requested_port(served):
    words = "setup", "--yes", "--allow-restart", f"etcd_port={PORT}", "etcd_local=group"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with served.lab.popen("n2", [packages.PYTHON, "-c", OCCUPY], **pipes) as occupant:
        occupant.stdout.readline()
        assert str(PORT) in run(served, *words, code=OUTCOME_UNKNOWN).json()["error"]
        run(served, *words, "--timeout=3", code=UNAVAILABLE)
    run(served, *words, code=0)


def test_a_certificate_without_its_key_costs_at_most_one_node_its_tls_clients(served, tmp_path):
    def install(node, name, source):
        served.lab.run(node, ["tee", f"/etc/{name}"], input=(tmp_path / source).read_text())

    def serving():
        words = [f"--endpoints=https://127.0.0.1:{PORT}", "--cacert=/etc/ca.pem", "--cert=/etc/client.pem"]
        argv = ["etcdctl", *words, "--key=/etc/client.key", "get", "lamp"]
        env = {"ETCDCTL_API": "3"}
        return [node for node in served.hosts if not served.lab.run(node, argv, env=env, check=False).returncode]

    issue(tmp_path, "127.0.0.1")
    for node in served.hosts:
        for name in ("ca.pem", "node.pem", "node.key", "client.pem", "client.key"):
            install(node, name, name)
    run(served, "setup", "--yes", "--allow-restart", *(f"{name}={value}" for name, value in TLS.items()), code=0)
    assert serving() == served.hosts  # without any wait
    primary, [backup], pids = served.primary(), served.backups(), daemons(served)
    install(backup, "node.pem", "client.pem")
    try:
        assert "etcd_key" in run(served, "restart", "--yes", node=backup, code=REFUSED).json()["error"]
        assert daemons(served) == pids
        # From another node, the fault shows only once the gateway has tried the file twice, or has restarted.
        done = run(served, "restart", "--yes", "--timeout=20", node=primary, code=None)
        assert done.code in (REFUSED, OUTCOME_UNKNOWN) and "etcd_key" in done.json()["error"]
        run(served, "restart", "--yes", primary, node=primary, code=REFUSED)
        assert primary in serving() and served.daemon(primary) == pids[primary]
    finally:
        install(backup, "node.pem", "node.pem")
    served.wait(lambda: served.foodctl("restart", "--yes", timeout_s=SETUP_S).code == 0, "a restart", SETUP_S)
    assert serving() == served.hosts


def test_the_remedy_in_the_plan_keeps_a_dependent_clone_running_on_the_other_node(served):
    def last_start(node):
        path = f"//node_state[@uname='{node}']//lrm_rsc_op[@id='app_last_0']"
        return ElementTree.fromstring(served.operator("cibadmin", "--query", "--xpath", path)).get("call-id")

    with contextlib.ExitStack() as stack:
        served.operator("pcs", "resource", "create", "app", "ocf:pacemaker:Dummy", "clone")
        stack.callback(served.operator, "pcs", "resource", "delete", "app")
        served.operator("pcs", "constraint", "order", "start", CLONE, "then", "start", "app-clone")
        served.operator("crm_resource", "--wait")
        primary, [backup] = served.primary(), served.backups()
        before = last_start(primary)
        done = run(served, "restart", "--yes", backup, code=0)
        assert done.json()["outages"] == ["app"] and last_start(primary) != before
        before = last_start(primary)
        served.sh("n1", re.search(r"first run: (.*)", done.err)[1])
        assert "outages" not in run(served, "restart", "--yes", backup, code=0).json()
        assert last_start(primary) == before
