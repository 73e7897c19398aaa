"""`foodctl restart` on real Pacemaker. tests/unit/foodctl/restart/test_restart.py interrupts it at every step."""

import contextlib
import random
import subprocess
from xml.etree import ElementTree

import pytest
from cluster import recipes
from cluster.operations import CLONE, RESOURCE, WAIT_S, assert_clean, new_cluster
from cluster.pairs import wait_served
from cluster.upgrading import daemons
from lab.clone import COMMAND_S
from support.long import SEED
from support.marks import only_long, only_release

from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, USAGE
from food.foodctl.pacemaker.temporary_constraints import ban
from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import food_resources

pytestmark = pytest.mark.cluster

STEPS = "restarting", "moving"  # the command prints one of these words before each step
DUMMY = '<primitive id="{0}" class="ocf" provider="pacemaker" type="Dummy">{1}</primitive>'
STICKY = '<meta_attributes id="m"><nvpair id="sticky" name="resource-stickiness" value="1"/></meta_attributes>'
FOLLOWS = f'<rsc_colocation id="follows" rsc="follower" with-rsc="{CLONE}" with-rsc-role="Promoted" score="INFINITY"/>'


def configuration(cluster):
    return [cluster.operator("cibadmin", "--query", "--scope", scope) for scope in ("constraints", "nodes")]


def restart(cluster, *nodes, node=None, code=0):
    done = cluster.foodctl("restart", "--yes", "--output=json", *nodes, node=node, code=code, timeout_s=COMMAND_S)
    print(done.err, done.out)
    return done.json()


@contextlib.contextmanager
def restarting(cluster, node, until, *nodes):
    """Start the command on a node, and yield its process once it has printed the word `until`."""
    argv = ["foodctl", "restart", "--yes", *nodes]
    with cluster.lab.popen(node, argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert any(until in line for line in process.stderr)
        yield process
        print(process.communicate(timeout=COMMAND_S)[1])


def assert_all_new(cluster, before):
    assert all(pid != before[node] for node, pid in daemons(cluster).items())


@pytest.fixture(
    params=[
        pytest.param("settled_pair", marks=pytest.mark.two_nodes),
        pytest.param("settled", marks=[pytest.mark.three_nodes, only_release]),
    ]
)
def either(request):
    return request.getfixturevalue(request.param)


def test_a_node_restarts_itself_and_no_other(ready_pair):
    node, before, pids = ready_pair.backups()[0], configuration(ready_pair), daemons(ready_pair)
    primary = ready_pair.primary()
    assert restart(ready_pair, node.upper(), node=node) == {"restarted": [node], "primary": primary, "dependents": []}
    assert [name for name, pid in daemons(ready_pair).items() if pid != pids[name]] == [node]
    assert configuration(ready_pair) == before and not ready_pair.failures()


@only_long
def test_the_primary_is_last_and_only_the_named_dependents_move(settled):
    def started():
        history = ElementTree.fromstring(settled.operator("cibadmin", "--query", "--scope", "status"))
        return {
            name: {(one.get("on_node"), one.get("call-id")) for one in history.iterfind(f".//*[@id='{name}_last_0']")}
            for name in ("follower", "unrelated")
        }

    def create(scope, xml):
        settled.operator("cibadmin", "--create", "--scope", scope, "--xml-text", xml)
        stack.callback(settled.operator, "cibadmin", "--delete", "--scope", scope, "--xml-text", xml)

    with contextlib.ExitStack() as stack:
        create("resources", DUMMY.format("follower", ""))
        create("resources", DUMMY.format("unrelated", STICKY))
        create("constraints", FOLLOWS)
        settled.settle()
        primary, backups, pids, before = settled.primary(), settled.backups(), daemons(settled), started()
        result = restart(settled, node=primary)
        assert result == {"restarted": [*backups, primary], "primary": settled.primary(), "dependents": ["follower"]}
        assert [name for name, operations in started().items() if operations != before[name]] == ["follower"]
        assert_all_new(settled, pids)
        assert not settled.failures()


@only_long
def test_a_cluster_that_is_not_ready_is_left_alone(settled_pair):
    pair, [backup] = settled_pair, settled_pair.backups()
    primary, pids, before = pair.primary(), daemons(pair), configuration(pair)
    restart(pair, "n9", code=USAGE)
    pair.foodctl("restart", code=REFUSED)  # nobody can confirm it
    with pair.with_property("maintenance-mode", "true"):
        restart(pair, code=REFUSED)
    assert (daemons(pair), configuration(pair)) == (pids, before)
    pair.standby(backup)
    try:
        restart(pair, code=REFUSED)
    finally:
        pair.standby(backup, on=False)
    assert pair.daemon(primary) == pids[primary]


@only_long
def test_a_killed_restart_is_finished_by_the_next_despite_a_failover(either):
    cluster, chance = either, random.Random(SEED)
    before, pids = configuration(cluster), daemons(cluster)
    with cluster.load(writers=2, readers=1) as load:
        for step in STEPS:
            node = chance.choice(cluster.hosts)
            only = [cluster.wait_primary_not()] * (step == "moving")
            with restarting(cluster, node, step, *only) as process:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(chance.uniform(0, 1.5))
                process.kill()
        with restarting(cluster, chance.choice(cluster.hosts), "is back") as process:
            cluster.kill(cluster.wait_primary_not())
        assert process.returncode == 0
        assert_all_new(cluster, pids)
        wait_served(cluster, load)
    assert_clean(load)
    assert configuration(cluster) == before


@only_release
def test_two_restarts_at_once_take_turns(either):
    before, pids = configuration(either), daemons(either)
    with either.load(writers=2, readers=1) as load, restarting(either, "n1", "will restart") as first:
        restart(either, node="n2")
    assert first.returncode == 0
    assert_clean(load)
    assert_all_new(either, pids)
    assert configuration(either) == before and not either.failures()


@only_release
def test_a_restart_is_finished_after_the_loss_of_its_own_node(either):
    cluster, node = either, either.backups()[0]
    before, primary = configuration(cluster), cluster.primary()
    with cluster.load(writers=2, readers=1) as load:
        with restarting(cluster, node, "restarting") as process:
            exists = f"cibadmin --query --scope constraints | grep -q {CLONE}-restart"
            cluster.lab.run(primary, ["timeout", "2", "sh", "-c", f"until {exists}; do :; done"], check=False)
            cluster.lab.kill(node)
        assert process.returncode
        cluster.lab.wait_fenced(node)
        wait_served(cluster, load)
        restart(cluster, node=primary, code=REFUSED)
        cluster.boot(node)
        assert sorted(restart(cluster)["restarted"]) == cluster.hosts
    assert_clean(load)
    assert configuration(cluster) == before


@only_release
def test_a_node_that_does_not_come_back_ends_the_restart(settled):
    (first, _), before, pids = settled.backups(), configuration(settled), daemons(settled)
    main = "/usr/local/lib/food/food/daemon/__main__.py"
    settled.sh(first, f"mv {main} {main}.whole; echo 'raise SystemExit(1)' >{main}")
    try:
        restart(settled, code=OUTCOME_UNKNOWN)
        assert all(settled.daemon(node) == pids[node] for node in settled.hosts if node != first)
        assert configuration(settled) == before
    finally:
        settled.sh(first, f"mv {main}.whole {main}")
        settled.operator("crm_resource", "--cleanup")


@only_release
def test_a_ban_that_arrives_after_the_primarys_death_does_not_stop_the_survivor(tmp_path):
    with new_cluster("restart", 2, tmp_path, token_ms=recipes.DEFAULT_TOKEN_MS) as pair:
        pair.create()
        pair.wait_failover_ready()
        primary, [survivor] = pair.primary(), pair.backups()
        pid, cib = pair.daemon(survivor), Cib(ElementTree.fromstring(pair.operator("cibadmin", "--query")))
        attributes = {name: cib.attributes(survivor)[name] for name in (f"{RESOURCE}-store", f"{RESOURCE}-state")}
        xml = ElementTree.tostring(ban(*food_resources(cib), survivor, attributes, 10 * WAIT_S), "unicode")
        pair.lab.kill(primary)
        pair.operator("cibadmin", "--create", "--scope", "constraints", "--xml-text", xml, node=survivor)
        pair.wait_alone(survivor)
        assert pair.daemon(survivor) == pid


@only_release
def test_a_learner_and_the_only_member_restart(tmp_path):
    with new_cluster("restart", 2, tmp_path) as cluster:
        cluster.create()
        member, [learner], pids = cluster.primary(), cluster.backups(), daemons(cluster)
        cluster.foodctl("member", "remove", learner, code=0)
        cluster.foodctl("put", "lamp", "on", code=0)
        assert restart(cluster, node=member) == {"restarted": [learner, member], "primary": member, "dependents": []}
        assert_all_new(cluster, pids)
        assert cluster.foodctl("get", "lamp", code=0).out.strip() == "on"
