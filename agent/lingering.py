"""Leave the etcd gateway running for a stop that `foodctl restart` has asked for, and end it at any other stop.

These are rules G1 and G2 in protocol.md. Nothing here may fail a stop.
"""

import time

from agent.background import pacemaker_cli
from agent.ocf import POLL_INTERVAL_S, crm_meta, is_manual_run, resource_name, timer
from agent.processes import SIGKILL, SIGTERM, signal_holder
from agent.run_directory import GATEWAY_LOCK, GUARDIAN_LOCK, is_daemon_running, lock_holder, read_run_file

QUERY_S_MAX = 3.0
GATEWAY_DRAIN_S, GATEWAY_EXIT_S = 2.0, 1.0
LINGERING_FRACTION = 0.15  # of the action's remaining time, for each of those waits


def request_lingering() -> bool:
    """Tell the guardian to exit and leave its gateway running, and return whether it was told so.

    Only a stop that is part of `foodctl restart` does this.
    """
    guardian = lock_holder(GUARDIAN_LOCK)
    try:
        # The guardian of an older version does not write this file, and would die of the signal.
        has_gateway = read_run_file("gateway.parent") == str(guardian)
    except OSError:
        return False
    if not has_gateway or is_manual_run() or not is_daemon_running() or not is_banned_for_restart():
        return False
    from signal import SIGUSR1  # slow to import, but this signal's number depends on the architecture

    signal_holder(GUARDIAN_LOCK, guardian, SIGUSR1)
    return True


def is_banned_for_restart() -> bool:
    """Return whether the CIB has an unexpired ban by `foodctl restart` that names this node's present daemon.

    food/foodctl/pacemaker/temporary_constraints.py creates it.
    """
    attribute = f"{resource_name()}-store"
    daemon = f"//node_state[@uname='{crm_meta('on_node')}']//nvpair[@name='{attribute}']/@value"
    rule = f"rule[expression[@attribute='{attribute}']/@value = {daemon}]"
    xpath = f"//rsc_location[@id = concat(@rsc, '-restart')]/{rule}/date_expression"
    timeout_s = min(QUERY_S_MAX, LINGERING_FRACTION * timer.remaining_s())
    found = pacemaker_cli("cibadmin", "--query", "--xpath", xpath, timeout_s=timeout_s) or ""
    return found.partition(' end="')[2].partition('"')[0] > time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime())


def end_lingering_gateway() -> None:
    """Make a gateway that has outlived its guardian drain and exit, and kill it if that takes too long."""
    for number, limit_s in ((SIGTERM, GATEWAY_DRAIN_S), (SIGKILL, GATEWAY_EXIT_S)):
        deadline = time.monotonic() + min(limit_s, LINGERING_FRACTION * timer.remaining_s())
        try:
            signal_holder(GATEWAY_LOCK, lock_holder(GATEWAY_LOCK), number)
            while lock_holder(GATEWAY_LOCK) is not None and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL_S)
        except OSError:  # the daemon's user has put something else in place of the lock file
            return
