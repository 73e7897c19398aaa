"""`foodctl drill` on two machines that fence each other through sbd's shared disk."""

from machines import drilling
from machines.setups import two_with_a_shared_disk

SETUP = two_with_a_shared_disk


def test_a_drill_passes_although_a_watchdog_is_armed(cluster, figure):
    drilling.pass_drill(cluster, figure)
