"""Workarounds for Pacemaker's behavior. Two more are in restart.py and food/install/agent_launcher.py.

Each names the affected versions and the test in tests/cluster that needs it. Remove one only if its test passes without
it on both Pacemaker 2.1 and 3.
"""

import os
import time

from agent.background import pacemaker_cli, xpath_literal
from agent.ocf import OCF_RUNNING_PROMOTED, OCF_SUCCESS, crm_meta, is_promoted_monitor, resource_name, timer
from agent.processes import is_daemon_killed
from agent.run_directory import (
    has_run_file,
    is_daemon_running,
    is_guardian_running,
    read_run_file,
    run_path,
    write_run_file,
)

MASK_KILLED_S = 8.0  # less than the monitor interval, so that the next monitor reports the failure
CIB_QUERY_TIMEOUT_S = 1.0  # another node's promote may be waiting for this monitor
NEXT_START_TIMEOUT_S, NEXT_START_POLL_S = 60.0, 0.2  # for the start that may follow a stop


def masked_code_of_dead_primary() -> int | None:
    """Return a healthy OCF code for a dead primary's monitor during a failover, or None to report the failure.

    After a failed monitor, Pacemaker restarts the instance before it promotes another node. So while the file `moving`
    exists, report the role that the monitor expects: "promoted", and then "running" until another node's promote has
    begun. The guardian removes the file when it begins to report the failure itself.

    The second role can come without a demote, because Pacemaker records a reload as a start.

    Versions: all; the scheduler orders every promote after the clone's stops and starts.
    Test: test_a_throttled_pacemaker_promotes_before_it_restarts_the_dead_primary in test_deaths.py
    """
    if not (has_run_file("moving") and is_guardian_running()):
        return None
    if is_promoted_monitor():
        return OCF_RUNNING_PROMOTED
    return OCF_SUCCESS if is_promote_pending() else None


def masked_code_of_killed_primary() -> int:
    """Return a healthy OCF code for the monitor of a primary that was killed but is stuck on a hung disk.

    After a failed monitor, Pacemaker stops the instance before it promotes another node, and that stop would hang.

    Versions: all; the scheduler orders every promote after the clone's stops and starts.
    Test: test_the_role_moves_away_from_a_disk_that_hangs in test_hanging_disk.py
    """
    return OCF_RUNNING_PROMOTED if is_promoted_monitor() else OCF_SUCCESS


def is_recently_killed_primary() -> bool:
    """Return whether this node's daemon was killed as primary a moment ago, and has not been able to exit yet.

    The file `moving` in the run directory records when it died, and means that a failover is in progress.
    """
    try:
        killed_s = float(read_run_file("moving") or os.lstat(run_path("moving")).st_mtime)  # empty if /run is full
    except (OSError, ValueError):
        return False
    return time.monotonic() - killed_s < MASK_KILLED_S and is_daemon_killed()


def mark_demoted() -> None:
    """Create the file `demoted`, which tells the guardian that the dead daemon was demoted."""
    try:
        write_run_file("demoted")
    except OSError:
        pass  # without the directory, no guardian is waiting for the file


def is_promote_pending() -> bool:
    """Return whether another node can be promoted and Pacemaker has not begun that. A slow CIB counts as yes.

    Pacemaker usually begins the promote together with this monitor, but runs one action at a time while a node is busy.
    """
    name = resource_name()
    others = f"/cib/status/node_state[@uname!={xpath_literal(crm_meta('on_node'))}]"
    scores = f'{others}/transient_attributes/*/nvpair[@name="master-{name}"][@value>0]'
    promotes = f'{others}/lrm/*/lrm_resource[@id="{name}"]/lrm_rsc_op[@id="{name}_last_0"][@operation="promote"]'
    timeout_s = min(CIB_QUERY_TIMEOUT_S, timer.remaining_s())
    found = pacemaker_cli("cibadmin", "--query", "--xpath", f"{scores} | {promotes}", timeout_s=timeout_s)
    return found is None or ("<nvpair" in found and "<lrm_rsc_op" not in found)


def clear_stale_fail_count(node: str) -> None:
    """Delete this node's fail count for the start action from attrd if it is INFINITY and the daemon is running.

    This runs after a successful start, so any such count is outdated. When a node's controller restarts, the CIB loses
    its fail counts but attrd keeps them. They return when another node leaves or joins, and that of a failed start then
    stops this instance.

    Versions: seen in Pacemaker 2.1.5; no version is known to be fixed.
    Test: test_a_start_lifts_a_ban_that_only_attrd_knows in test_commands.py
    """
    attribute = ("attrd_updater", "-N", node, "-n", f"fail-count-{resource_name()}#start_0")
    # If the daemon is not running any more, the count may come from a later start.
    if 'value="INFINITY"' in (pacemaker_cli(*attribute, "-Q") or "") and is_daemon_running():
        pacemaker_cli(*attribute, "-D")


def delete_stale_history(node: str) -> None:
    """Delete forever-pending monitors and never-expiring failures from the node's history in the CIB after a stop.

    Deleting such a failure also refreshes the resource. No Pacemaker command removes only these entries. Never delete
    `_last_0`: in a two-node cluster, the peer reads it as evidence of this stop.
    """
    name = resource_name()
    entries = f'/cib/status/node_state[@uname={xpath_literal(node)}]/lrm/*/lrm_resource[@id="{name}"]/lrm_rsc_op'
    # A recurring monitor that failed on its first run stays pending, and every `--wait` waits for it. Pacemaker cancels
    # all monitors before a stop. If a slow cibadmin deletes a monitor of the next start, its result is still recorded.
    # Versions: Pacemaker 2.1.7 to 3.0.1.
    # Test: test_wait_returns_after_a_dead_primary_was_put_into_standby in test_commands.py
    pending = f'{entries}[@interval!="0"][@rc-code="193"]'
    # A failure that is reported just after a refresh stays newer than every start, so each start is followed by a stop.
    # Versions: seen in Pacemaker 2.1.5; no version is known to be fixed.
    # Test: test_a_failure_that_is_reported_just_after_a_refresh_restarts_food_once in test_commands.py
    permanent = f'{entries}[@id="{name}_last_failure_0"][@call-id>=999999999]'
    found = pacemaker_cli("cibadmin", "--query", "--xpath", f"{pending} | {permanent}") or ""
    if "<lrm_rsc_op" in found:
        pacemaker_cli("cibadmin", "--delete-all", "--force", "--xpath", f"{pending} | {permanent}")
    if f'id="{name}_last_failure_0"' in found:
        # The controller would write its copy back at the next election. A refresh removes that copy, but must not
        # arrive just before a start (see food/install/agent_launcher.py).
        deadline = time.monotonic() + NEXT_START_TIMEOUT_S
        while not is_daemon_running() and time.monotonic() < deadline:
            time.sleep(NEXT_START_POLL_S)
        pacemaker_cli("crm_resource", "--refresh", "--resource", name, "--node", node)
