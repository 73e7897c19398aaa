"""A real node measures each shared limit, and warns before one is reached."""

import re
import resource
import socket
from contextlib import ExitStack, closing

import pytest
from support.gateways import Endpoint
from support.marks import only_long
from support.real_node import ADDRESS, RealNode
from support.waiting import eventually

from food.conditions.catalog import Code
from food.shared.limits import Limit

PORT = 23_791
LEASES_MAX, QUOTA_MIB = 10, 100


@pytest.fixture
def node(tmp_path):
    with closing(RealNode(tmp_path)) as made:
        made.set_daemon_constants({"food.daemon.clients.limits.LEASE_BYTES": QUOTA_MIB * 2**20 // LEASES_MAX})
        made.environment["OCF_RESKEY_quota_mib"] = str(QUOTA_MIB)
        made.environment["OCF_RESKEY_etcd_port"] = str(PORT)
        made.up()
        yield made


@pytest.fixture
def gateway(node):
    made = Endpoint(f"{ADDRESS}:{PORT}")
    eventually("the gateway is healthy", made.ready)
    return made


def gauge(gateway, name):
    found = re.findall(rf'^food_limit_{name}{{limit="(\w+)"}} (.*)', gateway.get("/metrics")[1], re.M)
    return {limit: float(value) for limit, value in found}


def test_each_limit_has_metrics_and_a_warning_precedes_the_last_lease(node, gateway):
    names = {*map(str, Limit)}
    eventually("every limit is measured", lambda: gauge(gateway, "used").keys() == names)
    assert {name for name, value in gauge(gateway, "max").items() if value > 0} == names
    with closing(gateway.watch(key=b"k")) as watch:
        next(watch)
        eventually("the watch is counted", lambda: gauge(gateway, "used")["etcd_streams"])
    assert not node.conditions(Code.LIMIT_NEAR)
    leases = [gateway.ok("lease/grant", TTL=3600)["ID"] for _ in range(LEASES_MAX * 8 // 10)]
    eventually("a warning", lambda: node.conditions(Code.LIMIT_NEAR) == [Limit.LEASES.warning(LEASES_MAX).text])
    eventually(
        "the alert's series", lambda: re.search(r'^food_trouble{kind="limits"', gateway.get("/metrics")[1], re.M)
    )
    assert gauge(gateway, "used")["leases"] == len(leases)
    gateway.ok("lease/revoke", ID=leases[0])
    eventually("the warning ends", lambda: not node.conditions(Code.LIMIT_NEAR))


@only_long
def test_gateways_limit_becomes_a_condition_of_its_node(node, gateway):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    maximum = int(gauge(gateway, "max")["etcd_connections"])
    with ExitStack() as stack:
        for _ in range(maximum * 81 // 100):
            client = stack.enter_context(socket.create_connection((ADDRESS, PORT)))
            client.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
        expected = [Limit.ETCD_CONNECTIONS.warning(maximum).text]
        eventually("a warning", lambda: node.conditions(Code.LIMIT_NEAR) == expected)
        gateway.ok("kv/put", key=b"still", value=b"served")
    eventually("the warning ends", lambda: not node.conditions(Code.LIMIT_NEAR))
