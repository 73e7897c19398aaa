"""`foodctl drill` on two machines with systemd and power fencing."""

import time

from cluster import drills
from machines import drilling
from machines.scenarios import RESET
from machines.setups import two_with_power_fencing

SETUP = two_with_power_fencing


def test_a_drill_passes_although_its_terminal_is_lost(cluster, figure):
    drilling.pass_drill(cluster, figure, hangs_up=True)


def test_an_orderly_shutdown_fails_the_drill(cluster):
    """systemd shuts the machine down, as after a press of the power button, and the fence device then resets it."""
    lab, node = cluster.lab, cluster.primary()
    with cluster.writing(writers=1):
        began = time.monotonic()
        with drills.start(cluster, node) as drill:
            drills.wait_frozen(cluster, node, drill)
            lab.run(node, ["sh", "-c", "sleep 2; systemctl reboot --no-block"], check=False)
            lab.wait_for_journal(RESET, began, node)
            drills.finish(drill)
    assert drills.result(cluster, node)[1]["verdict"] == "shutdown"
