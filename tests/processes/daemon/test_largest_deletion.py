"""Test that the largest deletion neither deposes the primary of a pair nor costs it the other member."""

import contextlib

import pytest
from support.daemons import Cluster, client, report
from support.marks import only_long
from support.waiting import eventually
from support.witness import WitnessHost, guardian_packet

from food import Condition, Delete, Put, TooLarge
from food.core.state.deletion import KEYS_MAX

PORT, WITNESS_PORT = 19_700, 19_708
PROMOTABLE = {"clone": "food-clone", "managed": True, "busy": False, "quorum": True, "promoted": True, "ban": ""}
LEASE = 7


def delete_as_leader(food):
    food.put("keys/one too many", "")
    with pytest.raises(TooLarge, match=f"limited to {KEYS_MAX} keys"):
        food.delete_all("keys/")
    food.delete("keys/one too many")
    revision = food.put("leader", "me")
    assert food.txn([Condition("leader", "value", "=", b"me")], [Delete("keys/", prefix=True)]).answers == [KEYS_MAX]
    return revision


def revoke(food):
    with pytest.raises(TooLarge, match=f"at most {KEYS_MAX} keys"):
        food.put("keys/one too many", "", lease=LEASE)
    revision = food.revision()
    food.revoke(LEASE)
    return revision


@only_long
@pytest.mark.parametrize("delete", [delete_as_leader, revoke])
def test_the_epoch_and_the_members_stay_the_same(delete):
    with contextlib.ExitStack() as stack:
        witness = guardian_packet(*stack.enter_context(WitnessHost(WITNESS_PORT)).add("pair"))
        cluster = Cluster(2, PORT)
        for node in cluster:
            node.more_settings, node.witness = {"takeover_ms": 1_000}, witness
            node.on_packet = lambda packet, node=node: "survey" in packet and node.send(survey=PROMOTABLE)
        stack.enter_context(cluster).promote("n1")
        food = stack.enter_context(client(cluster, "n1", "n2"))
        food.grant(3_600, number=LEASE)
        for first in range(0, KEYS_MAX, 1_000):
            food.txn(then=[Put(f"keys/{number:07}", "v", lease=LEASE) for number in range(first, first + 1_000)])
        eventually("a possible takeover", lambda: not report(cluster["n1"], True).get("takeover_blocker"))

        def terms():
            statuses = [report(node, True) for node in cluster]
            return [(status["role"], status["epoch"], status["self"]["member_list"]) for status in statuses]

        before = terms()
        revision = delete(food)
        assert (food.count("keys/"), food.revision()) == (0, revision + 1)
        # These entries make both nodes flush the deletion, if they have not yet.
        for _ in range(3):
            revision = food.txn(then=[Put(f"later/{number}", "") for number in range(1_000)]).revision
            eventually("the backup node", lambda at=revision: report(cluster["n2"], True)["revision"] == at)
        assert terms() == before
