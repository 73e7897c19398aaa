"""`foodctl reinit` on real Pacemaker, under load, and the handbook's procedures that use it."""

from __future__ import annotations

import re

import pytest
from cluster import takeovers
from cluster.operations import DATA, assert_clean
from cluster.page_reader import code_blocks
from cluster.pairs import wait_served
from support import handbook
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, USAGE
from food.foodctl.reinit.command import BAN_S, READY_S
from food.foodctl.wait import REPORT_EVERY_S

pytestmark = [pytest.mark.cluster, only_long]

# Runs the installed foodctl, and kills it after its Nth step: the ban, the new directory, and the move of each file.
KILLED = """
import os, signal, sys
sys.path.insert(0, "/usr/local/lib/food")
from food.foodctl import command_line
from food.foodctl.reinit import command

left = int(sys.argv[1])

def counted(function, is_step):
    def call(*arguments, **options):
        global left
        result = function(*arguments, **options)
        if is_step(str(arguments[0]) + str(arguments[1:])):
            left -= 1
            if not left:
                os.kill(os.getpid(), signal.SIGKILL)
        return result
    return call

command.Reinit._why_not_move = counted(command.Reinit._why_not_move, lambda _, calls=iter([True]): next(calls, False))
os.mkdir = counted(os.mkdir, lambda path: "set-aside-" in path)
os.rename = counted(os.rename, lambda path: "set-aside-" in path)
sys.exit(command_line.main(sys.argv[2:]))
"""

OWN_DIRECTORY = f"""<primitive id="food"><instance_attributes id="own" score="10">
<rule id="own-rule" score="INFINITY"><expression id="own-node" attribute="#uname" operation="eq" value="NODE"/></rule>
<nvpair id="own-dir" name="data_dir" value="{DATA}2"/></instance_attributes></primitive>"""
SLOW_STOP_AGENT = f"""#!/bin/sh
[ "$1" != stop ] || sleep {BAN_S + 5:.0f}
exec /usr/lib/ocf/resource.d/pacemaker/Dummy "$@"
"""
BLOCK_REPLICATION = """table inet test {
    chain input { type filter hook input priority 0; ip saddr ADDRESS ip protocol tcp drop; }
}"""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("reinit"), takeovers.TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def pair(running):
    """Provide the recommended pair, with a witness and the takeover."""
    running.repair()
    running.wait_failover_ready()
    return running


def store_of(cluster, node):
    return cluster.wait_status(node)["self"]["store"]


def set_aside(cluster, node):
    return cluster.sh(node, f"find {DATA} -path '*/set-aside-*' -name food.db -printf '%h\n' | sort").split()


def salvaged(cluster, node, directory):
    """Return what `food salvage` prints about a store, and the backup that it extracts."""
    return cluster.sh(node, f"rm -f /run/old; food salvage {directory} /run/old; cat /run/old")


def command_in(page, heading, node):
    """Return the reinit command of a section of the handbook, for this node."""
    text = handbook.section(f"guides/{page}", heading)
    return re.sub("n2|NODE", node, re.search(r"^ *(?:n2# )?(foodctl reinit .*)", text, re.M)[1])


def test_a_run_that_is_killed_at_any_step_is_finished_by_the_next(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    pair.foodctl("reinit", backup, node=primary, code=USAGE)
    pair.foodctl("reinit", primary, "--abandon-writes", node=primary, code=REFUSED)
    epoch, steps = pair.epoch(primary), 0
    with pair.load(writers=2, readers=1) as load:
        while True:
            steps += 1
            old, before = store_of(pair, backup), set_aside(pair, backup)
            committed = pair.wait_status(backup)["commit"]
            argv = ["python3", "-c", KILLED, str(steps), "reinit", backup]
            first = pair.lab.run(backup, argv, check=False, timeout_s=180)
            print(f"step {steps}: exit status {first.returncode}\n{first.stderr}")
            if first.returncode:
                assert first.returncode in (-9, 128 + 9), first
                pair.sh(backup, command_in("recovery.md", "Replace one node's store", backup), timeout_s=180)
            assert store_of(pair, backup) != old
            position = re.search(r", index (\d+)", salvaged(pair, backup, set_aside(pair, backup)[len(before)]))
            assert int(position[1]) >= committed
            assert "reinit" not in pair.sh(primary, "cibadmin --query --scope constraints")
            if not first.returncode:
                break
        wait_served(pair, load)
    assert steps > 5
    assert_clean(load)
    assert (pair.primary(), pair.epoch(primary), pair.failures()) == (primary, epoch, [])
    pair.wait(lambda: pair.foodctl("check").code == 0, "a good check")


def test_a_store_in_standby_needs_the_flag_and_a_switchover_waits_for_the_new_one(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    old = store_of(pair, backup)
    pair.operator("pcs", "node", "standby", backup, "--wait")
    pair.sh(backup, "rm -r /run/food")  # as after a reboot
    pair.foodctl("reinit", backup, node=backup, code=REFUSED)
    command = command_in("recovery.md", "A majority of the disks is lost for good", backup)
    (unstandby,) = re.findall(r"pcs node unstandby \w+", pair.sh(backup, command))
    pair.sh(backup, unstandby)
    pair.wait(lambda: pair.status(backup), "food's start")
    print(pair.foodctl("switchover", backup, node=primary, code=0).err)
    assert pair.primary() == backup and store_of(pair, backup) != old


def test_a_node_returns_after_its_peer_has_continued_without_its_writes(pair):
    lost, (survivor,) = pair.primary(), pair.backups()
    pair.operator("pcs", "node", "standby", survivor, "--wait")
    pair.foodctl("put", "only-on-the-lost-node", "value", node=lost, code=0)
    pair.operator("pcs", "node", "standby", lost, "--wait")
    pair.operator("pcs", "node", "unstandby", survivor, "--wait")
    pair.foodctl("member", "survive", "--yes", node=survivor, code=0)
    pair.operator("pcs", "node", "unstandby", lost, "--wait")
    pair.wait_state(lost, Code.FOREIGN_STORE)
    old = store_of(pair, lost)
    assert "--abandon-writes" in pair.foodctl("reinit", lost, node=lost, code=REFUSED).err
    assert store_of(pair, lost) == old
    pair.sh(lost, command_in("outage.md", "If the other node cannot be started", lost), timeout_s=180)
    pair.settle()
    pair.assert_converged()
    pair.foodctl("get", "only-on-the-lost-node", code=1)
    assert "only-on-the-lost-node" in salvaged(pair, lost, set_aside(pair, lost)[-1])


def test_it_refuses_to_stop_the_primary(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    pair.sh(
        backup,
        "pcs resource create first ocf:pacemaker:Dummy --disabled;"
        f" pcs constraint location first prefers {backup}=100; pcs resource enable first; crm_resource --wait;"
        " pcs constraint order first then food-clone; pcs constraint colocation add first with food-clone",
    )
    pair.settle()
    daemons = [*map(pair.daemon, pair.hosts)]
    assert f"also stop it on {primary}" in pair.foodctl("reinit", backup, node=backup, code=REFUSED).err
    assert [*map(pair.daemon, pair.hosts)] == daemons
    pair.sh(backup, "pcs constraint delete order-first-food-clone-mandatory && pcs resource delete first")


def test_it_waits_for_a_resource_that_stops_more_slowly_than_the_ban_lasts(pair):
    (backup,) = pair.backups()
    for node in pair.hosts:
        pair.sh(node, "install -D /dev/stdin /usr/lib/ocf/resource.d/test/Slow", input=SLOW_STOP_AGENT)
    pair.sh(
        backup,
        "pcs resource create slow ocf:test:Slow op stop timeout=5min clone interleave=true --force;"
        " pcs constraint order food-clone then slow-clone; crm_resource --wait",
    )
    old = store_of(pair, backup)
    assert "restart slow" in pair.foodctl("reinit", backup, node=backup, code=REFUSED).err
    result = pair.foodctl("--timeout=240", "reinit", backup, "--yes", node=backup, code=0, timeout_s=300)
    assert result.err.count("s more: Pacemaker has not stopped food") > READY_S / REPORT_EVERY_S
    assert store_of(pair, backup) != old
    for node in pair.hosts:
        pair.sh(node, "sed -i /sleep/d /usr/lib/ocf/resource.d/test/Slow")
    pair.sh(backup, "pcs resource delete slow")


def test_it_replaces_the_store_that_a_rule_selects(pair):
    (backup,) = pair.backups()
    old, unused = store_of(pair, backup), set_aside(pair, backup)
    pair.operator("pcs", "node", "standby", backup, "--wait")
    pair.sh(backup, f"cp -a {DATA} {DATA}2")
    pair.operator("cibadmin", "--modify", "--scope", "resources", "--xml-text", OWN_DIRECTORY.replace("NODE", backup))
    assert f"{DATA}2" in pair.foodctl("reinit", backup, "--abandon-writes", node=backup, code=REFUSED).err
    pair.operator("pcs", "node", "unstandby", backup, "--wait")
    pair.wait_failover_ready()
    result = pair.foodctl("--output=json", "reinit", backup, node=backup, code=0).json()
    assert result["set_aside"].startswith(f"{DATA}2/")
    assert store_of(pair, backup) != old and set_aside(pair, backup) == unused
    pair.operator("pcs", "node", "standby", backup, "--wait")
    pair.sh(backup, f"rm -r {DATA} && mv {DATA}2 {DATA}")
    pair.operator("cibadmin", "--delete", "--xml-text", '<instance_attributes id="own"/>')
    pair.operator("pcs", "node", "unstandby", backup, "--wait")


def test_a_virtual_ip_that_cannot_follow_is_named_by_the_switchover_and_by_check(pair):
    primary, (backup,) = pair.primary(), pair.backups()
    subnet = "10.78.0"  # at first, only the primary's node has it
    pair.sh(primary, f"ip address add {subnet}.1/24 dev eth0")
    (_, _, steps), *_ = code_blocks((ROOT / "deploy/handbook/guides/configure.md").read_text(), "Add a virtual IP")
    pair.sh(primary, f"{steps.replace('192.0.2', subnet)}\ncrm_resource --wait")
    pair.wait_failover_ready()
    error = pair.foodctl("--timeout=3600", "switchover", backup, node=primary, code=OUTCOME_UNKNOWN).err
    print(error)
    assert "food-vip" in error and pair.primary() == primary
    pair.wait(lambda: "food-vip" in pair.foodctl("check").out, "a warning")
    print(pair.foodctl("check", code=1).out, pair.foodctl("doctor").out)
    assert "Failover: ready" not in pair.foodctl("status").out
    assert "Takeover: ready" in pair.foodctl("status").out
    findings = pair.foodctl("--output=json", "doctor").json()["findings"]
    [remedy] = [one["command"] for one in findings if one["name"] == "follower-stranded"]
    assert remedy == error.partition("then run: ")[2].strip()
    pair.sh(backup, f"ip address add {subnet}.2/24 dev eth0")
    pair.sh(primary, remedy)
    pair.wait_failover_ready()
    pair.foodctl("--timeout=3600", "switchover", backup, node=primary, code=0)
    assert f"{subnet}.100" in pair.sh(backup, "ip address")

    for node in (primary, backup):
        pair.sh(node, f"ip address flush dev eth0 to {subnet}.0/24")
    pair.wait(lambda: "food-vip runs on no node" in pair.foodctl("doctor").out, "a failed start on both nodes")
    pair.settle()
    pair.wait(lambda: "food-vip" in pair.foodctl("check").out, "the warning")
    pair.sh(primary, "pcs resource delete food-vip && pcs resource update food client_addresses=")


def test_the_old_store_is_named_and_serves_again_if_the_primary_is_lost_meanwhile(pair):
    """This test comes last, because it leaves only one node."""
    primary, (backup,) = pair.primary(), pair.backups()
    pair.foodctl("put", "lamp", "on", node=primary, code=0)
    pair.sh(backup, f"setsid foodctl --timeout 30 reinit {backup} >/run/reinit.log 2>&1 </dev/null &")
    pair.sh(
        backup,
        "until grep -qs 'old store is in' /run/reinit.log; do sleep 0.05; done; nft -f -",
        input=BLOCK_REPLICATION.replace("ADDRESS", pair.lab.address(primary)),
    )
    pair.lab.kill(primary)
    pair.lab.wait_fenced(primary)
    old = set_aside(pair, backup)[-1]
    pair.wait_state(backup, old, from_node=backup)
    for command in ("status", "doctor", "member survive --yes"):
        output = pair.sh(backup, f"foodctl --timeout 5 {command} 2>&1 || true")
        print(output)
        assert old in output
    page = (ROOT / "deploy/handbook/guides/recovery.md").read_text()
    stop, put_back = re.findall(r"```sh\n(.*?)```", page.partition("# Bring the data back\n")[2], re.S)[:2]
    pair.sh(backup, stop)
    pair.sh(backup, put_back.replace("/OLD", old))
    pair.sh(backup, "pcs resource enable food")
    pair.wait_status(backup)
    print(pair.foodctl("status", node=backup).out)
    pair.foodctl("member", "survive", "--yes", node=backup, code=0)
    assert pair.foodctl("get", "lamp", node=backup, code=0).out.strip() == "on"
