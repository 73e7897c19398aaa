"""The cluster of the lab's random tests: one of the shared setups, beside what a real cluster also has.

That is a colocated address, another resource that starts slowly, and a fence device that can be slow or fail.
"""

from __future__ import annotations

import contextlib
import json
import random
import time
from collections.abc import Iterator
from enum import Enum
from typing import NamedTuple

from cluster import recipes
from cluster.operations import FOOD_LOG, Cluster
from lab import witness
from support.certificates import SHARED_ADDRESS, issue
from support.setups import TAKEOVER_MS, Setup

TAKEOVER_S = 4 * TAKEOVER_MS / 1000  # the longest pause of writes that counts as "a few takeover_ms"
GATE_S = 20  # a fencing may wait for the gate's bound, which failover_s does not include
STARTED, BACKS_OFF = "food daemon: up: ", "leaves the role to other nodes"  # in food's log
ORDERS = "/var/log/hindrances"  # each file there hinders one action of an agent
ETCD_PORT = 2379
CERTIFICATES = {"etcd_cert": "node.pem", "etcd_key": "node.key", "etcd_ca": "ca.pem"}  # in /etc on each node
SLOW = "slow"
SLOW_AGENT = f"""#!/bin/sh
case $1 in
    meta-data) echo '<resource-agent name="Slow"><version>1.1</version><parameters/><actions/></resource-agent>' ;;
    start)
        sleep 1
        if mv {ORDERS}/start {ORDERS}/starting 2>/dev/null; then sleep "$(cat {ORDERS}/starting)"; fi
        touch /run/slow ;;
    stop) rm -f /run/slow ;;
    monitor) [ -e /run/slow ] || exit 7 ;;
esac
"""
FENCE_AGENT = f"""#!/bin/sh
[ $# = 0 ] || exec /usr/lib/fence_lab "$@"
given=$(cat)
case $given in *action=reboot* | *action=off*)
    if mv {ORDERS}/fence {ORDERS}/fencing 2>/dev/null; then . {ORDERS}/fencing; fi
esac
echo "$given" | /usr/lib/fence_lab
"""


class Cause(Enum):
    SLOW_START = "another resource starts for"
    SLOW_FENCING = "the fence device takes"
    FAILED_FENCING = "the fence device fails once, after"


class Hindrance(NamedTuple):
    """Something that delays Pacemaker's reaction to a fault."""

    cause: Cause
    seconds: int

    def __str__(self) -> str:
        return f"{self.cause.value} {self.seconds} s"


def draw_hindrance(rng: random.Random, *, is_fenced: bool) -> Hindrance:
    """Choose a hindrance for a fault. If that gets a node fenced, the hindrance may outlast the gate's bound."""
    if is_fenced:
        return Hindrance(rng.choice([*Cause]), rng.choice((5, 10, GATE_S + 10)))
    return Hindrance(Cause.SLOW_START, rng.choice((5, 10)))


def prepare_etcd_port(cluster: Cluster) -> list[str]:
    """Issue certificates in the cluster's directory, install them on the nodes, and return food's parameters."""
    issue(cluster.directory, SHARED_ADDRESS)
    for node in cluster.lab.nodes:
        for name in ("node.pem", "node.key", "ca.pem", "client.pem", "client.key"):
            cluster.lab.run(node, ["tee", f"/etc/{name}"], input=(cluster.directory / name).read_text())
    return [f"etcd_port={ETCD_PORT}", *(f"{parameter}=/etc/{name}" for parameter, name in CERTIFICATES.items())]


class Deployment:
    def __init__(self, cluster: Cluster, setup: Setup) -> None:
        self.cluster, self.lab, self.setup = cluster, cluster.lab, setup
        self.unready_reason = ""  # as of the last call of `is_ready`
        self._failover_s = 0

    def create(self, *parameters: str) -> None:
        """Set up a new lab, and wait until it is healthy."""
        install = "cat >$0.new; chmod 755 $0.new; mv $0.new $0"
        for node in self.lab.nodes:
            self.cluster.sh(node, f"mkdir {ORDERS}; cp /usr/sbin/fence_lab /usr/lib/fence_lab")
            self.lab.run(node, ["sh", "-ec", install, "/usr/sbin/fence_lab"], input=FENCE_AGENT)
            self.lab.run(node, ["sh", "-ec", install, "/usr/lib/ocf/resource.d/lab/Slow"], input=SLOW_AGENT)
        # On a busy machine, Pacemaker would run one action at a time.
        self.cluster.set_property("load-threshold", "10000%")
        if self.setup.has_witness:
            witness.start(self.lab)
            witness.add_cluster(self.lab, self.setup.name)
        self._restart_slow_resource()
        self.set_up_food(*parameters)

    def create_with_etcd_port(self) -> None:
        """Set up a new lab whose nodes also serve etcd's API to the client host, with TLS."""
        self.create(*prepare_etcd_port(self.cluster), "etcd_progress_s=1")

    def set_up_food(self, *parameters: str) -> None:
        """Configure food and its address, unless that is done. Deleting the clone also deletes its constraints."""
        cib = self.cluster.sh(self.cluster.on()[0], "cibadmin --query --scope configuration")
        if "<rsc_colocation" in cib:
            return
        declined = [] if self.setup.has_takeover else ["takeover_ms="]
        declined += [] if self.setup.has_witness else ["witness="]
        self.cluster.operator("foodctl", "setup", "--yes", "--allow-restart", *self.parameters, *declined, *parameters)
        for command in recipes.shell("vip.pcs.sh"):
            if not ("IPaddr2" in command and "IPaddr2" in cib):
                self.cluster.operator("sh", "-ec", command)
        self.cluster.settle()

    @property
    def parameters(self) -> list[str]:
        """The resource's parameters that make up the setup."""
        wanted = {
            f"witness={witness.FILE}": self.setup.has_witness,
            f"takeover_ms={TAKEOVER_MS}": self.setup.has_takeover,
        }
        return [parameter for parameter, is_wanted in wanted.items() if is_wanted]

    def _restart_slow_resource(self) -> None:
        """Create the slow clone, or change its parameter, which restarts all instances."""
        clone = f"""<resources><clone id="{SLOW}-clone"><primitive id="{SLOW}" class="ocf" provider="lab" type="Slow">
            <instance_attributes id="{SLOW}-set"><nvpair id="{SLOW}-at" name="at" value="{time.monotonic()}"/>
            </instance_attributes><operations><op id="{SLOW}-start" name="start" interval="0" timeout="120s"/>
            </operations></primitive></clone></resources>"""
        self.lab.run(self.cluster.on()[0], ["cibadmin", "--modify", "--scope", "resources", "--xml-text", clone])

    @contextlib.contextmanager
    def hindered(self, hindrance: Hindrance | None) -> Iterator[None]:
        """Delay what Pacemaker does next. The cluster must be healthy.

        Of two nodes, only one gets a bad device, unless the other one is off by then: the expected winner of a race.
        """
        folders = {node: self.lab.path(node, ORDERS) for node in self.lab.nodes}
        try:
            if hindrance and hindrance.cause is Cause.SLOW_START:
                for folder in folders.values():
                    (folder / "start").write_text(str(hindrance.seconds))
                self._restart_slow_resource()
                self.cluster.wait(lambda: all((one / "starting").exists() for one in folders.values()), "a slow start")
            elif hindrance:
                order = f"sleep {hindrance.seconds}" + "; exit 1" * (hindrance.cause is Cause.FAILED_FENCING)
                primary = self.cluster.primary()
                for node, folder in folders.items():
                    is_spared = len(folders) == 2 and node != primary
                    unless_on = f"/usr/lib/fence_lab -o status -n {primary} && return; " * is_spared
                    (folder / "fence").write_text(unless_on + order)
            yield
        finally:
            for folder in folders.values():
                for path in folder.iterdir():
                    path.unlink(missing_ok=True)

    def is_ready(self) -> bool:
        """Return whether food promises to survive a fault now, and the address is on its primary's node."""
        status = json.loads(self.cluster.foodctl("--output", "json", "status").out or "{}")
        answers = [answer for answer in status.get("answers", {}).values() if answer]
        primary = next((answer for answer in answers if answer["role"] == "primary"), None)
        self.unready_reason = ""
        if primary is None or not status["failover"]["ready"]:
            self.unready_reason = f"{status.get('text')}; failover: {status.get('failover')}"
        elif primary.get("takeover_blocker") or bool(primary.get("takeover_ms")) != self.setup.has_takeover:
            self.unready_reason = f"takeover_ms={primary.get('takeover_ms')}: {primary.get('takeover_blocker')}"
        elif (holders := recipes.vip_holders(self.cluster)) != [primary["node"]]:
            self.unready_reason = f"{primary['node']} is the primary, but the address is on {holders}"
        else:
            self._failover_s = primary.get("failover_s", self._failover_s)
        return not self.unready_reason

    def promises_takeover(self) -> bool:
        """Return whether the takeover is on, and no daemon backs off (O8), which would make it wait longer."""
        logs = (self.lab.path(node, FOOD_LOG).read_text(errors="replace") for node in self.lab.nodes)
        return self.setup.has_takeover and not any(BACKS_OFF in log.rpartition(STARTED)[2] for log in logs)

    def failover_limit_s(self, hindrance: Hindrance | None) -> float:
        """Return how long writes may wait for Pacemaker. Call this once the cluster `is_ready`."""
        has_gate = self.setup.has_witness and self.setup.has_takeover
        hindered_s = hindrance.seconds * (self.setup.nodes - 1) if hindrance else 0  # each survivor may try its device
        return self._failover_s + GATE_S * has_gate + hindered_s
