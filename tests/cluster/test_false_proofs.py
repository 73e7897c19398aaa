"""Tests two nodes with false or late fencing reports, suspended machines, and outdated CIBs that are pushed.

No false report may cost an acknowledged write, and no true one may be missed. Each test has a cluster of its own,
because most leave Pacemaker with wrong beliefs. With FOOD_SHORT_CONSENSUS=yes, all have that recipe's timers.
"""

import contextlib
import os
import re
import time

import pytest
from cluster import recipes
from cluster.operations import FOOD_LOG, PACEMAKER_LOG, RESOURCE, Cluster, assert_clean
from cluster.pairs import BLOCKED_WRITES_S, assert_writes_wait, times_logged, victim_and_survivor, wait_served
from lab import Lab
from support.marks import only_long, only_release

pytestmark = pytest.mark.cluster

SHORT_CONSENSUS = os.environ.get("FOOD_SHORT_CONSENSUS") == "yes"
TOKEN_MS = recipes.DEFAULT_TOKEN_MS if SHORT_CONSENSUS else 1_500
ALONE = "continuing ALONE"  # in food's log
ONLY_A_FALSE_REPORT = re.compile(
    r"FOOD WARNING - n\d is primary, 2 of 2 in sync(; n\d: n\d was reported as [^;|]*)+\| .*failover_ready=1"
)
PACEMAKER = "^(pacemakerd|/usr/lib(exec)?/pacemaker/)"
FOOD = "/usr/bin/python3 .*(bin/food|food.daemon)"
EVERYTHING = f"^(corosync|pacemakerd|/usr/lib(exec)?/pacemaker/|{FOOD})"
# With /run/fence-answer, the agent exits with that status and fences nothing. It blocks while /run/fence-hold exists.
FENCE_AGENT = """#!/bin/sh
[ $# = 0 ] || exec /run/fence_real "$@"
given=$(cat)
case $given in *action=reboot*) ;; *) echo "$given" | /run/fence_real; exit ;; esac
if [ -e /run/fence-answer ]; then status=$(cat /run/fence-answer); else echo "$given" | /run/fence_real; status=$?; fi
touch /run/fence-called
while [ -e /run/fence-hold ]; do sleep 0.02; done
exit $status
"""
HELD_PACEMAKER = '#!/bin/sh\nwhile [ -e /etc/hold ]; do sleep 0.2; done\nexec /usr/sbin/pacemakerd "$@"\n'
# Appended to guardian/pauses.py. The lab cannot stop the kernel's clocks, as QEMU does. This hides a pause from them,
# and lets the hardware clock show it as short as its whole seconds can.
ONLY_THE_HARDWARE_CLOCK = """
_lead_s, _since_last = 0.0, PauseDetector.since_last
def read_lead():
    return _lead_s
def _hidden(self, clocks):
    global _lead_s
    if (paused_s := _since_last(self, clocks)) > 2:
        _lead_s += paused_s - 0.99
    return 0.0
PauseDetector.since_last = _hidden
"""

each_role = pytest.mark.parametrize("role", ["backup", "primary"])
one_role_first = pytest.mark.parametrize("role", [pytest.param("backup", marks=only_release), "primary"])


@pytest.fixture
def token_ms():
    return TOKEN_MS


@pytest.fixture
def bare(tmp_path, token_ms):
    """Provide two nodes without a food resource, whose fence agent can be made to report falsely."""
    with Lab(f"proof-{os.getpid()}", 2, token_ms=token_ms, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path
        for node in lab.nodes:
            program(cluster, node, "/run/fence_wrapper", FENCE_AGENT)
            sh(
                cluster,
                node,
                "cp /usr/sbin/fence_lab /run/fence_real; mount --bind /run/fence_wrapper /usr/sbin/fence_lab",
            )
        yield cluster


@pytest.fixture
def pair(bare):
    create(bare)
    return bare


def create(cluster, *parameters):
    cluster.create(*parameters)
    if cluster.lab.settings.token_ms == recipes.DEFAULT_TOKEN_MS:
        recipes.apply_recommended(cluster.lab)
        recipes.change_consensus(recipes.shell_runner(cluster.lab), cluster.hosts)
    wait_ready(cluster)


def sh(cluster, node, script):
    return cluster.lab.run(node, ["sh", "-c", script]).stdout


def program(cluster, node, path, text):
    cluster.lab.run(node, ["sh", "-c", f"cat >{path} && chmod 755 {path}"], input=text)


def wait_ready(cluster):
    """Wait until either node could continue alone. The check may still warn of a false fencing report."""

    def ready():
        done = cluster.lab.run(cluster.on()[0], ["foodctl", "check"], check=False)
        return done.returncode == 0 or ONLY_A_FALSE_REPORT.match(done.stdout)

    cluster.wait(ready, "a cluster that could fail over")


def wait_says(cluster, node, words):
    """Wait for these words in the node's state. Query the node itself: its peer may be frozen or lack Pacemaker."""
    cluster.wait(lambda: words in cluster.states(node).get(node, ""), f"{words!r} in the state of {node}")


def wait_agent_called(cluster, node):
    cluster.wait(lambda: sh(cluster, node, "ls /run | grep -c fence-called; true") == "1\n", "the fence agent's call")


def is_offline(cluster, node):
    """Return whether Pacemaker considers the node safely down."""
    tree = cluster.lab.crm_mon()
    return tree is not None and tree.find(f"nodes/node[@name='{node}'][@online='false'][@unclean='false']") is not None


def gone_alone(cluster):
    return sum(times_logged(cluster, node, ALONE) for node in cluster.hosts)


# --- A machine is suspended, and its fence agent reports it as off ---


def freeze(cluster, victim, survivor):
    sh(cluster, survivor, "echo 0 >/run/fence-answer")
    cluster.lab.signal(victim, EVERYTHING, "STOP")
    cluster.lab.cut(victim)


def resume(cluster, victim):
    cluster.lab.heal()
    cluster.lab.signal(victim, EVERYTHING, "CONT")


def has_delayed_fencing(cluster, node):
    """Return whether this node's fencer will still call its agent. It does so even if the history says "failed"."""
    log = cluster.lab.path(node, PACEMAKER_LOG).read_text()
    return log.count("Delaying 'reboot' action") > len(re.findall(r"Operation 'reboot' \[\d+\]", log))


@contextlib.contextmanager
def unable_to_fence(cluster, node):
    """Let this node's fence agent fail until no fencing is pending or delayed after the body.

    With a short consensus, a resumed node gives up its peer before its links are back, and fences it. That would end
    the process whose knowledge the test examines. Another test covers a resumed node whose peer is dead.
    """
    sh(cluster, node, "echo 1 >/run/fence-answer")
    yield
    history = ["stonith_admin", "--history", "*", "--output-as=xml"]
    cluster.wait(lambda: 'status="pending"' not in cluster.lab.run(node, history).stdout, "the end of all fencing")
    cluster.wait(lambda: not has_delayed_fencing(cluster, node), "the end of the fencing delay")
    sh(cluster, node, "rm -f /run/fence-answer")


def partition_again(cluster, load, misled):
    """Cut the node that got the false report off from its peer and fence device, so that it is really fenced."""
    before = times_logged(cluster, misled, ALONE)
    sh(cluster, misled, "echo 1 >/run/fence-answer")
    cluster.lab.cut(misled)
    cluster.wait(lambda: not cluster.lab.on(misled), f"the fencing of {misled}")
    wait_served(cluster, load)
    assert times_logged(cluster, misled, ALONE) == before


@only_long
@each_role
def test_a_frozen_node_is_reported_as_fenced_and_resumed(pair, role):
    """The resumed process must restart. Afterwards the old report must not let the peer write alone."""
    cluster = pair
    victim, survivor = victim_and_survivor(cluster, role)
    frozen = cluster.daemon(victim)
    with cluster.load() as load:
        freeze(cluster, victim, survivor)
        wait_says(cluster, survivor, f"ALONE ({victim} fenced)")
        wait_served(cluster, load)
        with unable_to_fence(cluster, victim):
            resume(cluster, victim)
            wait_says(
                cluster,
                survivor,
                f"{victim} was reported as fenced while food was still running there: check the fence device",
            )
            assert times_logged(cluster, victim, f"{survivor} continued alone while food still ran here")
            cluster.wait_restarted(victim, frozen)
        wait_ready(cluster)

        partition_again(cluster, load, survivor)
    assert_clean(load)


@only_long
@one_role_first
def test_the_fence_agent_itself_resumes_a_frozen_node(pair, role):
    """The report arrives while food runs again. Corosync resumes last, because its return may erase the report."""
    cluster = pair
    victim, survivor = victim_and_survivor(cluster, role)
    with cluster.load() as load:
        sh(cluster, survivor, "touch /run/fence-hold")
        freeze(cluster, victim, survivor)
        wait_agent_called(cluster, survivor)
        cluster.lab.heal()
        cluster.lab.signal(victim, f"^{FOOD}", "CONT")
        sh(cluster, survivor, "rm /run/fence-hold")
        wait_says(cluster, survivor, f"{victim} was reported as fenced while food was still running there")
        with unable_to_fence(cluster, victim):
            resume(cluster, victim)
            wait_served(cluster, load)
            # It exits if it is back in time to learn of its own fencing.
            if not cluster.lab.pids_of(victim, "^pacemakerd"):
                cluster.lab.kill(victim)
                sh(cluster, survivor, "rm /run/fence-answer")
                wait_served(cluster, load)
                cluster.lab.start(victim)
            wait_ready(cluster)
        partition_again(cluster, load, survivor)
    assert_clean(load)


@pytest.mark.parametrize("role", ["backup", pytest.param("primary", marks=only_long)])
def test_a_frozen_node_is_resumed_after_the_other_one_has_died(pair, role):
    """The resumed node really fences its peer, but must not continue: it lacks what the peer wrote alone."""
    cluster, lab = pair, pair.lab
    victim, survivor = victim_and_survivor(cluster, role)
    with cluster.load() as load:
        freeze(cluster, victim, survivor)
        wait_says(cluster, survivor, f"ALONE ({victim} fenced)")
        wait_served(cluster, load)
        lab.kill(survivor)
        resume(cluster, victim)
        lab.wait_fenced(survivor)
        wait_says(cluster, victim, f"{survivor} may have accepted writes alone; start {survivor}")
        assert "this node was paused for" in cluster.states(victim)[victim]
        assert_writes_wait(cluster, load)
        assert not times_logged(cluster, victim, ALONE)
        lab.start(survivor)
        wait_served(cluster, load)
        cluster.settle()
    assert_clean(load)
    cluster.assert_converged()


@only_long
@pytest.mark.parametrize("token_ms", [recipes.DEFAULT_TOKEN_MS])
@pytest.mark.parametrize("network", ["returns late", "returns at once"])
def test_the_shortest_suspension_that_is_fenced_loses_nothing(bare, network):
    """The fence agent resumes the backup node at once and reports success. Then the primary dies.

    The backup node is n2, which has no fencing delay. If its network returns late, only T9 keeps it from continuing.
    """
    cluster, lab = bare, bare.lab
    (module,) = sh(cluster, "n2", "find /usr/local -path '*/food/guardian/pauses.py'").split()
    lab.run("n2", ["tee", "--append", module], input=ONLY_THE_HARDWARE_CLOCK)
    create(cluster)
    recipes.move_role(lab, RESOURCE, "n1")
    cluster.settle()
    wait_ready(cluster)
    with cluster.load() as load:
        sh(cluster, "n1", "echo 0 >/run/fence-answer; touch /run/fence-hold")
        pids = lab.pids_of("n2", EVERYTHING)
        lab.signal_pids("n2", "STOP", *pids)
        lab.cut("n2")
        sh(cluster, "n1", "until [ -e /run/fence-called ]; do sleep 0.01; done")
        if network == "returns at once":
            lab.heal()
        lab.signal_pids("n2", "CONT", *pids)
        sh(cluster, "n1", "rm /run/fence-hold")
        wait_served(cluster, load)
        lab.kill("n1")
        lab.heal()
        if network == "returns late":
            assert times_logged(cluster, "n1", ALONE)
            lab.wait_fenced("n1")
            assert_writes_wait(cluster, load)
            assert not times_logged(cluster, "n2", ALONE)
        else:  # n2's Pacemaker exits if it has heard of its own fencing
            cluster.wait(lambda: not lab.pids_of("n2", "^pacemakerd") or is_offline(cluster, "n1"), "n2's reaction")
            time.sleep(BLOCKED_WRITES_S)
        assert times_logged(cluster, "n2", "this node was paused for")
        print(re.findall(r"this node was paused for \S+ s", lab.path("n2", FOOD_LOG).read_text())[0])
        if not lab.pids_of("n2", "^pacemakerd"):
            lab.kill("n2")
            lab.start("n2")
        lab.start("n1")
        wait_served(cluster, load)
        cluster.settle()
    assert_clean(load)
    cluster.assert_converged()


# --- Other false reports ---


@only_long
def test_an_old_status_section_is_pushed_while_the_other_one_is_silent(pair):
    cluster = pair
    backup, primary = victim_and_survivor(cluster, "backup")
    cluster.operator("pcs", "node", "standby", backup, "--wait", node=primary)
    cluster.operator("pcs", "cluster", "cib", "/run/work.xml", node=primary)
    cluster.operator("pcs", "node", "unstandby", backup, node=primary)
    cluster.operator("pcs", "-f", "/run/work.xml", "node", "unstandby", backup, node=primary)
    assert f'operation_key="{RESOURCE}_stop_0"' in sh(cluster, primary, "cat /run/work.xml")
    cluster.settle()
    wait_ready(cluster)
    before = gone_alone(cluster)
    with cluster.load() as load:
        cluster.lab.cut(backup, "food")
        since = time.monotonic()
        for epoch in range(2, 27):
            sh(cluster, primary, f"""sed -i 's/admin_epoch="[0-9]*"/admin_epoch="{epoch}"/' /run/work.xml""")
            sh(cluster, primary, "cibadmin --replace --xml-file /run/work.xml")  # what pcs cluster cib-push runs
            time.sleep(1.0)
        assert gone_alone(cluster) == before
        assert not load.acknowledged(since)
        cluster.lab.heal()
        wait_served(cluster, load)
    assert_clean(load)


@only_long
@pytest.mark.parametrize("role", ["backup", "primary"])
def test_a_fence_agent_lies_while_the_node_stays_in_corosync(pair, role):
    cluster, lab = pair, pair.lab
    victim, survivor = victim_and_survivor(cluster, role)
    with cluster.load() as load:
        sh(cluster, survivor, "echo 0 >/run/fence-answer")
        lab.cut(victim, "food")
        lab.signal(victim, PACEMAKER, "KILL")
        if role == "backup":
            wait_says(
                cluster,
                survivor,
                f"reported as fenced, but may still run: make sure it is off, then pcs stonith confirm {victim}",
            )
        else:  # Pacemaker tries to promote the peer, which fails
            cluster.wait(
                lambda: times_logged(cluster, survivor, "(pre-vote); its fencing report is doubtful"),
                "the reason",
            )
        assert_writes_wait(cluster, load)
        assert not gone_alone(cluster)
        lab.kill(victim)
        if role == "backup":
            cluster.operator("pcs", "stonith", "confirm", victim, "--force", node=survivor)
        else:
            lab.heal()
            lab.start(victim)
        wait_served(cluster, load)
    assert_clean(load)


@only_long
def test_both_stop_after_a_fence_agent_has_lied_to_both(pair):
    """No rule prevents this split brain. But neither store overwrites the other, and the operator can save both."""
    cluster, lab = pair, pair.lab
    for node in lab.nodes:
        sh(cluster, node, "echo 0 >/run/fence-answer")
    lab.cut("n2")
    for node in lab.nodes:
        wait_says(cluster, node, "on one disk only")
        cluster.operator("foodctl", "put", f"of-{node}", "yes", node=node)
    lab.heal()
    for node in lab.nodes:
        wait_says(cluster, node, "split brain")
    for node in lab.nodes:
        assert lab.run(node, ["foodctl", "--timeout", "2", "put", "k", "v"], check=False).returncode
    cluster.operator("pcs", "node", "standby", "n1", "--wait")
    cluster.wait(
        lambda: not lab.run("n2", ["foodctl", "backup", "--stale", "/run/saved"], check=False).returncode, "n2's keys"
    )
    saved = sh(cluster, "n2", "cat /run/saved")
    assert "of-n2" in saved and "of-n1" not in saved
    cluster.operator("pcs", "node", "standby", "n2", "--wait")
    sh(cluster, "n2", f"mv /var/lib/food/{RESOURCE} /var/lib/food/given-up")
    cluster.operator("pcs", "node", "unstandby", "--all")
    wait_ready(cluster)
    assert sh(cluster, "n2", "foodctl get of-n1") == "yes"


# --- True reports ---


@only_long
@one_role_first
def test_the_fenced_nodes_corosync_is_back_before_the_report(pair, role):
    """This happens with sbd, whose SBD_DELAY_START delays only Pacemaker."""
    cluster, lab = pair, pair.lab
    victim, survivor = victim_and_survivor(cluster, role)
    program(cluster, victim, "/usr/local/sbin/pacemakerd", HELD_PACEMAKER)
    sh(cluster, victim, "touch /etc/hold")
    with cluster.load() as load:
        sh(cluster, survivor, "touch /run/fence-hold")
        lab.kill(victim)
        wait_agent_called(cluster, survivor)
        lab.start(victim)
        cluster.wait(lambda: f"{victim} member" in sh(cluster, survivor, "crm_node --list"), f"{victim} in Corosync")
        assert_writes_wait(cluster, load)
        sh(cluster, survivor, "rm /run/fence-hold")
        wait_served(cluster, load)
        sh(cluster, victim, "rm /etc/hold")
        cluster.settle()
    assert_clean(load)


@only_long
@one_role_first
def test_fencing_is_confirmed_with_the_node_name_in_upper_case(pair, role):
    cluster = pair
    victim, survivor = victim_and_survivor(cluster, role)
    with cluster.load() as load:
        sh(cluster, survivor, "echo 1 >/run/fence-answer")
        cluster.lab.kill(victim)
        wait_says(cluster, survivor, "its fencing failed")
        cluster.operator("stonith_admin", "--confirm", victim.upper(), node=survivor)  # what pcs stonith confirm runs
        wait_served(cluster, load)
    assert_clean(load)


@only_long
@one_role_first
def test_a_status_section_of_two_mebibytes_for_each_node(bare, role):
    cluster = bare
    for node in cluster.hosts:
        sh(
            cluster,
            node,
            "for n in $(seq 43); do attrd_updater -n pad$n -U $(head -c 50000 /dev/zero | tr '\\0' x); done",
        )
    create(cluster)
    victim, survivor = victim_and_survivor(cluster, role)
    assert int(sh(cluster, survivor, f"""cibadmin -Q --xpath "//node_state[@uname='{victim}']" | wc -c""")) > 2 << 20
    with cluster.load() as load:
        sh(cluster, survivor, "touch /run/fence-hold")
        cluster.lab.kill(victim)
        wait_agent_called(cluster, survivor)
        sh(cluster, survivor, "rm /run/fence-hold")
        wait_served(cluster, load)
    assert_clean(load)


@only_long
def test_a_node_dies_while_its_food_runs_without_pacemaker(bare):
    """With external=true. Pacemaker does not fence a node that left cleanly, so food names the command."""
    cluster, lab = bare, bare.lab
    for node in lab.nodes:
        sh(cluster, node, f"setsid food --id {RESOURCE} --external true >/dev/null 2>&1 </dev/null &")
    create(cluster, "external=true")
    backup, primary = victim_and_survivor(cluster, "backup")
    with cluster.load() as load:
        lab.signal(backup, "^pacemakerd", "TERM")
        cluster.wait(lambda: not lab.pids_of(backup, "^pacemakerd"), "the end of Pacemaker")
        warning = f"Pacemaker does not run on {backup}, so that node would not be fenced if it failed"
        cluster.wait(lambda: warning in lab.run(primary, ["foodctl", "check"], check=False).stdout, "check's warning")
        lab.kill(backup)
        wait_says(cluster, primary, f"pcs stonith fence {backup}")
        assert_writes_wait(cluster, load)
        cluster.operator("pcs", "stonith", "fence", backup, node=primary)
        wait_served(cluster, load)
    assert_clean(load)
