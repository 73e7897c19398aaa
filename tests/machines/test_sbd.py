"""Two machines that fence each other by sbd: a message on a shared disk, and a watchdog."""

import json
import os
import time

import pytest
from machines.scenarios import DOCTOR_S, FENCED, RESET
from machines.setups import two_with_a_shared_disk

SETUP = two_with_a_shared_disk
POWER_CUTS = int(os.environ.get("FOOD_POWER_CUTS", "1"))


def test_the_doctor_is_silent_on_the_recipes(cluster):
    cluster.assert_doctor_silent("n1")


def test_the_primary_wins_the_fence_race(cluster):
    primary, backup = cluster.roles()
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.partition(primary, backup)
        cluster.wait_written(load, cluster.lab.wait_for_journal(FENCED, began, primary).at)
        cluster.lab.heal()
    assert {line.node for line in cluster.lab.journal_matches(RESET, began)} == {backup}


def test_the_primary_fences_itself(cluster, figure):
    primary, backup = cluster.roles()
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.sh(primary, "pkill -STOP -x sbd")
        cluster.lab.wait_for_journal("emulator: WATCHDOG", began, primary)
        reported = cluster.lab.wait_for_journal(FENCED, began, backup).at
        figure("from the report of the fencing until a write", cluster.wait_written(load, reported) - reported)
    assert {line.node for line in cluster.lab.journal_matches(RESET, began)} == {primary}


@pytest.mark.parametrize("number", range(1, POWER_CUTS + 1))
def test_the_primary_loses_power(cluster, figure, number):
    """Report the write gap beside the doctor's estimate. The nodes take turns, since the survivor stays primary."""
    primary, backup = cluster.roles()
    doctor = cluster.lab.run(backup, ["foodctl", "doctor", "--timeout=60", "--output=json"], timeout_s=DOCTOR_S)
    [estimate] = (one for one in json.loads(doctor.stdout)["pause"]["estimates"] if one["node"] == primary)
    assert estimate["primary"] and estimate["seconds"], estimate
    with cluster.writing(writers=1, rate=5) as load:
        began = time.monotonic()
        cluster.lab.kill(primary)
        cluster.wait_written(load, cluster.lab.wait_for_journal(FENCED, began, backup).at)
        gap_s = load.gap_ms(began) / 1000
        figure(f"{primary} lost, the doctor estimates {estimate['seconds']:.1f} s, write gap", gap_s)
        cluster.lab.start(primary)
    assert {line.node for line in cluster.lab.journal_matches(RESET, began)} == {primary}
