"""Clusters for the tests of the takeover: three nodes, and a pair with a witness, with or without a quorum device."""

from __future__ import annotations

import contextlib
import re

from cluster import recipes
from cluster.operations import new_cluster, pattern_of
from cluster.pairs import FENCE_CALLS, times_logged, wrap_fence_agent
from lab import layout, witness

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED

TAKEOVER, NO_TAKEOVER = "takeover_ms=1000", "takeover_ms="
BEGINS = "tries to become the interim primary"  # in food's log
VERDICT = "peer down: "  # in food's log, before the node's name
TAKES_ROLE = "handover: taking the role"  # in food's log
SETUPS = ("three-nodes", "pair", "quorum-device")


def set_up(cluster, *parameters):
    """Run `foodctl setup` with these parameters, and wait until the cluster is healthy."""
    done = cluster.foodctl("setup", "--yes", *parameters, code=0)
    cluster.settle()
    return done


@contextlib.contextmanager
def cluster_for(setup, directory, *parameters, **lab_options):
    """Run one of SETUPS with Corosync's default timeouts, under which a short outage loses no token."""
    nodes = 3 if setup == "three-nodes" else 2
    with new_cluster(setup, nodes, directory, token_ms=recipes.DEFAULT_TOKEN_MS, **lab_options) as cluster:
        # On a busy machine, Pacemaker would run one action at a time.
        cluster.set_property("load-threshold", "10000%")
        if nodes == 2:
            witness.start(cluster.lab)
            witness.add_cluster(cluster.lab, setup)
            parameters = (f"witness={witness.FILE}", *parameters)
        if setup == "quorum-device":
            witness.add_quorum_device(cluster.lab)
            cluster.lab.kill(*cluster.hosts)
            boot_all(cluster)
        set_up(cluster, *parameters)
        yield cluster


def add_heuristic(cluster):
    """Change corosync.conf as `foodctl setup` advises when it refuses the takeover beside a quorum device."""
    advice = cluster.foodctl("setup", "--yes", TAKEOVER, code=REFUSED).err
    section = "\n".join(["device {", "heuristics {", *re.findall(r"`(\w+: [^`]+)`", advice), "}"])
    for node in cluster.hosts:
        text = cluster.sh(node, f"cat {layout.COROSYNC_CONF}").replace("device {", section)
        cluster.lab.run(node, ["tee", layout.COROSYNC_CONF], input=text)
    cluster.sh("n1", re.search(r"run `(.*?)`", advice)[1])


def wait_takeover_ready(cluster):
    def is_ready():
        status = cluster.status(cluster.primary())
        return status.get("takeover_ms") and status["role"] == "primary" and not status.get("takeover_blocker")

    cluster.wait_failover_ready()
    cluster.wait(is_ready, "a possible takeover")


def wait_witness_unreachable(cluster):
    """Wait until each node has told its peer that it cannot reach the witness."""

    def is_told(node):  # the primary's state may name both nodes
        pattern = pattern_of(Code.WITNESS_UNREACHABLE, node="NODE").replace("NODE", rf"{node}( and \S+)?")
        return re.search(pattern, cluster.states().get(node, ""))

    cluster.wait(lambda: all(map(is_told, cluster.hosts)), "both nodes' warnings about the witness")


def wait_interim(cluster, *nodes):
    """Wait until one of these nodes serves as the interim primary, and return it."""
    found = []

    def look():
        statuses = {node: cluster.status(node) for node in nodes}
        found[:] = [node for node, status in statuses.items() if status.get("interim") and status["role"] == "primary"]
        return found

    cluster.wait(look, "an interim primary")
    return found[0]


def boot_all(cluster):
    """Boot the nodes that are off, each with its quorum device if it has one, and wait until they are online."""
    lab = cluster.lab
    off = [node for node in cluster.hosts if not lab.on(node)]
    if off:
        lab.start(*off)
    for node in off:
        if "device {" in cluster.sh(node, f"cat {layout.COROSYNC_CONF}"):
            witness.start_quorum_device(lab, node)
    lab.wait_online()


def lose_primary_with_fencing_held(cluster):
    """Cut the primary's power, and return it and the interim primary. The fencing ends with `release_fencing`."""
    old, rest = cluster.primary(), cluster.backups()
    for node in rest:
        if "fence_wrapper" not in cluster.sh(node, "ls /run"):
            wrap_fence_agent(cluster, node)
        cluster.sh(node, f"rm -f /run/fence-answer; touch /run/fence-hold; truncate --size=0 {FENCE_CALLS}")
    cluster.lab.kill(old)
    return old, wait_interim(cluster, *rest)


def release_fencing(cluster):
    for node in cluster.on():
        cluster.sh(node, "rm -f /run/fence-hold /run/fence-answer")


def delete_constraints(cluster):
    xpath = '//constraints/*[starts-with(@id,"test-") or starts-with(@id,"cli-")]'
    cluster.operator("cibadmin", "--delete-all", "--force", "--xpath", xpath)


def leaders(cluster):
    return [node for node in cluster.hosts if cluster.wait_status(node)["role"] != "backup"]


def handovers(cluster):
    return sum(times_logged(cluster, node, TAKES_ROLE) for node in cluster.hosts)
