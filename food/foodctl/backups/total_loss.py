"""The first step of `foodctl restore` after all stores are lost: bootstrap a cluster that awaits it (M12)."""

from __future__ import annotations

import argparse

from food.client.client import Client
from food.client.errors import Refused
from food.client.text import printable
from food.foodctl import members
from food.foodctl.interface import confirm
from food.foodctl.messages import warn

TAKES_RECORD = (
    "it takes over the former cluster's record at the witness. If that cluster is only stopped, it could then neither"
    " fail over nor start on one node. For a rehearsal, answer no, and use a witness file with a new name"
)


def bootstrap_if_lost(options: argparse.Namespace, client: Client) -> None:
    """Create a cluster that blocks all clients, after asking, if food waits because no node has data."""
    status = client.status(everybody=True)
    if not members.is_data_lost(status):
        return
    nodes = sorted(members.known_nodes(status))
    if silent := sorted({*nodes} - {node.node for node in status.nodes.values()}):
        raise Refused(
            f"nothing was changed: there is no answer from {printable(', '.join(silent))}, which may still have the"
            " data. Start food there, or remove a node that is lost for good from Corosync's node list"
        )
    if len({node.version for node in status.nodes.values()}) > 1:
        raise Refused("nothing was changed: install the same version of food on all nodes, and restart it there")
    names = printable(", ".join(nodes))
    warn(f"no node has data, so a new cluster of {names} will replace the former one, whose data cannot be used again")
    if any(node.witness_offered for node in status.nodes.values()) and len(nodes) <= 2:
        warn(TAKES_RECORD)  # the witness cannot tell a lost cluster from one that is only stopped
    confirm(options, "Create the new cluster?")
    members.bootstrap_cluster(client, nodes, True, options.timeout or members.WAIT_S, for_restore=True)
    warn("the new cluster serves no key until a restore has finished. If this one is interrupted, run it again")
