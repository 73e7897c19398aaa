"""What etcdctl and Patroni learn from the member list on loopback, where they cannot use the other members."""

from __future__ import annotations

import pytest
from support.gateways import Endpoint
from unit.gateway.listen.listening import visit
from unit.gateway.state_daemons import CLUSTER, StateDaemons

from food.client.status import parse

HEALTH = "endpoint", "health", "--cluster"
OWN = {"node": "n1", "voting": True, "answers": True, "role": "primary", "endpoint": "127.0.0.1:1"}


@pytest.fixture
def peer(monkeypatch):
    """Return the second member's row in the daemon's status, which the test may change."""
    row = {"node": "n2", "voting": True, "answers": True, "endpoint": "127.0.0.2:1"}

    async def status(self, timeout_s=0):
        return parse({"cluster": CLUSTER, "epoch": [1, "s"], "node": "n1", "primary": OWN, "members": [OWN, {**row}]})

    monkeypatch.setattr(StateDaemons, "status", status)
    return row


def urls_for_patroni(gateway):
    return [url for member in gateway.ok("cluster/member/list")["members"] for url in member.get("clientURLs", [])]


def test_cluster_health_fails_while_a_member_is_down(peer):
    def client(port):
        gateway = Endpoint(f"127.0.0.1:{port}")
        gateway.etcdctl(*HEALTH)
        peer["answers"] = False
        assert f"https://127.0.0.2:{port} is unhealthy" in gateway.etcdctl(*HEALTH, "--command-timeout=1s", fails=True)
        peer["answers"] = True
        gateway.etcdctl(*HEALTH)

    visit(client)


@pytest.mark.parametrize("options", [{}, {"plaintext": True, "local": "open"}], ids=["local", "plaintext"])
@pytest.mark.parametrize("change", [{"answers": False}, {"voting": False, "away": True}], ids=["silent", "away"])
def test_only_grpc_clients_get_a_url_for_a_member_that_is_down(peer, change, options):
    peer |= change | {"endpoint": None}

    def client(port):
        gateway = Endpoint(f"127.0.0.1:{port}")
        _, down = gateway.etcdctl("member", "list").splitlines()
        assert down.split(", ")[4].endswith(f"://n2:{port}")
        assert urls_for_patroni(gateway) == [f"http://127.0.0.1:{port}"]

    visit(client, **options)
