"""Ordinary resources and constraints that have a say in where food is promoted.

A ping rule keeps the Promoted role off a node that does not reach the router, which is the lab's client host. All
resources are sticky. The *anchor* is a resource with a preferred node, and the Promoted role is colocated with it.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import NamedTuple

from cluster.operations import CLONE, Cluster
from lab import layout

ANCHOR = "anchor"
COLOCATION = "promoted-with-anchor"
PREFERENCES = ("50", "10000", "INFINITY")  # the stickiness outweighs the first
STICKINESSES = ("100", "1000")
COLOCATED = 0.7  # share of the arrangements; in the others, the role is free to leave the anchor's node
# In these commands, the anchor comes last, so that a lab that has it has everything.
COMMANDS = (
    f"pcs resource create ping ocf:pacemaker:ping host_list={layout.CLIENT_ADDRESS} dampen=2s attempts=2 timeout=1"
    " op monitor interval=3s clone",
    f"pcs constraint location {CLONE} rule role=Promoted score=-INFINITY not_defined pingd or pingd lt 1",
    f"pcs resource create {ANCHOR} ocf:pacemaker:Dummy",
    f"pcs constraint location {ANCHOR} rule score=-INFINITY defined pingd and pingd lt 1",
)


class Arrangement(NamedTuple):
    """The scores that an operator has chosen."""

    preferred_node: str
    preference: str
    stickiness: str
    is_colocated: bool

    def __str__(self) -> str:
        role = "follows it" if self.is_colocated else "is free"
        return (
            f"{ANCHOR} prefers {self.preferred_node}={self.preference}, the role {role}, stickiness {self.stickiness}"
        )

    def command(self) -> tuple[str, ...]:
        """Return the command that makes all these settings in one change."""
        xml = f"""<configuration><constraints>
            <rsc_location id="{ANCHOR}-prefers" rsc="{ANCHOR}" node="{self.preferred_node}" score="{self.preference}"/>
            <rsc_colocation id="{COLOCATION}" rsc="{CLONE}" rsc-role="Promoted" with-rsc="{ANCHOR}"
                score="{"INFINITY" if self.is_colocated else 0}"/>
            </constraints><rsc_defaults><meta_attributes id="sticky">
            <nvpair id="sticky-value" name="resource-stickiness" value="{self.stickiness}"/>
            </meta_attributes></rsc_defaults></configuration>"""
        return "cibadmin", "--modify", "--scope", "configuration", "--xml-text", xml


def draw_arrangement(rng: random.Random, nodes: Sequence[str]) -> Arrangement:
    return Arrangement(rng.choice(nodes), rng.choice(PREFERENCES), rng.choice(STICKINESSES), rng.random() < COLOCATED)


def create(cluster: Cluster, seed: int) -> None:
    """Add the neighbors to a healthy cluster, unless it has them, and colocate the role with the anchor."""
    if cluster.lab.run(cluster.on()[0], ["crm_resource", "--resource", ANCHOR, "--query-xml"], check=False).returncode:
        for command in COMMANDS:
            cluster.operator(*command.split())
    arrangement = draw_arrangement(random.Random(seed), cluster.hosts)._replace(is_colocated=True)
    cluster.log(str(arrangement))
    cluster.lab.run(cluster.on()[0], arrangement.command())
    cluster.operator("crm_resource", "--wait")
    cluster.settle()


def move_command(target: str) -> list[str]:
    """Return the command that moves the anchor. It first weakens the preference, or pcs would refuse the move."""
    xml = f'<rsc_location id="{ANCHOR}-prefers" score="{PREFERENCES[0]}"/>'
    script = f"cibadmin --modify --scope constraints --xml-text '{xml}' && exec pcs resource move {ANCHOR} {target}"
    return ["sh", "-c", script]


def is_colocated(cluster: Cluster) -> bool:
    """Return whether Pacemaker promotes food only on the anchor's node."""
    xpath = f"//rsc_colocation[@id='{COLOCATION}'][@score='INFINITY']"
    return any(
        cluster.lab.run(node, ["cibadmin", "--query", "--xpath", xpath], check=False).returncode == 0
        for node in cluster.on()[:1]
    )
