"""`foodctl setup` on real Pacemaker: on new clusters, killed, under a failover, and on existing clones."""

import contextlib
import re
import subprocess
import time

import pytest
from cluster import doctor, recipes
from cluster.operations import AGENT, RESOURCE, WAIT_S, Cluster, assert_clean, new_cluster
from cluster.pairs import victim_and_survivor, wait_served
from cluster.upgrading import install
from lab import Lab, witness
from lab.cluster import ENVIRONMENT
from lab.initial_files import DEFAULT_TOKEN_MS
from support.marks import only_long, only_release
from support.older_versions import PREVIOUS, checkout
from support.paths import ROOT

from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, SETUP_S, UNAVAILABLE, USAGE

pytestmark = pytest.mark.cluster

COMMAND_S = SETUP_S + WAIT_S
SHELLS = {"pcs": ["crm"], "crmsh": ["pcs"], "neither": ["pcs", "crm"]}  # the programs to remove
# Stands in for one of Pacemaker's tools. It kills foodctl at a call that matches $KILL_AT, and then runs the tool.
KILLING_TOOL = """#!/bin/sh
case "${0##*/} $*" in $KILL_AT) kill -KILL $FOODCTL_PID ;; esac
exec /usr/sbin/${0##*/} "$@"
"""
TOOLS = "cibadmin crm_attribute crm_diff crm_resource crm_simulate attrd_updater"
BEFORE_COMMIT = ("cibadmin --modify*", "crm_simulate*--node-fail*", "crm_attribute*transition-delay*", "crm_diff*")
AFTER_COMMIT = ("crm_simulate --live-check*", "attrd_updater*")
COMMIT = "cibadmin --patch*"
PLAIN_PAIR = "witness="


def setup(cluster, *words, code=0, node="n1"):
    result = cluster.foodctl("--output=json", "setup", "--yes", *words, node=node, code=code, timeout_s=COMMAND_S)
    print(result.err, result.out)
    return result.json()


def configuration(cluster):
    """Return the configuration without the nodes' section, in which food keeps its default scores."""
    return [cluster.configuration(one) for one in ("crm_config", "resources", "constraints")]


def assert_ready(cluster):
    """Assert, without any wait, that the check and the doctor pass, and that a second run has nothing to do."""
    cluster.foodctl("--id", cluster.resource, "check", code=0)
    report = doctor.report(cluster, "--id", cluster.resource, node=cluster.hosts[-1])
    assert report.findings == report.unset == []
    before = configuration(cluster)
    again = setup(cluster, "--id", cluster.resource, node=cluster.hosts[-1])
    assert (again["changed"], again["changes"], again["findings"]) == (False, [], [])
    assert configuration(cluster) == before


def kill_setup(cluster, at, *words, node="n1"):
    script = "mkdir -p /run/tools; cat >/run/tools/tool; chmod +x /run/tools/tool"
    cluster.sh(node, f"{script}; for tool in {TOOLS}; do ln -sf tool /run/tools/$tool; done", input=KILLING_TOOL)
    env = {"KILL_AT": at, "PATH": f"/run/tools:{ENVIRONMENT['PATH']}"}
    argv = ["sh", "-c", """sh -c 'FOODCTL_PID=$$ exec foodctl setup --yes "$@"' - "$@"; echo $?""", "-", *words]
    assert cluster.lab.run(node, argv, env=env, timeout_s=COMMAND_S).stdout.endswith("137\n"), at
    cluster.wait(lambda: not cluster.lab.pids_of(node, "foodctl-setup-"), "the end of the orphaned tool")


def test_an_existing_clone_is_completed_without_a_restart(settled):
    def wait_reported(value):
        settled.wait(lambda: all(status.get("failover_s") == value for status in settled.statuses()), "the reload")

    before = recipes.undisturbed(settled)
    assert "many" in setup(settled, "port=many", code=USAGE)["error"]
    try:
        result = setup(settled)
        assert result["changed"] and result["safe"]
        from_earlier_tests = {doctor.HEALTH_CONDITION}
        rows = settled.foodctl("--output=json", "history", "--all", code=0).json()
        if any((row["pause_ms"] or 0) > result["failover_s"] * 1000 for row in rows if row["kind"] != "refusal"):
            from_earlier_tests.add("slow-failover")
        assert {one["name"] for one in result["findings"]} <= from_earlier_tests
        assert {"other-nodes", "fencing-test"} <= {step["name"] for step in result["steps"]}
        wait_reported(result["failover_s"])
        assert recipes.undisturbed(settled) == before
    finally:
        settled.set_property("transition-delay", None)
        settled.lab.run("n1", ["crm_resource", "--resource", RESOURCE, "--delete-parameter=failover_s"], check=False)
    wait_reported(None)


@pytest.mark.parametrize(
    "nodes, shell",
    [  # the shell and the number of nodes do not affect each other
        pytest.param(2, "pcs", marks=only_release),
        pytest.param(2, "crmsh", marks=only_release),
        pytest.param(3, "neither", marks=only_long),
    ],
)
def test_one_command_sets_up_a_new_cluster(tmp_path, nodes, shell):
    with new_cluster("setup", nodes, tmp_path, token_ms=DEFAULT_TOKEN_MS) as cluster:
        for node in cluster.hosts:
            cluster.operator("rm", *(f"/usr/sbin/{program}" for program in SHELLS[shell]), node=node)
        command = ["setup"]
        if nodes == 2:
            empty = configuration(cluster)
            command.append(setup(cluster, code=REFUSED)["error"].split()[-1])
            assert configuration(cluster) == empty
        assert ("pcs " in cluster.foodctl(*command, "--dry-run", code=0, timeout_s=COMMAND_S).out) == (shell == "pcs")
        output = cluster.foodctl(*command, "--yes", code=0, timeout_s=COMMAND_S).out
        print(output)
        assert_ready(cluster)
        recipes.assert_sane(cluster)
        assert not cluster.failures()
        assert ("NOTE no-witness: " in output) == (nodes == 2) and "NOTE no-takeover: " not in output
        if shell == "crmsh":
            assert "clone food-clone food" in cluster.operator("crm", "configure", "show")


@only_long
@pytest.mark.parametrize("nodes", [2, 3])
def test_after_plain_setup_writes_resume_within_two_seconds_of_a_power_loss(tmp_path, figures, nodes):
    with new_cluster("setup-plain", nodes, tmp_path, token_ms=DEFAULT_TOKEN_MS) as cluster:
        if nodes == 2:
            witness.start(cluster.lab)
            witness.add_cluster(cluster.lab, "plain")
        result = setup(cluster)
        assert result["findings"] == result["suggestions"] == []
        assert_ready(cluster)
        with cluster.load(writers=2, readers=1) as load:
            victim, began = cluster.primary(), time.monotonic()
            cluster.lab.kill(victim)
            cluster.lab.wait_fenced(victim)
            wait_served(cluster, load)
        assert_clean(load)
        figures(f"the write gap of {nodes} nodes after plain setup", load.gap_ms(began))
        assert load.gap_ms(began) < 2_000


@only_long
def test_a_witness_whose_file_is_on_only_one_node_fails_the_command(tmp_path):
    with new_cluster("setup-one-file", 2, tmp_path) as cluster:
        witness.start(cluster.lab)
        text = witness.new_file(cluster.lab, "one-file")
        witness.install_file(cluster.lab, text, "n1")
        error = setup(cluster, code=OUTCOME_UNKNOWN)["error"]
        assert f"n2: witness file {witness.FILE}" in error and f"`foodctl setup {PLAIN_PAIR}`" in error

        witness.install_file(cluster.lab, text, "n2")
        assert not setup(cluster)["changed"]
        assert all(status["witness"] and status["takeover_ms"] for status in cluster.statuses())
        assert_ready(cluster)


@only_long
def test_a_witness_that_does_not_work_after_a_killed_setup_fails_the_next_one(tmp_path):
    with new_cluster("setup-kept", 2, tmp_path) as cluster:
        witness.start(cluster.lab)
        for node in cluster.hosts:
            witness.install_file(cluster.lab, witness.new_file(cluster.lab, node), node)
        kill_setup(cluster, AFTER_COMMIT[0])
        (advice,) = re.findall(r"run: foodctl setup ([^)]+)", setup(cluster, code=UNAVAILABLE)["error"])
        setup(cluster, *advice.split())
        cluster.foodctl("check", code=0)


@only_long
def test_a_killed_setup_is_finished_by_the_next_one(tmp_path):
    with new_cluster("setup-killed", 2, tmp_path) as cluster:
        empty = configuration(cluster)
        for at in BEFORE_COMMIT:
            kill_setup(cluster, at, PLAIN_PAIR)
            assert configuration(cluster) == empty
        kill_setup(cluster, COMMIT, PLAIN_PAIR)
        complete = configuration(cluster)
        assert complete != empty
        for at in AFTER_COMMIT:
            kill_setup(cluster, at)
        result = setup(cluster)
        assert not result["changed"] and configuration(cluster) == complete
        assert [step["name"] for step in result["steps"]] == ["other-nodes", "fencing-test", "backups"]
        cluster.foodctl("check", code=0)

        # The next run starts in the middle of a failover, and waits for its end.
        with cluster.load(writers=2, readers=1) as load:
            victim, survivor = victim_and_survivor(cluster, "primary")
            kill_setup(cluster, COMMIT, "log_level=notice", node=survivor)
            cluster.kill(victim)
            assert setup(cluster, "log_level=notice", "quota_mib=64", node=survivor)["safe"]
            wait_served(cluster, load)
        assert_clean(load)
        assert cluster.primary() == survivor and configuration(cluster)[2] == empty[2]
        assert all(cluster.sh(node, "find /run -maxdepth 1 -name 'foodctl-*'") == "" for node in cluster.hosts)


@only_long
def test_the_plan_shows_the_restarts_that_a_refresh_has_made_necessary(tmp_path):
    """The oracle is the scheduler. Whether its restart happens depends on a race with an abort of the transition."""

    def refresh(*words):
        cluster.operator("crm_resource", "--refresh", "--resource", RESOURCE, *words)
        cluster.operator("crm_resource", "--wait")

    def plan(expected):
        (change,) = setup(cluster, "quota_mib=64", "--dry-run")["changes"]
        simulate = f"crm_resource -r {RESOURCE} -p quota_mib -v 64; crm_simulate --xml-file $CIB_file --run"
        actions = cluster.sh("n1", f"cibadmin --query >/run/copy; export CIB_file=/run/copy; {simulate}")
        assert change["restarts"] == sorted(re.findall(r"Restart .* (n\d) ", actions)) == expected
        return change

    with new_cluster("setup-refresh", 2, tmp_path) as cluster:
        setup(cluster, PLAIN_PAIR)
        refresh("--node", *cluster.backups())
        plan(cluster.backups())
        refresh()
        remedy = plan(cluster.hosts)["avoid_restart"]
        assert remedy in setup(cluster, "quota_mib=64", code=REFUSED)["error"]
        cluster.lab.run("n1", ["sh", "-c", f"{remedy} --yes"], timeout_s=COMMAND_S)
        plan([])
        before = recipes.undisturbed(cluster)
        setup(cluster, "quota_mib=64")
        assert recipes.undisturbed(cluster) == before


@only_release
@pytest.mark.parametrize("nodes", [2, 3])
def test_a_power_loss_of_the_primary_is_survived(tmp_path, nodes):
    with new_cluster("setup-power", nodes, tmp_path) as cluster:
        cluster.create()
        cluster.wait_failover_ready()
        with cluster.load(writers=2, readers=1) as load:
            for own_node, quota_mib in ((False, 64), (True, 128)):
                victim, survivor = victim_and_survivor(cluster, "primary")
                argv = ["foodctl", "setup", "--yes", "--timeout=15", f"quota_mib={quota_mib}"]
                with cluster.lab.popen(victim if own_node else survivor, argv, stdout=subprocess.PIPE) as running:
                    assert running.stdout.readline()  # the plan, which it commits next
                    cluster.lab.kill(victim)
                    print(running.communicate()[0].decode())
                assert own_node or running.returncode in (0, OUTCOME_UNKNOWN)
                cluster.lab.wait_fenced(victim)
                late = setup(cluster, f"quota_mib={quota_mib}", "--timeout=3", node=survivor, code=None)
                assert late["code"] == (OUTCOME_UNKNOWN if late["changed"] else UNAVAILABLE) and victim in late["error"]
                setup(cluster, "port=10010", "--allow-restart", node=survivor, code=REFUSED)
                cluster.boot(victim)
                assert not setup(cluster, f"quota_mib={quota_mib}", node=victim)["changed"]
                wait_served(cluster, load)
        assert_clean(load)
        assert_ready(cluster)


@contextlib.contextmanager
def without_agent(cluster, node):
    cluster.operator("mv", AGENT, "/run/agent", node=node)
    yield
    cluster.operator("mv", "/run/agent", AGENT, node=node)


@only_release
def test_each_obstacle_is_named_with_a_remedy_that_works(tmp_path):
    with new_cluster("setup-obstacles", 2, tmp_path) as cluster:
        empty = configuration(cluster)
        for mistake in ("pcs property set stonith-enabled=false", "pcs node standby n2", "crm maintenance on"):
            cluster.sh("n1", mistake)
            (finding,) = setup(cluster, code=REFUSED)["findings"]
            assert configuration(cluster)[1] == empty[1]
            cluster.sh("n1", finding["command"])
        with without_agent(cluster, "n2"):
            setup(cluster, node="n2", code=REFUSED)
            remedy = setup(cluster, PLAIN_PAIR, code=OUTCOME_UNKNOWN)["error"]
        (finding,) = setup(cluster, code=REFUSED)["findings"]
        assert finding["command"] in remedy
        cluster.sh("n1", finding["command"])
        assert not setup(cluster)["changed"]

        daemons = {node: cluster.daemon(node) for node in cluster.hosts}
        assert "etcd-group" in [step["name"] for step in setup(cluster, "etcd_port=2379")["steps"]]
        assert all(cluster.daemon(node) == pid for node, pid in daemons.items())
        setup(cluster, "port=10010", code=REFUSED)
        setup(cluster, "port=10010", "--allow-restart")
        assert all(cluster.daemon(node) != pid for node, pid in daemons.items())
        assert_ready(cluster)

        setup(cluster, "--id=kv", "port=10002", PLAIN_PAIR)
        assert_ready(Cluster(cluster.lab, resource="kv"))


@only_release
def test_one_node_is_set_up_without_a_failover(tmp_path):
    with new_cluster("setup-one", 2, tmp_path) as pair:
        pair.lab.shut_down("n2")
        pair.lab.list_nodes("n1")
        pair.operator("crm_node", "--force", "--remove", "n2")
        cluster = Cluster(pair.lab, hosts=["n1"])
        assert setup(cluster)["failover_s"] is None
        assert_ready(cluster)


@only_release
def test_daemons_of_the_release_keep_running(readable_path):
    with Lab("setup-release", 2) as lab:
        cluster, released = Cluster(lab), checkout(PREVIOUS, readable_path / "released")
        for node in lab.nodes:
            install(cluster, node, f"{released}/deploy/install")
        recipes.create_pair(cluster)
        before = recipes.undisturbed(cluster)
        for node, words in (("n1", []), ("n2", ["--fence-s=8"])):  # at first, n2 also has the old agent
            install(cluster, node, f"{ROOT}/deploy/install")
            assert setup(cluster, *words, node=node)["changed"]
            cluster.foodctl("check", code=0)
            assert recipes.undisturbed(cluster) == before and not cluster.failures()
