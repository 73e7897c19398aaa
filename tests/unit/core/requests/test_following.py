"""Tests for when a node that is cut off stops serving watches (protocol.md, W4)."""

import pytest
from unit.core.clusters import bootstrapped

pytestmark = pytest.mark.quick


def serves_watches(sim, name):
    sim.replica(name).watch(request := f"watch at {sim.now}", [b"", None], sim.now)
    sim.run_iteration(name)
    return sim.status(request) == 0


def test_a_backup_node_refuses_watches_if_it_hears_its_primary_but_no_majority():
    sim = bootstrapped(4)
    sim.run(1_500, "n1", "n2", "n3")
    assert serves_watches(sim, "n2")
    sim.run(1_500, "n1", "n2")
    assert not serves_watches(sim, "n2")


@pytest.mark.parametrize("name", ["n1", "n2"])
@pytest.mark.parametrize("takeover_ms", [0, 1_000])
def test_a_takeover_ends_watches_before_a_long_isolation_timeout(name, takeover_ms):
    sim = bootstrapped(3)
    sim.node(name).change_environment(isolation_ms=20_000, takeover_ms=takeover_ms)
    sim.run(1_300, name)
    assert serves_watches(sim, name)
    sim.run(300, name)
    assert serves_watches(sim, name) == (not takeover_ms)
