"""etcd's clients through restarts, crashes and changes on the default pair, and stops that leave nothing running."""

import contextlib
import json
import time
from subprocess import PIPE

import pytest
from cluster import takeovers
from cluster.operations import FOOD_LOG
from cluster.upgrading import daemons
from lab.clone import COMMAND_S
from support.certificates import issue
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT
from support.marks import only_long

from food.gateway.shutdown import LINGER_S_MAX

pytestmark = [pytest.mark.cluster, only_long]

GATEWAY, PROCESSES = r"food\.gateway", r"food\.(gateway|daemon|scrubber)|food --i[d] |food sto[p]"
TLS = {"etcd_ca": "/etc/ca.pem", "etcd_cert": "/etc/node.pem", "etcd_key": "/etc/node.key"}
ETCDCTL = ["etcdctl", COMMAND_TIMEOUT, "--endpoints=https://127.0.0.1:2379", "--user=root:secret"]
ETCDCTL += ["--cacert=/etc/ca.pem", "--cert=/etc/client.pem", "--key=/etc/client.key"]
TTL_S = 10
TRANSITION_DELAY_S = 8
SLOW_START = f"""<op_defaults><meta_attributes id="slow">
    <rule id="slow-rule" score="INFINITY"><op_expression id="slow-op" name="start"/></rule>
    <nvpair id="slow-delay" name="start-delay" value="{TTL_S}s"/>
</meta_attributes></op_defaults>"""
# Writes 0, 1, 2 ... to the key named by its first argument, and exits at the first error, or when its input ends.
WRITER = """
import base64, http.client, json, select, ssl, sys
tls = ssl.create_default_context(cafile="/etc/ca.pem")
tls.load_cert_chain("/etc/client.pem", "/etc/client.key")
connection = http.client.HTTPSConnection("127.0.0.1", 2379, context=tls)
def call(path, headers, **fields):
    connection.request("POST", "/v3/" + path, json.dumps(fields), headers)
    response = json.load(connection.getresponse())
    assert "header" in response, response
    return response
login = {"Authorization": call("auth/authenticate", {}, name="root", password="secret")["token"]}
count = 0
while not select.select([sys.stdin], [], [], 0.05)[0]:
    key, value = (base64.b64encode(text.encode()).decode() for text in (sys.argv[1], str(count)))
    call("kv/put", login, key=key, value=value)
    count += 1
print(count)
"""


def wait_served(cluster):
    cluster.settle()
    wait_ports_open(cluster)


def wait_ports_open(cluster):
    cluster.wait(lambda: not any(cluster.wait_status(node)["gateway_starting"] for node in cluster.hosts), "the ports")
    assert all(cluster.lab.pids_of(node, GATEWAY) for node in cluster.hosts)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory = tmp_path_factory.mktemp("open-port")
    issue(directory, "127.0.0.1")
    files = {path.name: path.read_text() for path in directory.iterdir()}
    with takeovers.cluster_for("pair", directory, takeovers.TAKEOVER) as cluster:
        for node in cluster.hosts:
            for name in ("ca.pem", "node.pem", "node.key", "client.pem", "client.key"):
                cluster.lab.run(node, ["tee", f"/etc/{name}"], input=files[name])
        cluster.set_parameters(etcd_port=2379, etcd_local="certificate", **TLS)
        cluster.wait(cluster.has_gateways, "the gateways")
        wait_served(cluster)
        takeovers.wait_takeover_ready(cluster)
        for words in ("user add root:secret", "user grant-role root root", "auth enable"):
            without_login = [word for word in ETCDCTL if not word.startswith("--user")]
            cluster.lab.run("n1", [*without_login, *words.split()], env=ETCDCTL_ENVIRONMENT)
        yield cluster


class Clients:
    """A watch, a lease, a lock with a waiter, and a writer, all of which know only one node."""

    def __init__(self, cluster, node, stack):
        self._cluster, self._node, self._stack, self._processes = cluster, node, stack, []
        self._lease = json.loads(self._etcdctl("--write-out=json", "lease", "grant", str(TTL_S)))["ID"]
        self._start("lease", "lease", "keep-alive", f"{self._lease:x}")
        self._name = name = f"{node}-{self._lease:x}"  # of the key, and the prefix of the lock
        self._events = self._start("watch", "watch", "--rev=1", name)
        holder = self._start("holder", "lock", f"--ttl={TTL_S}", f"{name}-door")
        cluster.wait(holder.read_text, "the lock")
        self._waiter = self._start("waiter", "lock", f"--ttl={TTL_S}", f"{name}-door")
        cluster.wait(lambda: len(self._queue()) == 2, "the waiter")
        self._first_queue = self._queue()
        argv = ["python3", "-c", WRITER, name]
        self._writer = stack.enter_context(cluster.lab.popen(node, argv, stdin=PIPE, stdout=PIPE, text=True))
        cluster.wait(self._events.read_text, "the first event")

    def _etcdctl(self, *words):
        return self._cluster.lab.run(self._node, [*ETCDCTL, *words], env=ETCDCTL_ENVIRONMENT).stdout

    def _queue(self):
        return self._etcdctl("get", "--prefix", "--keys-only", f"{self._name}-door/").split()

    def _start(self, name, *words):
        with (log := self._cluster.directory / f"{self._node}-{name}").open("w") as file:
            process = self._cluster.lab.popen(self._node, [*ETCDCTL, *words], env=ETCDCTL_ENVIRONMENT, stdout=file)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        self._processes.append(process)
        return log

    def assert_undisturbed(self):
        output, _ = self._writer.communicate(timeout=COMMAND_S)
        assert self._writer.returncode == 0
        values = [*map(str, range(int(output)))]
        self._cluster.wait(lambda: values[-1] in self._events.read_text().split(), "the last event")
        assert self._events.read_text().split()[2::3] == values
        assert self._queue() == self._first_queue and not self._waiter.read_text()
        assert json.loads(self._etcdctl("--write-out=json", "lease", "timetolive", f"{self._lease:x}"))["ttl"] > 0
        assert [process.poll() for process in self._processes] == [None] * len(self._processes)


def test_a_client_of_one_node_keeps_its_watch_lease_and_lock_through_a_restart(pair):
    before = daemons(pair)
    with contextlib.ExitStack() as stack:
        clients = [Clients(pair, node, stack) for node in pair.hosts]
        pair.operator("cibadmin", "--modify", "--xml-text", f"<configuration>{SLOW_START}</configuration>")
        print(pair.foodctl("restart", "--yes", code=0, timeout_s=3 * COMMAND_S).err)
        pair.operator("cibadmin", "--delete", "--xml-text", '<meta_attributes id="slow"/>')
        pair.wait(lambda: all(len(pair.lab.pids_of(node, GATEWAY)) == 1 for node in pair.hosts), "one gateway")
        time.sleep(TTL_S)  # a lease that its client no longer renews has expired by then
        for one in clients:
            one.assert_undisturbed()
    assert all(pair.daemon(node) != pid and pair.wait_status(node)["port_kept"] for node, pid in before.items())
    assert not pair.failures()


def test_a_client_of_one_node_keeps_its_watch_lease_and_lock_through_a_crash(pair):
    takeovers.wait_takeover_ready(pair)
    node = pair.primary()
    with contextlib.ExitStack() as stack:
        clients = Clients(pair, node, stack)
        pair.wait_restarted(node, pair.kill(node))
        wait_ports_open(pair)
        pair.wait(lambda: len(pair.lab.pids_of(node, GATEWAY)) == 1, "one gateway")
        time.sleep(TTL_S)  # a lease that its client no longer renews has expired by then
        clients.assert_undisturbed()
    assert pair.wait_status(node)["port_kept"]
    pair.repair()


def test_no_process_is_left_if_a_standby_follows_a_crash(pair):
    (node,) = pair.backups()
    with pair.with_property("transition-delay", f"{TRANSITION_DELAY_S}s", "0s"):
        pair.kill(node)
        pair.standby(node)
        pair.wait(lambda: not pair.lab.pids_of(node, PROCESSES), "no process of food", LINGER_S_MAX / 2)
    assert "keeps its ports open" in pair.lab.path(node, FOOD_LOG).read_text().rpartition("started the daemon")[2]
    pair.standby(node, on=False)
    pair.repair()
    wait_served(pair)


def test_clients_notice_nothing_while_a_node_enters_and_leaves_corosyncs_list(pair):
    def replace_gateways(sed_script):
        before = {node: pair.lab.pids_of(node, GATEWAY) for node in pair.hosts}
        for node in pair.hosts:
            pair.lab.run(node, ["sed", "-i", sed_script, "/etc/corosync/corosync.conf"])
        pair.operator("corosync-cfgtool", "-R")
        for node, (old,) in before.items():
            pair.wait(lambda node=node, old=old: old not in pair.lab.pids_of(node, GATEWAY), "the next gateway")
        wait_ports_open(pair)  # with a third node in the list, the pair warns, and so does not settle

    with contextlib.ExitStack() as stack:
        clients = [Clients(pair, node, stack) for node in pair.hosts]
        replace_gateways(r"/^nodelist/a node {\nring0_addr: 10.77.0.3\nname: n3\nnodeid: 3\n}")
        replace_gateways(r"/^node {$/,/^}$/d")
        wait_served(pair)
        for one in clients:
            one.assert_undisturbed()
    assert not pair.failures()


@contextlib.contextmanager
def between_stop_and_start(cluster, node):
    """Restart food on a backup node. Run the body after foodctl was killed, while Pacemaker delays the start."""
    argv, gateway = ["foodctl", "restart", "--yes", node], cluster.lab.pids_of(node, GATEWAY)
    with cluster.with_property("transition-delay", f"{TRANSITION_DELAY_S}s", "0s"):
        with cluster.lab.popen(node, argv) as process:
            cluster.wait(lambda: not cluster.runs(node), "the stop")
            process.kill()
        time.sleep(2)  # the agent has asked Pacemaker several times by then
        assert cluster.lab.pids_of(node, GATEWAY) == gateway and not cluster.runs(node)
        yield


def test_no_process_is_left_if_the_start_of_a_restart_is_called_off(pair):
    def wait_nothing_runs():
        began = time.monotonic()
        pair.wait(lambda: not pair.lab.pids_of(node, PROCESSES), "no process of food", LINGER_S_MAX / 3)
        print(f"no process after {time.monotonic() - began:.1f} s")
        assert pair.lab.path(node, FOOD_LOG).read_text().endswith("guardian exiting\n")  # no start has followed

    def wait_ready():
        wait_served(pair)
        takeovers.wait_takeover_ready(pair)
        return pair.backups()[0]

    with between_stop_and_start(pair, node := wait_ready()):
        pair.standby(node)
        wait_nothing_runs()
    pair.standby(node, on=False)
    with between_stop_and_start(pair, node := wait_ready()), pair.with_meta("target-role", "Stopped"):
        wait_nothing_runs()
    with between_stop_and_start(pair, node := wait_ready()):
        pair.lab.signal(node, "^pacemakerd", "TERM")
        wait_nothing_runs()
        pair.wait(lambda: not pair.lab.pids_of(node, "^pacemakerd"), "the end of Pacemaker")
        pair.start_pacemaker(node)
        pair.lab.wait_online()
    wait_ready()
    assert not pair.failures()


def test_no_process_is_left_after_a_standby_a_disable_or_a_stop_of_the_cluster(pair):
    def assert_nothing_runs(*nodes):
        pair.operator("crm_resource", "--wait")
        assert not any(pair.lab.pids_of(node, PROCESSES) for node in nodes)

    node = pair.primary()
    pair.standby(node)
    assert_nothing_runs(node)
    pair.standby(node, on=False)
    wait_served(pair)
    with pair.with_meta("target-role", "Stopped"):
        assert_nothing_runs(*pair.hosts)
    wait_served(pair)
    assert not pair.failures()
    for node in pair.hosts:
        pair.lab.signal(node, "^pacemakerd", "TERM")
    pair.wait(lambda: not any(pair.lab.pids_of(node, "^pacemakerd") for node in pair.hosts), "the end of Pacemaker")
    assert not any(pair.lab.pids_of(node, PROCESSES) for node in pair.hosts)
