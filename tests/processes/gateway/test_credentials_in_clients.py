"""One directory of credentials serves etcdctl, Python and Node.js, whatever happens to the nodes and the clock.

The cluster tests of Patroni and Kubernetes use such credentials, too.
"""

import http.client
import os
import shlex
import subprocess
from contextlib import ExitStack, closing, suppress
from itertools import count
from unittest.mock import patch

from lab import packages
from support.agent_node import parameters
from support.credentials import foodctl_on, gateway_options, tls_context
from support.daemons import promote_best, report, serving, wait_for_same_state, why
from support.gateways import PORT as ETCD_PORT
from support.gateways import Gateway, etcdctl
from support.marks import only_long
from support.real_node import ADDRESS, RealNode
from support.waiting import HANG_TIMEOUT_S, eventually

pytestmark = only_long

PORT = 21_770
VIRTUAL_IP = "127.0.3.9"
ADD_USER = "user", "add", "billing", "--readwrite", "billing/", "--credentials"
# Go reads the clock without the C library, so this does not affect etcdctl.
IN_TEN_YEARS = {
    "LD_PRELOAD": "/usr/$LIB/faketime/libfaketimeMT.so.1",
    "FAKETIME": "+10y",
    "FAKETIME_DONT_FAKE_MONOTONIC": "1",
}
# Each takes a host, a port and a value. It writes that value, and prints the year by its clock.
PYTHON = """
import etcd3, sys, time
_, host, port, value = sys.argv
client = etcd3.client(host, port, "ca.pem", "key.pem", "cert.pem", grpc_options=[("grpc.enable_http_proxy", 0)])
client.put("billing/k", value)
print(time.gmtime().tm_year)
"""
NODE_JS = """
const [, host, port, value] = process.argv, read = (name) => require("fs").readFileSync(`${name}.pem`);
const tls = { ca: read("ca"), cert: read("cert"), key: read("key") };
require("https").request({ host, port, method: "POST", path: "/v3/kv/put", agent: false, ...tls }, (response) => {
  console.log(new Date().getUTCFullYear());
  process.exit(response.statusCode === 200 ? 0 : 1);
}).end(JSON.stringify({ key: btoa("billing/k"), value: btoa(value) }));
"""
VALUES = map(str, count())


def use_with_every_client(directory, host, environment=()):
    """Write a key with each client, and read it back. Return the years that the clients' clocks show."""
    files = f"--endpoints=https://{host}:{ETCD_PORT}", "--cacert=ca.pem", "--cert=cert.pem", "--key=key.pem"
    assert "permission denied" in etcdctl(*files, "put", "other", "", cwd=directory, fails=True)
    years = set()
    for program in ((packages.PYTHON, "-c", PYTHON), ("node", "-e", NODE_JS)):
        value = next(VALUES)
        argv, variables = [*program, host, str(ETCD_PORT), value], os.environ | dict(environment)
        years.add(int(subprocess.check_output(argv, cwd=directory, env=variables, timeout=HANG_TIMEOUT_S)))
        assert etcdctl(*files, "get", "billing/k", "--print-value-only", cwd=directory) == f"{value}\n"
    return years


def wait_until_served(directory, host):
    def is_served():
        connection = http.client.HTTPSConnection(
            host, ETCD_PORT, timeout=HANG_TIMEOUT_S, context=tls_context(directory)
        )
        with suppress(OSError), closing(connection):
            connection.request("POST", "/v3/cluster/member/list", "{}")
            return connection.getresponse().status == 200

    eventually(f"the gateway at {host}", is_served)


def test_credentials_outlast_a_failover_a_replaced_node_and_ten_years(tmp_path):
    with serving(3, PORT) as cluster, ExitStack() as stack:
        n1, n2, n3 = cluster

        def start_gateway(node):
            gateway = stack.enter_context(closing(Gateway.beside(node, *gateway_options(node))))
            wait_until_served(tmp_path, node.address)
            return gateway

        eventually("the log version", lambda: report(n2)["audits"])
        foodctl_on(n2, *ADD_USER, tmp_path)
        foodctl_on(n2, "auth", "enable")
        first = start_gateway(n1)
        start_gateway(n2)
        (year,) = use_with_every_client(tmp_path, n1.address)

        first.close()
        n1.wipe()
        promote_best(cluster)
        use_with_every_client(tmp_path, n2.address)

        n1.start()
        eventually("the new store is seen", lambda: "foodctl member replace n1" in why(n1).text)
        eventually("the replacement", lambda: foodctl_on(n2, "member", "replace", "n1", code=None).code == 0)
        wait_for_same_state(cluster)
        start_gateway(n1)
        use_with_every_client(tmp_path, n1.address)

        with patch.dict(os.environ, IN_TEN_YEARS):
            start_gateway(n3)
        assert min(use_with_every_client(tmp_path, n3.address, IN_TEN_YEARS)) >= year + 9  # "10y" has no leap days


def test_the_printed_command_works_and_credentials_outlast_a_new_virtual_ip(tmp_path):
    settings, directory = parameters(etcd_port=ETCD_PORT, etcd_cert="auto", etcd_local="certificate"), tmp_path / "a b"
    with closing(RealNode(tmp_path)) as node:
        node.up(**settings)
        cib = {"food": {name.removeprefix("OCF_RESKEY_"): value for name, value in settings.items()}}
        with patch("food.foodctl.credentials.read_clones", lambda _: cib):
            done = foodctl_on(node, *ADD_USER, directory)
        wait_until_served(directory, ADDRESS)
        assert not done.err and "n1" in etcdctl(*shlex.split(done.out.splitlines()[-1])[1:])

        assert node("reload-agent", **settings, **parameters(client_addresses=VIRTUAL_IP)) == 0
        wait_until_served(directory, VIRTUAL_IP)
        use_with_every_client(directory, VIRTUAL_IP)
