"""Tests that a guardian which has stopped polling a quiet cluster still notices a change at once."""

import time

import pytest
from cluster.operations import RESOURCE
from support.marks import only_long

from food.guardian.activity_watch import PAUSE_S
from food.guardian.controllers.cib_version import POLL_S
from food.guardian.controllers.quiet_period import POSTPONE_S_MAX, SETTLE_S
from food.guardian.reconciler import SLEEP_S_MAX

pytestmark = pytest.mark.cluster

TRACKER = "^corosync-cmapctl -T"
SCORE = f"master-{RESOURCE}"


def wait_until_polls_are_postponed(cluster, node):
    """Wait until Corosync has carried no message for long enough, and return the PID of the tracker."""
    first_seen_s = {}

    def has_lasted():
        counters = cluster.lab.run(node, ["corosync-cmapctl", "runtime.services.cpg."]).stdout
        for pid in cluster.lab.pids_of(node, TRACKER):
            quiet_s = time.monotonic() - first_seen_s.setdefault((pid, counters), time.monotonic())
            if quiet_s > PAUSE_S + SLEEP_S_MAX + SETTLE_S + POLL_S:
                return True
        return False

    cluster.wait(has_lasted, f"a quiet period on {node}")
    pid, _ = [*first_seen_s][-1]
    return pid


@pytest.mark.parametrize(
    "case",
    ["deleted from the CIB", *(pytest.param(case, marks=only_long) for case in ("deleted locally", "tracker killed"))],
)
def test_a_lost_score_is_restored_in_a_quiet_cluster(settled_pair, case):
    pair = settled_pair
    (backup,) = pair.backups()
    score = pair.score(backup)
    tracker = wait_until_polls_are_postponed(pair, backup)
    if case == "tracker killed":
        pair.operator("kill", "-KILL", str(tracker), node=backup)
    xpath = f"//node_state[@uname='{backup}']//nvpair[@name='{SCORE}']"
    options = ["--local"] if case == "deleted locally" else []
    pair.operator("cibadmin", "--delete", *options, "--xpath", xpath, node=backup)

    def is_restored():
        return f'value="{score}"' in pair.lab.run(backup, ["cibadmin", "--query", "--xpath", xpath], check=False).stdout

    pair.wait(is_restored, "the score, well before the postponed poll", timeout_s=0.6 * POSTPONE_S_MAX)
    assert (tracker in pair.lab.pids_of(backup, TRACKER)) == (case != "tracker killed")


@only_long
def test_the_tracker_does_not_outlive_a_killed_guardian(settled_pair):
    pair = settled_pair
    (backup,) = pair.backups()
    tracker = wait_until_polls_are_postponed(pair, backup)
    pair.operator("kill", "-STOP", str(tracker), node=backup)  # as if it waited for Corosync
    pair.kill(backup, "guardian")
    pair.wait(lambda: tracker not in pair.lab.pids_of(backup, TRACKER), "the tracker's exit")
    assert len(pair.lab.pids_of(backup, TRACKER)) <= 1
