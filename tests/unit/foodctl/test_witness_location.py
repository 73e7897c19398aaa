"""`foodctl witness` writes a node's file only on a node, and only for a witness on a third host."""

from xml.etree.ElementTree import Element

import pytest
from support.foodctl import Foodctl

from food.client.errors import Unavailable
from food.foodctl.interface import REFUSED
from food.foodctl.setup import witness_command
from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import Facts
from food.shared.net import witness_host
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile

HERE, PEER, THIRD = "192.0.2.1", "192.0.2.2", "192.0.2.3"


@pytest.mark.parametrize(
    ("address", "pacemaker", "refusal"),
    [
        (THIRD, "running", ""),
        (THIRD, "stopped", ""),
        (THIRD, "missing", "no cluster node"),
        (HERE, "stopped", "runs on this machine"),
        (PEER, "running", "an address of n2"),
    ],
)
def test_only_a_node_gets_the_file_of_a_witness_on_a_third_host(address, pacemaker, refusal, tmp_path, monkeypatch):
    def read_cluster(_timeout_s):
        if pacemaker != "running":
            raise Unavailable("cibadmin failed")
        corosync = {"nodelist.node.0.name": "n1", "nodelist.node.1.name": "n2", "nodelist.node.1.ring0_addr": PEER}
        return Facts(Cib(Element("cib")), corosync, (), 0, "")

    file = WitnessFile("ab" * 8, address, 1, ClientKeys(bytes(32), bytes(32)))
    monkeypatch.setattr(witness_command, "DEFAULT_PATH", str(tmp_path / "witness"))
    monkeypatch.setattr(witness_command, "_read_input", lambda: file)
    monkeypatch.setattr(witness_command, "fetch_record", lambda *_: None)
    monkeypatch.setattr(witness_command.cli, "is_installed", lambda _: pacemaker != "missing")
    monkeypatch.setattr(witness_command.queries, "read_cluster", read_cluster)
    monkeypatch.setattr(witness_host, "_is_local", lambda one: one == HERE)
    path = tmp_path / "kv.witness"
    result = Foodctl()("witness", "--to", path, code=REFUSED if refusal else 0)
    assert refusal in result.err and path.exists() != bool(refusal)
