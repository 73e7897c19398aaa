"""Freezes each process and each tool on which the takeover relies, on either node of a pair.

Within a minute, `foodctl check` must warn and name it. Otherwise, the other node loses its power, and writes must
resume within four times takeover_ms. pytest prints each outcome among the measurements.
"""

import contextlib
import time

import pytest
from cluster import takeovers
from cluster.deployment import TAKEOVER_S
from cluster.operations import assert_clean
from cluster.pairs import other, victim_and_survivor, wait_served
from lab import LabError, layout, witness
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import NO_PROMOTION_HINT

pytestmark = [pytest.mark.cluster, only_long]

NOTICE_S = 60
CHECK_PAUSE_S = 1
# By case: a pattern for the command lines, and the words by which the check names the fault. {node} is the node.
PROCESSES = {
    "daemon": (r"food\.daemon", "{node}"),
    "guardian": ("bin/food --id", f"{{node}}: {Code.GUARDIAN_SILENT.value.message}"),
    "corosync": ("^corosync( |$)", "{node}"),
    "based": ("/pacemaker-based$", "cibadmin"),
    "fenced": ("/pacemaker-fenced$", "stonith_admin"),
    "attrd": ("/pacemaker-attrd$", "attrd_updater"),
    "controld": ("/pacemaker-controld$", "controld"),
    "pacemakerd": ("pacemakerd$", "crm_mon"),
    "execd-and-schedulerd": ("/pacemaker-(execd|schedulerd)$", "pacemaker-"),
}
TOOLS = {
    **{tool: [tool] for tool in ("cibadmin", "crm_mon", "crm_simulate", "stonith_admin", "corosync-cmapctl")},
    "writing-tools": ["attrd_updater", "crm_attribute", "crm_resource"],
}
FREEZE_TOOL = """tool=$(command -v {tool})
printf '#!/bin/sh\\nkill -STOP $$\\nexec %s "$@"\\n' "$tool" >/run/frozen-{tool}
chmod 755 /run/frozen-{tool}
mount --bind /run/frozen-{tool} "$tool"
"""
NO_NEW_CONNECTIONS = """table inet no_new {
    chain input { type filter hook input priority 0; iif != lo tcp flags & (syn | ack) == syn drop; }
}"""


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("frozen"), takeovers.TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def pair(running):
    running.wait_no_fencing()  # of a node whose Corosync was frozen, and which is still on
    running.repair()
    takeovers.wait_takeover_ready(running)
    running.wait(lambda: running.foodctl("check").code == 0, "an OK")
    return running


def signal_all(cluster, host, pattern, signal):
    """Signal the matching processes, of which Pacemaker or the guardian may have killed some or all."""
    with contextlib.suppress(LabError):  # the node may also have been fenced
        cluster.lab.signal(host, pattern, signal)


@contextlib.contextmanager
def frozen_processes(cluster, host, pattern):
    cluster.lab.signal(host, pattern, "STOP")
    try:
        yield
    finally:
        signal_all(cluster, host, pattern, "CONT")


@contextlib.contextmanager
def frozen_tools(cluster, node, tools):
    """Make each run of these tools stop itself, and stop those that are running."""
    pattern = rf"^(/bin/sh \S+/)?({'|'.join(tools)})( |$)"
    for tool in tools:
        cluster.sh(node, FREEZE_TOOL.format(tool=tool))
    signal_all(cluster, node, pattern, "STOP")
    try:
        yield
    finally:
        if cluster.lab.on(node):
            cluster.sh(node, f'for tool in {" ".join(tools)}; do umount --lazy "$(command -v $tool)"; done')
        signal_all(cluster, node, pattern, "CONT")


def wait_named(cluster, node, names):
    """Return the seconds until the check on the other node warns with one of `names`, and its line.

    The seconds are None if it is OK after NOTICE_S. Pacemaker may also fence the node, which the check then names.
    """
    began = time.monotonic()
    while True:
        is_late = time.monotonic() - began >= NOTICE_S
        done = cluster.foodctl("check", node=other(cluster, node))
        problems = done.out.partition("; ")[2].partition(" | ")[0].strip()
        if done.code and any(name in problems for name in (names if cluster.lab.on(node) else [node])):
            return time.monotonic() - began, problems
        if is_late:
            assert done.code == 0, f"the warning names none of {names}: {done.out}"
            return None, done.out
        time.sleep(CHECK_PAUSE_S)


def assert_warns_or_takes_over(cluster, node, names, figures, case):
    peer = other(cluster, node)
    # While the CIB is unchanged, the guardian repeats its last answers, and runs fewer tools.
    change = ["timeout", "2", "crm_attribute", "--name", "test-change", "--update", str(time.time_ns())]
    cluster.lab.run(peer, change, check=False)
    warned_s, line = wait_named(cluster, node, names)
    if warned_s is not None:
        figures(f"{case}: `{line}` after", round(warned_s), "s")
        return
    with cluster.load() as load:
        began = time.monotonic()
        cluster.lab.kill(peer)
        time.sleep(TAKEOVER_S)
        wait_served(cluster, load)
    figures(f"{case}: check is OK, and the other node's power loss pauses writes for", load.gap_ms(began))
    assert load.gap_ms(began) <= 1000 * TAKEOVER_S
    assert_clean(load)


@pytest.mark.parametrize("role", ["backup", "primary"])
@pytest.mark.parametrize("case", TOOLS)
def test_frozen_tool(pair, figures, case, role):
    node, _ = victim_and_survivor(pair, role)
    with frozen_tools(pair, node, TOOLS[case]):
        assert_warns_or_takes_over(pair, node, TOOLS[case], figures, f"{case} frozen on the {role} node")


@pytest.mark.parametrize("role", ["backup", "primary"])
@pytest.mark.parametrize("case", PROCESSES)
def test_frozen_process(pair, figures, case, role):
    node, _ = victim_and_survivor(pair, role)
    pattern, name = PROCESSES[case]
    with frozen_processes(pair, node, pattern):
        assert_warns_or_takes_over(pair, node, [name.format(node=node)], figures, f"{case} frozen on the {role} node")


def test_frozen_witness(pair, figures):
    with frozen_processes(pair, layout.CLIENT, r"food\.daemon|" + witness.PROCESS):
        assert_warns_or_takes_over(pair, pair.primary(), ["witness"], figures, "witness frozen")


def test_a_primary_that_accepts_no_new_connection_is_reported(pair, figures):
    primary, backup = victim_and_survivor(pair, "primary")
    refusals = sum(pair.wait_status(primary)["self"]["refused"].values())
    pair.lab.run(primary, ["nft", "-f", "-"], input=NO_NEW_CONNECTIONS)
    try:
        warned_s, line = wait_named(pair, backup, [Code.NO_NEW_CONNECTIONS(primary=primary).text])
        assert warned_s, line
        figures(f"no new connections: `{line}` after", round(warned_s), "s")
        line = pair.foodctl("check", node=backup, code=2).out
        assert f"{primary} is primary" in line and NO_PROMOTION_HINT not in line
    finally:
        pair.sh(primary, "nft delete table inet no_new")
    pair.wait(lambda: pair.foodctl("check").code == 0, "an OK")
    assert sum(pair.wait_status(primary)["self"]["refused"].values()) <= refusals, "a probe counts as a refused client"
