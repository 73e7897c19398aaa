"""The default setup beside ordinary resources that pull the Promoted role to one node (protocol.md, O4 and O13)."""

import time

import pytest
from cluster import takeovers
from cluster.nemesis import neighbors
from cluster.operations import CLONE, assert_clean
from cluster.page_reader import code_blocks
from cluster.pairs import other, wait_served
from cluster.takeovers import TAKEOVER, wait_interim, wait_takeover_ready
from lab import layout
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

SETTLED_FOR_S = 5.0
CUT_FROM_WITNESS = (
    "table inet test { chain out { type filter hook output priority 0;"
    f" ip daddr {layout.CLIENT_ADDRESS} tcp dport 10001 drop; }}; }}"
)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("neighbors"), TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def ready(pair):
    pair.repair()
    wait_takeover_ready(pair)
    pair.sh("n1", "pcs resource create app ocf:pacemaker:Dummy --disabled")
    yield pair
    pair.sh(pair.on()[0], "pcs resource delete app --force")


def test_the_role_returns_with_its_resource_to_a_node_that_has_lost_power(ready):
    preferred = ready.primary()
    survivor = other(ready, preferred)
    ready.sh("n1", f"pcs constraint location app prefers {preferred}=100 && pcs resource enable app --wait")
    ready.sh("n1", f"pcs constraint colocation add Promoted {CLONE} with app")
    ready.settle()
    wait_takeover_ready(ready)
    with ready.load("--shared") as load:
        ready.lab.kill(preferred)
        ready.wait(lambda: ready.instances().get(survivor) == "Promoted", "the promote of the survivor")
        ready.boot(preferred)
        ready.wait(lambda: ready.instances().get(preferred) == "Promoted", "the promote of the returned node")
        wait_served(ready, load)
    assert_clean(load)
    assert not ready.failures()


def test_an_application_follows_the_primary_as_the_guide_says(ready):
    page = (ROOT / "deploy/handbook/guides/configure.md").read_text()
    follow, order, uncritical = (text for _, _, text in code_blocks(page, "Make an application follow the primary"))
    first = ready.primary()
    second = other(ready, first)

    def let_start_only_on(*nodes):
        for node in (first, second):
            ready.sh(node, "mkdir -p /run/app" if node in nodes else "rm -rf /run/app")
        ready.sh(first, "pcs resource cleanup app && crm_resource --wait")

    def wait_for_warning():
        ready.wait(lambda: "app has failed and runs on no node" in ready.foodctl("check").out, "the warning")
        print(ready.foodctl("check", code=1).out, ready.foodctl("doctor").out)

    ready.sh(second, "mkdir -p /run/app")
    create = follow.replace("systemd:myapp", "ocf:pacemaker:Dummy state=/run/app/state")
    ready.sh(first, f"set -e; pcs resource delete app --force\n{create}\n{order}")
    ready.wait(lambda: ready.instances().get(second) == "Promoted", "the move after the failed start")
    ready.settle()
    assert ready.sh(second, "ls /run/app").split() == ["state"]

    ready.sh(first, f"{uncritical}\npcs resource disable app --wait")
    let_start_only_on(first)
    ready.sh(first, "pcs resource enable app")
    wait_for_warning()
    assert ready.primary() == second

    ready.sh(first, "pcs resource meta app critical=")
    let_start_only_on()
    wait_for_warning()
    ready.foodctl("put", "served", "1", code=0)

    let_start_only_on(first, second)
    ready.wait(lambda: ready.foodctl("check").code == 0, "the end of the warning")


def test_a_sticky_resource_leaves_a_primary_that_a_takeover_has_replaced(ready):
    replaced = ready.primary()
    survivor = other(ready, replaced)
    ready.sh("n1", "pcs resource meta app resource-stickiness=INFINITY")
    ready.sh("n1", f"pcs constraint colocation add app with Promoted {CLONE} && pcs resource enable app --wait")
    with ready.load("--shared") as load:
        ready.sh(replaced, "nft -f -", input=CUT_FROM_WITNESS)
        ready.lab.cut(replaced, "food")
        wait_interim(ready, survivor)
        ready.wait(lambda: survivor in ready.sh(survivor, "crm_resource --locate --resource app"), "the move")
        ready.wait(lambda: ready.instances()[survivor] == "Promoted", "the promote")
        assert ready.score(replaced) is None
        ready.sh(replaced, "nft delete table inet test")
        ready.lab.heal()
        ready.settle()
        wait_served(ready, load)
    assert_clean(load)
    assert ready.primary() == survivor and not ready.failures()


def test_the_attribute_of_a_ping_rule_returns_after_a_crash_of_pacemakers_controller(ready):
    """The CIB loses the node's attributes. `app` holds the role there, so without `pingd` no node would serve."""
    primary = ready.primary()
    ping, rule = neighbors.COMMANDS[:2]
    ready.sh("n1", ping)
    ready.wait(lambda: ready.sh("n1", "crm_mon -A1").count("pingd") == 2, "pingd of both nodes")
    ready.sh("n1", f"pcs constraint location app prefers {primary}=INFINITY && pcs resource enable app --wait")
    ready.sh("n1", f"{rule} && pcs constraint colocation add Promoted {CLONE} with app && crm_resource --wait")
    wait_takeover_ready(ready)
    refreshes = f"grep -c 'Updating all attributes' {layout.PACEMAKER_LOG} || true"
    before = int(ready.sh(primary, refreshes))
    with ready.with_property("cluster-delay", "10s"), ready.load("--shared") as load:
        ready.lab.signal(primary, "pacemaker-controld", "KILL")
        ready.wait(lambda: not ready.lab.on(primary) or int(ready.sh(primary, refreshes)) > before, "a refresh")
        time.sleep(SETTLED_FOR_S)
        # Pacemaker fences the node if it plans before the new controller has joined.
        ready.wait(lambda: not ready.lab.on(primary) or ready.healthy(), "a healthy cluster, or a fenced node")
        if not ready.lab.on(primary):
            ready.log(f"Pacemaker fenced {primary}")
            ready.boot(primary)
        ready.wait(lambda: ready.instances().get(primary) == "Promoted", "the promote")
        wait_takeover_ready(ready)
        wait_served(ready, load)
    assert_clean(load)
    assert ready.sh(primary, "crm_attribute --name pingd --lifetime reboot --query --quiet").strip() == "1"
    ready.sh("n1", f"pcs constraint delete location-{CLONE} && pcs resource delete ping --force")
