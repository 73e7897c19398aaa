"""Two machines that fence each other by sbd: a message on a shared disk, and a watchdog."""

import time

from machines.playing import FENCED, RESET
from machines.setups import two_with_a_shared_disk

SETUP = two_with_a_shared_disk


def test_the_doctor_is_silent_on_the_recipes(cluster):
    cluster.assert_doctor_silent("n1")


def test_the_primary_wins_the_fence_race(cluster):
    primary, backup = cluster.roles()
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.part(primary, backup)
        cluster.wait_written(load, cluster.lab.wait_said(FENCED, began, primary).at)
        cluster.lab.heal()
    assert {line.node for line in cluster.lab.said(RESET, began)} == {backup}


def test_the_primary_fences_itself(cluster, figure):
    primary, backup = cluster.roles()
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.sh(primary, "pkill -STOP -x sbd")
        cluster.lab.wait_said("emulator: WATCHDOG", began, primary)
        reported = cluster.lab.wait_said(FENCED, began, backup).at
        figure("from the report of the fencing until a write", cluster.wait_written(load, reported) - reported)
    assert {line.node for line in cluster.lab.said(RESET, began)} == {primary}
