"""A rolling upgrade, under write load, to a version that supports one more operation."""

from __future__ import annotations

import signal

from support.daemons import Cluster, client, query_node, wait_for_same_state
from support.marks import only_long
from support.next_version import NEXT
from support.paths import SUPPORT
from support.waiting import eventually

from food.shared.wire.codec import pack

PORT = 20_130
REPLACE = [1, "w", pack([0, 0, 0, "replace", b"k", b"new"])]
GRANT = [1, "w", pack([0, 0, 0, "grant", 1, 60_000])]


@only_long
def test_a_new_operation_comes_into_use_with_the_last_member_that_is_updated() -> None:
    with Cluster(3, PORT) as cluster:
        n1, n2, n3 = cluster
        cluster.promote("n1")
        eventually("the log gets today's version", lambda: query_node(n1, GRANT)[1] in (0, "lease_exists"))
        with client(cluster) as writer:
            for node in (n3, n2):
                node.kill(signal.SIGTERM)
                node.program = [str(SUPPORT / "next_version.py")]
                node.start()
                eventually(f"{node.name} comes back", lambda node=node: node.score is not None)
                writer.put(b"k", b"v")
            refused = query_node(n1, REPLACE)
            assert refused[1] == "bad_request", "the older primary does not even know it"
            assert n1.request("demote")["rc"] == 0
            cluster.promote("n2")
            refused = query_node(n2, REPLACE)
            assert refused[1] == "refused" and "every member" in refused[2]["text"]
            n1.kill(signal.SIGTERM)
            n1.program = n2.program
            n1.start()
            eventually("it is accepted", lambda: query_node(n2, REPLACE)[1] == 0)
            wait_for_same_state(cluster)
            n1.kill(signal.SIGTERM)
            n1.program = None
            n1.start()
            eventually("an older food refuses a log that it does not know", lambda: n1.exiting)
            assert f"version {NEXT}" in str(n1.exiting)
            n1.kill()
            n1.program = n2.program
            n1.start()
            writer.put(b"k", b"later")
            wait_for_same_state(cluster)
