"""The handover on real Pacemaker: a planned move keeps a primary, and Pacemaker's actions keep their meaning."""

import contextlib
import time

import pytest
from cluster import takeovers
from cluster.operations import CLONE, assert_clean
from cluster.pairs import times_logged, wait_served
from cluster.takeovers import TAKEOVER, delete_constraints, handovers, leaders, wait_interim, wait_takeover_ready
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = pytest.mark.cluster

STEP_DOWN_S = 10
# On a busy machine, the scheduler can take too long for a handover (guarantees.md). The move is then repeated.
MOVES_MAX = 4
TOO_LATE = ("because this node is not ready in time", "timed out after")  # the offer expires, or the query is killed
HOLD = "/run/slow-hold"
# A resource that follows the Promoted role, and must start before the promote. Its start lasts while HOLD exists.
SLOW_AGENT = f"""
cat >/usr/lib/ocf/resource.d/food/slow <<'END'
#!/bin/sh
case $1 in
start) while test -e {HOLD}; do sleep 0.1; done; touch /run/slow;;
stop) rm -f /run/slow;;
monitor) test -e /run/slow || exit 7;;
meta-data) echo '<resource-agent name="slow"><version>1.0</version><parameters/><actions/></resource-agent>';;
esac
END
chmod +x /usr/lib/ocf/resource.d/food/slow
"""
SLOW_RESOURCE = """<primitive id="slow" class="ocf" provider="food" type="slow">
<operations><op id="slow-start" name="start" interval="0" timeout="300s"/></operations></primitive>"""
SLOW_CONSTRAINTS = f"""<constraints>
<rsc_colocation id="test-with" rsc="slow" with-rsc="{CLONE}" with-rsc-role="Promoted" score="INFINITY"/>
<rsc_order id="test-first" first="slow" then="{CLONE}" then-action="promote" kind="Optional"/></constraints>"""
TICKET = f'<rsc_ticket id="test-ticket" rsc="{CLONE}" rsc-role="Promoted" ticket="site" loss-policy="demote"/>'


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("handover"), TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def ready(pair):
    pair.repair()
    wait_takeover_ready(pair)
    yield pair
    assert not pair.failures()


def hand_over_with_promote_held(cluster):
    """Move the role, and return the planned primary. If the target declines for lack of time, finish the move."""
    old, new = cluster.primary(), cluster.backups()[-1]  # on three nodes, the other peer gets the first offer
    epoch = cluster.epoch(old)
    cluster.sh(new, f"touch {HOLD}")
    late_before = {text: times_logged(cluster, new, text) for text in TOO_LATE}

    def is_too_late():
        return any(times_logged(cluster, new, text) > count for text, count in late_before.items())

    cluster.operator("crm_resource", "--resource", CLONE, "--move", "--promoted", "--node", new)
    cluster.wait(lambda: is_too_late() or new in leaders(cluster), "the target's decision")
    if is_too_late():
        cluster.sh(new, f"rm {HOLD}")
        cluster.operator("crm_resource", "--wait")
        cluster.settle()
        wait_takeover_ready(cluster)
        return None
    wait_interim(cluster, new)
    assert cluster.epoch(new) == epoch + 1, "only the target of the move may be elected"
    return new


@contextlib.contextmanager
def move_with_promote_held(cluster):
    """Move the role, and yield the planned primary while another resource delays the promote."""
    for node in cluster.hosts:
        cluster.sh(node, SLOW_AGENT)
    cluster.operator("cibadmin", "--create", "--scope", "resources", "--xml-text", SLOW_RESOURCE)
    cluster.operator("cibadmin", "--modify", "--scope", "constraints", "--xml-text", SLOW_CONSTRAINTS)
    cluster.operator("crm_resource", "--wait")
    try:
        attempts = (hand_over_with_promote_held(cluster) for _ in range(MOVES_MAX))
        new = next(filter(None, attempts), None)
        assert new, f"the scheduler was too slow for {MOVES_MAX} handovers"
        yield new
    finally:
        for node in cluster.hosts:
            cluster.sh(node, f"rm -f {HOLD}")
        cluster.operator("crm_resource", "--wait")
        delete_constraints(cluster)
        cluster.operator("cibadmin", "--delete", "--xml-text", '<primitive id="slow"/>')


@only_long
@pytest.mark.alone  # beside the other stages, a slow machine's scheduler misses the offer's deadline every time
def test_writes_continue_while_another_resource_delays_the_promote(settled):
    with settled.with_parameters(takeover_ms=1_000), settled.load() as load:
        wait_takeover_ready(settled)
        with move_with_promote_held(settled) as new:
            epoch = settled.epoch(new)
            time.sleep(STEP_DOWN_S)  # the scheduler must keep permitting it while that start is pending
            wait_served(settled, load)
            assert "Promoted" not in settled.instances().values()
            assert Code.INTERIM_PRIMARY().text not in settled.foodctl("check", node=new).out
        settled.settle()
        assert (settled.primary(), settled.epoch(new)) == (new, epoch) and not settled.failures()
    assert_clean(load)


@only_long
def test_target_role_prevents_a_handover_and_ends_one_that_is_under_way(ready):
    before = handovers(ready)
    with ready.with_meta("target-role", "Unpromoted"):
        ready.operator("crm_resource", "--wait")
        assert not leaders(ready) and handovers(ready) == before
    ready.settle()
    wait_takeover_ready(ready)
    with move_with_promote_held(ready), ready.with_meta("target-role", "Unpromoted"):
        ready.wait(lambda: not leaders(ready), "the planned primary to step down", STEP_DOWN_S)
        time.sleep(3)  # long enough for a takeover
        assert not leaders(ready)


@only_long
def test_a_revoked_ticket_leaves_no_primary(ready):
    before = handovers(ready)
    ready.operator("crm_ticket", "--ticket", "site", "--grant", "--force")
    ready.operator("cibadmin", "--create", "--scope", "constraints", "--xml-text", TICKET)
    ready.operator("crm_ticket", "--ticket", "site", "--revoke", "--force")
    ready.operator("crm_resource", "--wait")
    assert not leaders(ready)
    time.sleep(3)
    assert not leaders(ready) and handovers(ready) == before
    delete_constraints(ready)


@only_long
@pytest.mark.parametrize("was_primary", [True, False])
def test_after_both_nodes_have_left_together_either_starts_alone(ready, was_primary):
    first = ready.primary() if was_primary else ready.backups()[0]
    ready.foodctl("put", "before", first, code=0)
    ready.sh("n1", "pcs node standby --all && crm_resource --wait")
    ready.standby(first, on=False)
    ready.wait_alone(first)
    assert ready.foodctl("get", "before", node=first, code=0).out == first
    ready.sh("n1", "pcs node unstandby --all")
