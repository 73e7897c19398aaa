"""Stop the guardian and the daemon, or release them if systemd started them."""

import sys
import time

from agent.background import run_detached
from agent.daemon_client import DaemonNotRunning, request
from agent.lingering import (
    end_gateway_unless_start_follows,
    end_lingering_gateway,
    has_daemon_crashed,
    request_lingering,
)
from agent.ocf import OCF_ERR_GENERIC, OCF_SUCCESS, POLL_INTERVAL_S, OcfError, timer
from agent.processes import SIGKILL, SIGTERM, run_food, signal_holder
from agent.run_directory import (
    DAEMON_LOCK,
    GUARDIAN_LOCK,
    has_run_file,
    is_guardian_external,
    lock_holder,
    remove_run_file,
)

GRACE_FRACTION = 0.6  # of the action's time; whatever still runs after that is killed
# Pacemaker's tools may fail for a while or hang, and a stop that gives up leaves a score behind. So if its time
# allows, it makes this many attempts, and keeps trying for this long.
CLEAR_ATTEMPTS, CLEAR_TIMEOUT_S = 3, 10.0
CLEAR_FRACTION = 0.95  # of the action's time; a stop that times out gets the node fenced
CLEAR_RETRY_S = 0.2


def stop_instance() -> None:
    remove_run_file("adopting")  # a start that was killed may still have a request in flight
    kill_at = timer.deadline(GRACE_FRACTION)
    if not has_daemon_crashed():  # after a crash, the lingering gateway is the one that has the ports
        end_lingering_gateway()
    may_linger = request_lingering()
    if not (is_guardian_external() and release_external(kill_at)):
        terminate_processes(kill_at)
    if not (may_linger and run_detached(end_gateway_unless_start_follows)):
        end_lingering_gateway()  # an earlier stop may have been killed just after its request
    clear_attributes()


def terminate_processes(kill_at: float) -> None:
    """Send SIGTERM to the guardian (the daemon's supervisor), and wait until it and the daemon have exited.

    Send SIGKILL to both at the monotonic time `kill_at`, or at once if only the daemon is left. If systemd runs the
    instance, also return as soon as it has started a new guardian. Raises OcfError if the action's time runs out.
    """
    is_external, first_guardian = is_guardian_external(), lock_holder(GUARDIAN_LOCK)
    terminated = 0
    while True:
        guardian, daemon = lock_holder(GUARDIAN_LOCK), lock_holder(DAEMON_LOCK)
        if guardian is None and daemon is None:
            return
        if is_external and guardian and guardian != first_guardian:
            return  # systemd has already started a new one
        if timer.remaining_s() <= 0:
            holders = (("guardian", guardian), ("daemon", daemon))
            alive = " and ".join(f"the {name} (process {pid or 'unknown'})" for name, pid in holders if pid is not None)
            reason = f"stop failed, processes still running after SIGKILL: {alive}; check the disk"
            raise OcfError(OCF_ERR_GENERIC, reason)
        if time.monotonic() >= kill_at or guardian is None:
            signal_holder(GUARDIAN_LOCK, guardian, SIGKILL)
            signal_holder(DAEMON_LOCK, daemon, SIGKILL)
        elif guardian and guardian != terminated:
            terminated = guardian
            signal_holder(GUARDIAN_LOCK, guardian, SIGTERM)
        time.sleep(POLL_INTERVAL_S)


def release_external(deadline: float) -> bool:
    """Detach a daemon that systemd started from this resource, leaving it running. Return whether that worked.

    If it did not, for example because the daemon is dead, the caller must terminate it. systemd then starts a new one.
    """
    if not has_run_file("adopted"):
        return True
    try:
        code, reason = request("release", max(0.1, deadline - time.monotonic()))
    except (DaemonNotRunning, OcfError) as error:
        code, reason = OCF_ERR_GENERIC, str(error)
    if code != OCF_SUCCESS:
        print(f"food: cannot detach the systemd-started daemon, terminating it: {reason}", file=sys.stderr)
    return code == OCF_SUCCESS


def clear_attributes() -> None:
    """Delete the promotion score and node attributes that a killed guardian (the daemon's supervisor) left.

    Retries within the action's time, and then only prints a warning.
    """
    deadline, retry_until = timer.deadline(CLEAR_FRACTION), time.monotonic() + CLEAR_TIMEOUT_S
    attempts = 0
    while has_run_file("attributes"):
        attempts += 1
        try:
            # After SIGTERM, food kills its tools. A tool that was left could delete the next daemon's score.
            status, stderr = run_food("--clear", timeout_s=max(0.1, deadline - time.monotonic()), signal=SIGTERM)
        except OcfError as error:
            status, stderr = error.code, str(error)
        if status == OCF_SUCCESS:
            return
        next_at = time.monotonic() + CLEAR_RETRY_S
        if next_at > deadline or (attempts >= CLEAR_ATTEMPTS and next_at > retry_until):
            print(f"food: cannot delete this node's promotion score and attributes: {stderr}", file=sys.stderr)
            return
        time.sleep(CLEAR_RETRY_S)
