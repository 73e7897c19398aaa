"""A drill on an emulated machine, whose real times the emulator and a client show."""

from __future__ import annotations

import time

from cluster import drills
from machines.emulator import SLOWDOWN
from machines.scenarios import FENCED, RESET
from support.history import write_gap_ms


def pass_drill(cluster, figure, *, hangs_up=False):
    """Drill the backup's node, which must pass. With `hangs_up`, kill the command's session after the freeze."""
    lab, (node, peer) = cluster.lab, cluster.node_as("backup")
    with cluster.writing(writers=1, rate=5) as load:
        began = time.monotonic()
        with drills.start(cluster, node) as drill:
            frozen = drills.wait_frozen(cluster, node, drill)
            if hangs_up:  # as logind does with KillUserProcesses=yes
                scope = lab.sh(node, "cat /proc/$(pgrep -nf 'foodctl dril[l]')/cgroup")
                assert "food-drill-" in scope
                lab.sh(node, "pkill -KILL -of 'foodctl dril[l]'")
            off = lab.wait_for_journal(RESET, began, node).at
            drills.finish(drill)
        cluster.wait_written(load, lab.wait_for_journal(FENCED, began, peer).at)
        gap_s = write_gap_ms(load.history(), frozen, SLOWDOWN, off - frozen) / 1000 / SLOWDOWN
    assert {line.node for line in lab.journal_matches(RESET, began)} == {node}
    _, fields = drills.result(cluster, node)
    assert fields["passed"], fields
    figure("off, by the drill", fields["off_s"])
    figure("off, by the emulator, since the announcement of the freeze", (off - frozen) / SLOWDOWN)
    figure("the pause, by the drill", fields["pause_s"])
    figure("the pause, by a client", gap_s)
    assert abs(fields["pause_s"] - gap_s) <= gap_s / 10
    cluster.foodctl("setup", "--yes", node=peer, code=0, timeout_s=1200)
    assert drills.result(cluster, node)[0] == 0
