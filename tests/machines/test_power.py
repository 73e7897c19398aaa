"""Two machines with power fencing are shut down, reset, paused, and short of memory, disk and processor."""

import time

import pytest
from machines import pausing
from machines.scenarios import FENCED, FENCING, PANIC, RESET, RESET_OR_SHUTDOWN
from machines.setups import two_with_power_fencing

from food.daemon.ticks import LONG_SILENCE_MS

SETUP = two_with_power_fencing
ROLES = ["primary", "backup"]
STORE = "/var/lib/food"
LOAD_S = 40
SUM = "awk '{sum += $1} END {print sum}'"


def shut_down(cluster, verb, *nodes):
    """Run `systemctl VERB` on the nodes. Return the time at which the last one has powered off or reset."""
    began = time.monotonic()
    for node in nodes:
        cluster.lab.run(node, ["systemctl", verb], check=False)  # the ssh connection may close first
    return max(cluster.lab.wait_for_journal(RESET_OR_SHUTDOWN, began, node).at for node in nodes)


def panic(cluster, *nodes):
    began = time.monotonic()
    for node in nodes:
        cluster.lab.sh(node, PANIC)
    for node in nodes:
        cluster.lab.wait_for_journal("Kernel panic", began, node)


def crash(cluster, how, *nodes):
    cluster.lab.reset(*nodes) if how == "reset" else panic(cluster, *nodes)


def test_the_doctor_is_silent_on_the_recipes(cluster):
    cluster.assert_doctor_silent("n1")
    assert [cluster.lab.sh(node, f"findmnt -no FSTYPE {STORE}") for node in cluster.hosts] == ["ext4\n", "xfs\n"]


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("verb", ["reboot", "poweroff"])
def test_one_is_shut_down(cluster, figure, verb, role):
    node, other = cluster.node_as(role)
    with cluster.writing() as load:
        began = time.monotonic()
        gone = shut_down(cluster, verb, node)
        if role == "primary":  # Pacemaker lets a node leave once food is stopped there, and promotes meanwhile
            assert cluster.lab.wait_for_journal("role: primary -> backup", began, node).at < gone
            leads = cluster.lab.wait_for_journal("role: candidate -> primary", began, other).at
            figure("the other one leads before it has gone", gone - leads)
        cluster.wait_written(load, gone)
        figure("no write", load.gap_ms(began) / 1000)
        if verb == "poweroff":
            cluster.lab.start(node)
    cluster.assert_undisturbed(began)
    assert cluster.primary() == other


def test_both_reboot(cluster):
    with cluster.writing():
        began = time.monotonic()
        shut_down(cluster, "reboot", *cluster.hosts)
    cluster.assert_undisturbed(began)


def test_both_are_switched_off_and_only_one_starts(cluster):
    """Follow the steps of outage.md for a node that cannot be started."""
    last, first = cluster.roles()
    with cluster.writing() as load:
        cluster.wait_written(load, shut_down(cluster, "poweroff", first))
        gone = shut_down(cluster, "poweroff", last)
        cluster.lab.start(last)
        cluster.lab.wait_booted(last)
        cluster.lab.wait_for_journal(
            "pacemaker-controld.*(Fencing and resource management disabled|S_IDLE)", gone, last
        )
        assert not load.acknowledged(gone)
        cluster.operator("pcs", "quorum", "unblock", "--force", node=last)
        cluster.wait_written(load, gone)
        cluster.lab.start(first)


@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("how", ["reset", "panic"])
def test_one_crashes(cluster, figure, how, role):
    node, _ = cluster.node_as(role)
    with cluster.writing(writers=5, rate=5) as load:
        began = time.monotonic()
        crash(cluster, how, node)
        reported = cluster.lab.wait_for_journal(FENCED, began).at
        written = cluster.wait_written(load, reported)
        figure("until the report of the fencing", reported - began)
        figure("from there until a write", written - reported)
    assert {line.node for line in cluster.lab.journal_matches(RESET, began)} == {node}


@pytest.mark.parametrize("how", ["reset", "panic"])
def test_both_crash_at_once_under_load(cluster, how):
    with cluster.writing(writers=6, rate=0):
        crash(cluster, how, *cluster.hosts)
        cluster.lab.reset(*cluster.hosts)


@pytest.mark.parametrize("role", ROLES)
def test_a_paused_machine_does_not_serve_without_the_others_writes(cluster, role):
    paused, other = cluster.node_as(role)
    with cluster.writing("--shared") as load:
        resumed = pausing.pause_until_peer_dies(cluster, paused, other)
        cluster.wait_state(paused, f"{other} may have accepted writes alone")
        assert pausing.read(cluster, paused).returncode > 1, "neither the value nor its absence"
        assert not load.acknowledged(resumed)
        cluster.lab.start(other)
    assert pausing.read(cluster, paused).stdout.strip() == pausing.VALUE


@pytest.mark.parametrize("victim", ["daemon", "corosync"])
def test_the_oom_killer_strikes_on_the_primary(cluster, victim):
    """The OOM killer takes the largest process. With a small store, that is Corosync."""
    primary, _ = cluster.roles()
    pid = cluster.daemon(primary) if victim == "daemon" else cluster.lab.pid_of(primary, "^/usr/sbin/corosync")
    with cluster.writing():
        began = time.monotonic()
        cluster.lab.sh(primary, f"echo 1000 >/proc/{pid}/oom_score_adj; echo f >/proc/sysrq-trigger")
        cluster.lab.wait_for_journal(f"Out of memory: Killed process {pid} ", began, primary)
        cluster.wait_primary_not(primary)
    if victim == "daemon":
        assert not cluster.lab.journal_matches(FENCING, began) and not cluster.lab.journal_matches(
            "Stopping pacemaker", began
        )


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["ext4", "xfs"])
def test_a_disk_fills_up(cluster, node):
    fill = (
        f"cd {STORE}; fallocate -l $(($(df --output=avail . | tail -1) - 2048))K filler; cat /dev/zero >>filler || true"
    )
    with cluster.writing("--shared"):
        began = time.monotonic()
        cluster.lab.sh(node, fill)
        cluster.lab.wait_for_journal("(?i)food.*(no space|disk is full)", began, node)
        cluster.wait(lambda: cluster.lab.run(node, ["foodctl", "check"], check=False).returncode, "a warning")
        cluster.lab.sh(node, f"rm {STORE}/filler")
    assert not cluster.lab.journal_matches(FENCING, began)


def test_the_store_turns_read_only(cluster):
    """ext4 remounts read-only after an error. The peer continues alone, and a reboot repairs the file system."""
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.sh("n1", f"mount -o remount,errors=remount-ro {STORE}; echo 1 >/sys/fs/ext4/vdb/trigger_fs_error")
        cluster.wait_alone("n2")
        cluster.wait_written(load, time.monotonic())
        cluster.lab.wait_for_journal("start failed: .*see dmesg", began, "n1")
        shut_down(cluster, "reboot", "n1")
    assert not cluster.lab.journal_matches(FENCING, began)


def test_the_store_is_mounted_late(cluster):
    _, backup = cluster.roles()
    with cluster.writing():
        cluster.lab.sh(backup, "touch /etc/store-comes-late")
        gone = shut_down(cluster, "reboot", backup)
        cluster.lab.wait_for_journal("Result of start operation for food", gone, backup)
        cluster.lab.wait_booted(backup)
        assert not cluster.lab.sh(backup, f"find {STORE} -type f"), "a second store"
        cluster.lab.sh(backup, f"rm /etc/store-comes-late; mount /dev/vdb {STORE}")
    assert not cluster.lab.journal_matches(FENCING, gone)


def tool_s(cluster, node):
    began = time.monotonic()
    cluster.lab.sh(node, "for _ in 1 2 3; do crm_attribute --promotion=food --lifetime=reboot --query; done")
    return (time.monotonic() - began) / 3


def test_a_processor_under_full_load_runs_the_tools_too(cluster, figure):
    primary, _ = cluster.roles()
    # Otherwise the tools that this test starts would get their own CPU share, which the guardian's do not.
    cluster.lab.sh(primary, "echo 0 >/proc/sys/kernel/sched_autogroup_enabled")
    idle_s = tool_s(cluster, primary)
    with cluster.writing(writers=32, rate=0) as load:
        began = time.monotonic()
        times = []
        while time.monotonic() < began + LOAD_S:
            times.append(tool_s(cluster, primary))
        figure("writes", load.acknowledged(began) / (time.monotonic() - began), "a second")
    figure("a tool, idle", idle_s)
    figure("a tool, at worst under load", max(times))
    cluster.assert_undisturbed(began)
    assert cluster.primary() == primary


def test_daemon_that_waits_for_its_peer_uses_little_cpu(cluster, figure):
    def share(node):
        times = f"cut -d' ' -f1 /proc/uptime; cat /proc/{cluster.daemon(node)}/task/*/schedstat | {SUM}"
        began, used, ended, later = map(float, cluster.lab.sh(node, f"{times}; sleep 10; {times}").split())
        return (later - used) / 1e7 / (ended - began)

    first, last = cluster.roles()[::-1]
    in_company = share(first)
    for node in (first, last):
        cluster.operator("crm_resource", "--ban", "--resource", cluster.clone, "--node", node)
        cluster.wait(lambda node=node: not cluster.runs(node), f"the end of food on {node}")
    cluster.operator("crm_resource", "--clear", "--resource", cluster.clone, "--node", first)
    cluster.wait_state(first, "may have accepted writes alone")
    time.sleep(LONG_SILENCE_MS / 1000)
    waiting = share(first)
    cluster.operator("crm_resource", "--clear", "--resource", cluster.clone)
    cluster.wait_healthy()
    figure("an idle backup", in_company, "% of its processor")
    figure("one that waits", waiting, "% of its processor")
    assert waiting < 1.5 * in_company
