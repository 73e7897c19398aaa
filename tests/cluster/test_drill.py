"""`foodctl drill` with fence devices that are fast, slow, broken or lying, while a client writes."""

import json
import signal

import pytest
from cluster import drills
from cluster.drills import answer_falsely, forget, peers_of, wait_stored, writing
from cluster.operations import new_cluster
from cluster.pairs import FENCE_CALLS, wait_served, wrap_fence_agent
from support.marks import only_long

pytestmark = pytest.mark.cluster

SLOW_S = 20
WORKER = "foodctl drill"

# For what happens on the drilled node alone, which is the same with any number of peers.
only_pair = pytest.mark.parametrize("drilled", [2], ids=["two"], indirect=True, scope="module")


@pytest.fixture(scope="module", params=[2, 3], ids=["two", "three"])
def drilled(request, tmp_path_factory):
    with new_cluster("drill", request.param, tmp_path_factory.mktemp("drill")) as cluster:
        # test_drill_takeover.py has the takeover.
        cluster.foodctl("setup", "--yes", "witness=", "takeover_ms=", code=0)
        yield cluster


@pytest.fixture
def own(drilled):
    """Provide a cluster that `foodctl setup` has configured, with working fence devices and without any result."""
    drilled.repair()
    for node in drilled.hosts:
        drilled.sh(node, f"umount /usr/sbin/fence_lab || true; rm -f /run/fence-answer {drills.JOURNAL}")
        forget(drilled, node)
    drilled.wait_failover_ready()
    yield drilled
    for node in drilled.hosts:  # or the next test would begin with a warning
        forget(drilled, node)


def wait_reported(cluster, node, code):
    """Wait until every node's status has this as the only condition of `node`, and check that `check` warns."""
    for asked in cluster.hosts:

        def conditions(asked=asked):
            status = json.loads(cluster.foodctl("status", "--output=json", node=asked).out)
            return [one["code"] for one in status["conditions"] if one["node"] == node]

        cluster.wait(lambda: conditions() == [code], code)
        cluster.foodctl("check", node=asked, code=1)
        assert drills.findings(cluster, asked)[0] == 1


def pass_drill(cluster, node):
    """Run a drill that must pass and report the pause that a client saw. Return the exit code and the fields."""
    with writing(cluster, node) as load:
        with drills.start(cluster, node) as drill:
            frozen = drills.wait_frozen(cluster, node, drill)
            drills.finish(drill)
        assert not cluster.lab.on(node)
        wait_served(cluster, load)
        gap_s = load.gap_ms(frozen) / 1000
        cluster.boot(node)
    wait_stored(cluster, node)
    code, fields = drills.result(cluster, node)
    print(f"the client saw {gap_s:.2f} s")
    assert (fields["node"], fields["passed"]) == (node, True)
    # A client of the load also waits for 0.2 s between two writes.
    assert abs(fields["pause_s"] - gap_s) <= gap_s / 10 + 0.2
    assert 0 < fields["off_s"] <= fields["reported_s"] <= fields["pause_s"] + 1
    return code, fields


@only_long
def test_a_drill_passes_and_every_node_sees_its_result(settled_pair):
    cluster = settled_pair
    primary, node = cluster.primary(), cluster.backups()[0]
    try:
        code, fields = pass_drill(cluster, node)
        assert (code, fields["covered"]) == (1, False), "this cluster has neither failover_s nor a fencing delay"
        [other] = drills.result(cluster, primary)[1]["others"]
        assert (other["node"], other["passed"], other["pause_s"]) == (node, True, fields["pause_s"])
        rows = cluster.foodctl("--output=json", "history", "--all", node=primary, code=0).json()
        moved, frozen = [(row["cause"], row["detail"]) for row in rows if row["kind"] == "promotion"][-2:]
        assert (moved, frozen) == (("requested", "drill"), ("drill", ""))
        shown = cluster.sh(primary, "crm_mon -A1")
        assert " passed: " in shown and "started=" not in shown
    finally:
        forget(cluster, node)


@only_long
def test_a_fast_device_passes_until_the_device_changes(own):
    node = own.backups()[0]
    assert own.foodctl("drill", node=node).code == 6, "it must ask"
    with own.with_property("maintenance-mode", "true"):
        assert own.foodctl("drill", "--yes", node=node).code == 6
    assert own.primary() != node
    assert drills.result(own, node)[0] == 1
    assert pass_drill(own, node)[0] == 0
    print(own.foodctl("drill", "--result", node=node, code=0).out)
    own.operator("crm_resource", "--resource=fencing", "--set-parameter=pcmk_reboot_retries", "--parameter-value=3")
    code, fields = drills.result(own, node)
    assert (code, fields["outdated"]) == (1, True)
    own.operator("crm_resource", "--resource=fencing", "--delete-parameter=pcmk_reboot_retries")


@only_long
def test_a_failing_device_fails_and_the_node_continues(own):
    node = own.backups()[0]
    answer_falsely(own, peers_of(own, node), 1)  # this node's own device works, so it could fence them
    with writing(own, node), drills.start(own, node, "--output=json") as drill:
        code, last = drills.finish(drill)
        assert (code, json.loads(last)["verdict"], json.loads(last)["frozen"]) == (1, "not-fenced", False)
    assert own.lab.on(node)
    others = drills.result(own, peers_of(own, node)[0])[1]["others"]
    assert [other["verdict"] for other in others if other["node"] == node] == ["not-fenced"]
    wait_reported(own, node, "drill_failed")
    assert own.foodctl("check", "--output=json", code=1).json()["failover_ready"] == 0
    own.foodctl("restart", "--yes", code=0, timeout_s=300)
    for peer in peers_of(own, node):
        own.sh(peer, "rm /run/fence-answer")
    pass_drill(own, node)
    own.wait(lambda: own.foodctl("check").code == 0, "a healthy cluster")


@only_long
def test_a_hanging_device_leaves_the_node_frozen_and_the_advice_works(own):
    node = own.backups()[0]
    wrap_fence_agent(own, *peers_of(own, node), takes_s=3600)
    with writing(own, node), drills.start(own, node, "--output=json", "--timeout=15") as drill:
        code, last = drills.finish(drill)
        fields = json.loads(last)
        assert (code, fields["verdict"], fields["frozen"]) == (1, "not-fenced", True)
        peer, command = fields["text"].rpartition("run on ")[2].partition(". ")[0].split(": ")
        own.lab.kill(node)
        own.sh(peer, f"{command} --force")  # without a terminal, pcs cannot ask
    for peer in peers_of(own, node):
        own.sh(peer, "pkill -x fence_lab || true")  # the next fencing would queue behind it
    own.boot(node)
    code, fields = drills.result(own, node)
    assert (code, fields["verdict"]) == (1, "not-fenced")
    # The doctor reports this long pause until a drill of the same node passes, so later tests would see it too.
    for other in peers_of(own, node):
        own.sh(other, "umount --lazy /usr/sbin/fence_lab")
    wait_reported(own, node, "drill_failed")
    pass_drill(own, node)
    own.settle()
    assert "slow-failover" not in drills.findings(own, peer)[1]


@only_long
def test_a_lying_device_is_a_danger_until_a_drill_passes(own):
    node = own.backups()[0]
    peers = peers_of(own, node)
    answer_falsely(own, peers, 0)
    with writing(own, node), drills.start(own, node, "--output=json") as drill:
        code, last = drills.finish(drill)
        assert (code, json.loads(last)["verdict"]) == (1, "lied")
        states = own.sh(node, "ps -o stat= -C corosync,pacemakerd; pgrep -f food.daemon | xargs ps -o stat= -p || true")
        assert [state[0] for state in states.split()[:3]] == ["T"] * 3
        assert drills.result(own, node)[1]["verdict"] == "lied"
    own.lab.kill(node)
    own.boot(node)
    wait_reported(own, node, "drill_lied")
    assert drills.result(own, node)[1]["verdict"] == "lied"
    code, found = drills.findings(own, peers[0])
    assert (code, found["fence-device-lied"]["level"]) == (1, "danger")
    for peer in peers:
        own.sh(peer, "rm /run/fence-answer")
    own.wait_failover_ready()
    pass_drill(own, node)
    own.settle()
    assert drills.findings(own, peers[0]) == (0, {})


@only_long
@only_pair
def test_an_operator_clears_a_result(own):
    node = own.backups()[0]
    result = "--update=lied started=1 lied=1"
    own.operator("crm_attribute", f"--node={node}", "--lifetime=forever", "--name=food-drill", result)
    wait_reported(own, node, "drill_lied")
    own.foodctl("drill", "--clear", node=node, code=0)
    assert drills.findings(own, own.primary()) == (0, {})
    own.wait(lambda: own.foodctl("check").code == 0, "a healthy cluster")


@only_long
@only_pair
@pytest.mark.parametrize(
    ("event", "verdict"), [("hangup", "passed"), ("kill", "interrupted"), ("shutdown", "shutdown")]
)
def test_an_interrupted_drill_still_fails_over(own, event, verdict):
    node = own.primary()
    wrap_fence_agent(own, *peers_of(own, node), takes_s=3)
    with writing(own, node), drills.start(own, node) as drill:
        drills.wait_frozen(own, node, drill)
        own.wait(lambda: "null" not in own.sh(node, f"cut -d, -f1 {drills.JOURNAL}"), "the first heartbeat")
        if event == "hangup":
            drill.stdout.close()
            own.lab.signal(node, WORKER, "INT")
            own.lab.signal(node, WORKER, "HUP")
            drill.send_signal(signal.SIGKILL)
        elif event == "kill":
            own.lab.signal(node, WORKER, "KILL")
        else:
            own.lab.signal(node, "^pacemakerd", "TERM")
        drill.wait()
        own.wait(lambda: not own.lab.on(node), "the fencing")
    own.boot(node)
    assert drills.result(own, node)[1]["verdict"] == verdict


@only_long
def test_setup_takes_its_settings_from_a_slow_device(own):
    """This test comes last, because the long delays stay."""
    node = own.backups()[0]
    wrap_fence_agent(own, *own.hosts, takes_s=SLOW_S)
    code, fields = pass_drill(own, node)
    assert (code, fields["covered"]) == (1, False)
    assert fields["off_s"] > SLOW_S
    peer = peers_of(own, node)[0]
    assert "short-failover-s" in drills.findings(own, peer)[1]
    steps = json.loads(own.foodctl("setup", "--yes", "--output=json", node=peer, code=0).out)["steps"]
    [left] = (step["text"] for step in steps if step["name"] == "fencing-test")
    assert peer in left and node not in left
    assert drills.result(own, node)[0] == 0
    assert not json.loads(own.foodctl("setup", "--dry-run", "--output=json", code=0).out)["changes"]
    assert drills.findings(own, peer) == (0, {})
    wrap_fence_agent(own, node, takes_s=SLOW_S)
    outlast_a_power_loss(own)
    if len(own.hosts) == 2:
        win_a_fence_race(own)


def outlast_a_power_loss(cluster):
    """Cut the primary's power while a lock is held and a write is sent, both with their defaults."""
    victim, survivor = cluster.primary(), cluster.backups()[0]
    hold = "touch /run/held; until [ -e /run/release ]; do sleep 0.2; done"
    with cluster.lab.popen(survivor, ["foodctl", "lock", "drilled", "--", "sh", "-c", hold]) as holder:
        try:
            cluster.wait(lambda: cluster.sh(survivor, "ls /run/held || true"), "the lock")
            cluster.lab.kill(victim)
            cluster.foodctl("put", "drilled-key", "1", node=survivor, code=0)
            cluster.boot(victim)
            cluster.settle()
        finally:
            cluster.sh(survivor, "touch /run/release")
    assert holder.returncode == 0
    wrap_fence_agent(cluster, victim, takes_s=SLOW_S)
    assert "slow-failover" not in drills.findings(cluster, survivor)[1]
    cluster.set_parameters(failover_s=SLOW_S)
    cluster.sh(survivor, drills.findings(cluster, survivor)[1]["slow-failover"]["command"])
    assert "slow-failover" not in drills.findings(cluster, survivor)[1]


def win_a_fence_race(cluster):
    cluster.settle()
    cluster.wait_failover_ready()
    primary, backup = cluster.primary(), cluster.backups()[0]
    cluster.sh(backup, f"truncate --size=0 {FENCE_CALLS}")
    cluster.lab.cut(primary)
    cluster.wait(lambda: cluster.on() != cluster.hosts, "the fencing")
    assert cluster.on() == [primary]
    # The lab's agent dies with its node, but a real device would carry out a request that it has accepted.
    assert not cluster.lab.path(backup, FENCE_CALLS).read_text(), "both nodes reached their fence device"
