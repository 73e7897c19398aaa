"""A table of faults, each with and without takeover_ms.

The parameter must not cause a lost write, a failed action, or a cluster without a writer. Whether one node gets fenced
may differ. With `-rP`, pytest prints the table.
"""

import contextlib
import time
from functools import partial
from typing import NamedTuple

import pytest
from cluster import takeovers
from cluster.operations import check_loads
from lab import LabError, layout, witness
from support.marks import only_release

pytestmark = [pytest.mark.cluster, only_release]

NOTICE_S = 8  # by then, Corosync has formed a new membership after any lost token
WRITER_S = 45  # a cluster lacks a writer if it acknowledges no write for this long after the fault has ended
FLAP_S, FLAPS = 1.5, 6
BLOCK_WITNESS = f"""table inet no_witness {{
    chain output {{ type filter hook output priority 0; ip daddr {layout.CLIENT_ADDRESS} tcp dport 10001 drop; }}
}}"""


def outage(seconds, cluster, node, links="all", direction="both"):
    cluster.lab.cut(node, links, direction)
    time.sleep(seconds)
    cluster.lab.heal()


def stall(seconds, cluster, node):
    """Suspend all processes of a node."""
    pids = cluster.lab.pids_of(node, ".")
    cluster.lab.signal_pids(node, "STOP", *pids)
    time.sleep(seconds)
    with contextlib.suppress(LabError):  # it may have been fenced
        cluster.lab.signal_pids(node, "CONT", *pids)


def flap(cluster, node):
    for _ in range(FLAPS):
        outage(FLAP_S, cluster, node)
        time.sleep(FLAP_S)


def lose_witness(cluster, node):
    witness.stop(cluster.lab)
    time.sleep(10)
    witness.start(cluster.lab)


def lose_peer_and_witness(cluster, node):
    cluster.lab.run(node, ["nft", "-f", "-"], input=BLOCK_WITNESS)
    outage(10, cluster, node)
    with contextlib.suppress(LabError):
        cluster.lab.run(node, ["nft", "delete", "table", "inet", "no_witness"])


FAULTS = {
    **{f"outage of {seconds} s": partial(outage, seconds) for seconds in (2, 6, 10)},
    **{f"stall of {seconds} s": partial(stall, seconds) for seconds in (2, 6, 10)},
    "cannot receive": partial(outage, 10, direction="in"),
    "cannot send": partial(outage, 10, direction="out"),
    "food's links fail": partial(outage, 10, links="food"),
    "flapping": flap,
}
PAIR_FAULTS = {"witness lost": lose_witness, "peer and witness lost": lose_peer_and_witness}


class Outcome(NamedTuple):
    pause_s: float
    off: list[str]
    failed_actions: list[str]
    has_writer: bool
    is_clean: bool

    def __str__(self):
        writes = f"{self.pause_s:4.1f} s" if self.has_writer else "no writer"
        return f"{writes}, {len(self.off)} off, {len(self.failed_actions)} failed"


def inject(cluster, fault):
    """Let a fault hit the primary's node, observe the cluster without an operator, and then repair it."""
    with cluster.load() as load:
        began = time.monotonic()
        fault(cluster, cluster.primary())
        time.sleep(NOTICE_S)
        has_writer = False
        with contextlib.suppress(LabError):
            cluster.wait(lambda: not cluster.on() or cluster.idle(), "Pacemaker's recovery", WRITER_S)
        with contextlib.suppress(LabError):
            since = time.monotonic()
            cluster.wait(lambda: load.acknowledged(since), "an acknowledged write", WRITER_S)
            has_writer = True
        off = [node for node in cluster.hosts if not cluster.lab.on(node)]
        failed = [f"{one.operation} on {one.node}: {one.reason}" for one in cluster.failures()] if cluster.on() else []
        pause_s = load.gap_ms(began) / 1000
        takeovers.boot_all(cluster)
        cluster.repair()
    verdict = check_loads(load)
    return Outcome(pause_s, off, failed, has_writer, (verdict.lost, verdict.duplicated, verdict.stale) == (0, 0, 0))


def problems(cluster, without, with_takeover):
    if not (without.is_clean and with_takeover.is_clean):
        yield "a write was lost or repeated, or a read was stale"
    if cluster.hosts in (without.off, with_takeover.off):
        yield "all nodes were turned off"
    if with_takeover.failed_actions and not without.failed_actions:
        yield f"failed actions: {with_takeover.failed_actions}"
    if without.has_writer and not with_takeover.has_writer:
        yield "no writer"


@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("setup", takeovers.SETUPS)
def test_no_fault_is_worse_with_the_takeover(setup, tmp_path):
    faults = FAULTS if setup == "three-nodes" else FAULTS | PAIR_FAULTS
    outcomes = {name: [] for name in faults}
    with takeovers.cluster_for(setup, tmp_path, takeovers.NO_TAKEOVER) as cluster:
        for is_enabled in (False, True):
            if is_enabled and setup == "quorum-device":
                takeovers.add_heuristic(cluster)
            if is_enabled:  # after the cleanup of a failed action, Pacemaker may restart food instead of reloading it
                takeovers.set_up(cluster, "--allow-restart", takeovers.TAKEOVER)
            for name, fault in faults.items():
                takeovers.wait_takeover_ready(cluster) if is_enabled else cluster.wait_failover_ready()
                outcomes[name].append(inject(cluster, fault))
                cluster.log(f"{name}, {'with' if is_enabled else 'without'} the takeover: {outcomes[name][-1]}")
    print(f"{setup:24}{'without takeover_ms':32}with it")
    for name, (without, with_takeover) in outcomes.items():
        print(f"{name:24}{without!s:32}{with_takeover}")
    assert not [f"{name}: {problem}" for name, pair in outcomes.items() for problem in problems(cluster, *pair)]
