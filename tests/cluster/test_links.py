"""food's connections are cut, but not Corosync's: Pacemaker does not notice it, so food has to."""

from __future__ import annotations

import time

import pytest
from cluster.operations import Cluster, assert_clean
from cluster.pairs import wait_served
from support.long import size
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster

CUT_S = 4.0  # more than twice the isolation limit of 1.5 s
CALM_S = size(0.0, 5.0, 5.0)  # by then, a flapping role would have moved again


@pytest.mark.parametrize(
    "direction", ["both", pytest.param("in", marks=only_long), pytest.param("out", marks=only_release)]
)
def test_the_primary_is_cut_from_the_others(settled: Cluster, direction: str) -> None:
    """The role moves without a restart, and does not move back when the connections work again."""
    old, pid = settled.primary(), settled.daemon(settled.primary())
    mark = settled.mark()
    with settled.load() as load:
        settled.lab.cut(old, links="food", direction=direction)
        cut = time.monotonic()
        new = settled.wait_primary_not(old)
        wait_served(settled, load)
        time.sleep(max(0.0, cut + CUT_S - time.monotonic()))
        settled.wait(lambda: settled.score(old) is None, "the isolated node without a score")
        settled.lab.heal(old)
        settled.settle()
        settled.wait(lambda: settled.score(old), "a score for the node whose connections work again")
        time.sleep(CALM_S)
        settled.settle()
        assert settled.primary() == new, "the role went back"
    assert settled.daemon(old) == pid, "the daemon was restarted"
    promoted = [action.node for action in settled.actions(mark, "promote")]
    assert promoted == [new], f"the role moved to and fro: promoted on {', '.join(promoted)}"
    assert not settled.reasons(), "the role moved only because of a failure"
    assert_clean(load)


@only_long
def test_a_backup_is_cut_from_the_others(settled: Cluster) -> None:
    """It reports that and cannot be promoted. The other nodes are not affected."""
    primary, backup = settled.primary(), settled.backups()[0]
    before, pid = (primary, settled.daemon(primary), settled.epoch(primary)), settled.daemon(backup)
    with settled.load() as load:
        settled.lab.cut(backup, links="food")
        settled.wait(lambda: settled.score(backup) is None, "the isolated backup without a score")
        settled.wait(lambda: "in sync" not in settled.states().get(backup, "in sync"), "its attribute")
        wait_served(settled, load)
        settled.lab.heal(backup)
        settled.settle()
        settled.wait(lambda: settled.score(backup), "its score")
    assert (settled.primary(), settled.daemon(primary), settled.epoch(primary)) == before, "the primary was disturbed"
    assert settled.daemon(backup) == pid, "the backup was restarted"
    assert not settled.reasons()
    assert_clean(load)
