"""Test that the takeover spares a node with one long iteration, but replaces one whose iterations are all long."""

import contextlib
from pathlib import Path

import pytest
from support.daemons import Cluster, client, report
from support.marks import only_long
from support.waiting import eventually
from support.witness import WitnessHost, guardian_packet

PORT, WITNESS_PORT = 19_640, 19_648
PROMOTABLE = {"clone": "food-clone", "managed": True, "busy": False, "quorum": True, "promoted": True, "ban": ""}


@only_long
@pytest.mark.parametrize(
    ("size", "crawler"), [(3, "n1"), pytest.param(2, "n1", marks=only_long), pytest.param(2, "n2", marks=only_long)]
)
def test_a_node_is_replaced_after_several_iterations_of_two_seconds_but_not_after_one(size, crawler):
    with contextlib.ExitStack() as stack:
        witness = guardian_packet(*stack.enter_context(WitnessHost(WITNESS_PORT)).add("pair")) if size == 2 else None
        cluster = Cluster(size, PORT, [str(Path(__file__).with_name("crawling_daemon.py"))])
        for node in cluster:
            node.more_settings, node.witness = {"takeover_ms": 1_000}, witness
            node.on_packet = lambda packet, node=node: "survey" in packet and node.send(survey=PROMOTABLE)
        stack.enter_context(cluster).promote("n1")
        eventually("a possible takeover", lambda: not report(cluster["n1"], True).get("takeover_blocker"))
        others = [node for node in cluster if node.name != crawler]

        def terms(node):
            status = report(node, True)
            return status["role"] == "primary" and (status["epoch"][0], status["self"]["member_list"])

        before, marker = terms(cluster["n1"]), cluster[crawler].data_dir / "crawl"
        marker.touch()
        eventually("its replacement", lambda: any(terms(node) not in (False, before) for node in others))
        assert marker.stat().st_size >= 2
        with client(cluster, *(node.name for node in others)) as food:
            food.put("after", "it")
