"""The default setup beside a backup node that holds writes up (protocol.md, O14 and O15)."""

import re
import time

import pytest
from cluster import takeovers
from cluster.monitoring import conditions
from cluster.operations import assert_clean
from cluster.pairs import other, times_logged, wait_served
from cluster.takeovers import TAKEOVER, wait_takeover_ready
from lab import slow_disk
from support.marks import only_long

from food.conditions.catalog import Code
from food.core.roles.probation import PROBATION_MS_MIN

pytestmark = [pytest.mark.cluster, only_long]

TOO_SLOW_SYNC_MS = 600
VERY_SLOW_SYNC_MS = 900
REJOINS = "is a member again"  # in food's log


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("limping"), TAKEOVER) as cluster:
        slow_disk.install(cluster.lab)
        cluster.foodctl("restart", "--yes", code=0)
        yield cluster


@pytest.fixture
def on_probation(pair):
    """Provide the load, the primary and its peer, which a slow disk has put on probation."""
    wait_takeover_ready(pair)
    primary = pair.primary()
    backup = other(pair, primary)
    with pair.load("--shared") as load:
        slow_disk.slow_down(pair.lab, backup, TOO_SLOW_SYNC_MS)
        pair.wait_state(primary, Code.PEER_ON_PROBATION, node=backup)
        yield load, primary, backup
        slow_disk.heal(pair.lab)
        pair.standby(primary, on=False)
        pair.settle()
        wait_served(pair, load)
    assert_clean(load)
    assert not pair.failures()


def test_a_slow_peer_stays_out_and_rejoins_once_its_disk_has_recovered(pair, on_probation):
    load, primary, backup = on_probation
    rejoins = times_logged(pair, primary, REJOINS)
    time.sleep(3 * PROBATION_MS_MIN / 1000)
    wait_served(pair, load)
    assert times_logged(pair, primary, REJOINS) == rejoins
    assert backup in conditions(pair, primary, Code.PEER_ON_PROBATION)[0]
    # Once the slow disk is reported, the probation is only its effect.
    assert re.search(f"; ({backup}: slow disk: .*, so )?{backup} is on probation", pair.foodctl("check", code=1).out)


def test_a_switchover_ends_the_probation(pair, on_probation):
    _, _, backup = on_probation
    assert f"{backup} is the primary" in pair.foodctl("switchover", code=0).out


def test_a_rolling_restart_ends_the_probation(pair, on_probation):
    pair.foodctl("restart", "--yes", code=0, timeout_s=300)


def test_the_primarys_standby_leaves_the_data_on_the_slow_node(pair, on_probation):
    load, primary, backup = on_probation
    pair.standby(primary)
    pair.wait(lambda: pair.instances() == {backup: "Promoted"}, "the promote of the slow node")
    wait_served(pair, load)


def test_the_manuals_timeouts_for_very_slow_disks_can_be_set_on_such_disks(pair):
    wait_takeover_ready(pair)
    with pair.load("--shared") as load:
        for node in pair.lab.nodes:
            slow_disk.slow_down(pair.lab, node, VERY_SLOW_SYNC_MS)
        pair.wait(lambda: "slow disk" in pair.foodctl("check").out, "the warning about the disks")
        timeouts = ["takeover_ms=2000", "watchdog_ms=3000", "isolation_ms=3000"]
        pair.foodctl("setup", "--yes", *timeouts, timeout_s=600, code=0)
        pair.wait(lambda: "2 of 2 in sync" in pair.foodctl("check").out, "the end of the probation")
        slow_disk.heal(pair.lab)
        wait_served(pair, load)
    assert_clean(load)
    assert not pair.failures()
