"""The daemon finds out from its witness file and Corosync's links whether the witness runs on a member's node."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.conditions.catalog import Code
from food.daemon.control.witness_client import WitnessClient
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile

LINKS = {"n1": "192.0.2.1,127.0.0.1", "n2": "192.0.2.2,2001:db8::2", "n3": "192.0.2.3"}


@plain_cases(1)
@pytest.mark.parametrize(
    ("address", "member"), [("192.0.2.1", "n1"), ("2001:db8:0::2", "n2"), ("192.0.2.3", ""), ("127.0.0.1", "")]
)
def test_a_witness_with_the_address_of_a_member_is_reported(address, member):
    sim = witnessed_pair()
    health, transport = sim.node("n1").health, SimpleNamespace(context=None, add_to_wait_set=lambda _: None)
    file = WitnessFile("ab" * 8, address, 1, ClientKeys(bytes(32), bytes(32)))
    with closing(WitnessClient(sim.node("n1").replica, health, transport, lambda _: None)) as client:
        client.configure({"file": file.format(), "addresses": [address]})
        client.locate(LINKS)
        assert (health.member_with_witness, health.witness_address) == (member, file.address)
        assert (Code.WITNESS_ON_MEMBER(node="n1") in health.conditions(sim.now)) == (member == "n1")
        client.configure(None)
        client.locate(LINKS)
        assert not health.member_with_witness and not health.witness_address
