"""Explain why the daemon is not running, for Pacemaker's exit reason."""

import os
import time

from agent.command_line import is_external_configured, systemd_unit
from agent.ocf import POLL_INTERVAL_S
from agent.run_directory import (
    RESTART_LOCK,
    RUN_DIRECTORY,
    has_run_file,
    is_guardian_running,
    lock_holder,
    read_run_file,
    run_path,
)

REASON_TIMEOUT_S = 0.2  # the guardian needs a moment to notice the daemon's death and record the reason


def recorded_reason() -> str:
    """Return why the daemon exited, as recorded by the guardian (its supervisor), or "".

    While the guardian runs and has recorded nothing, this blocks for up to 0.2 s.
    """
    deadline = time.monotonic() + REASON_TIMEOUT_S
    while True:
        try:
            return read_run_file("reason")
        except OSError:
            if time.monotonic() > deadline or not is_guardian_running():
                return ""
        time.sleep(POLL_INTERVAL_S)


def crash_reason() -> str:
    """Return why the daemon is not running, or "" after a clean stop."""
    reason = recorded_reason()
    if not reason and has_run_file("attributes") and not is_guardian_running():
        return inferred_reason()
    return reason


def repeated_load_failure() -> str:
    """Describe why the last two loads of the store have failed, or return "" unless both did."""
    try:
        return "the load of the store has failed twice: " + read_run_file("load-failed-again")
    except OSError:
        return ""


def inferred_reason() -> str:
    """Infer from the run directory why the daemon is not running, when its supervisor has recorded no reason."""
    try:
        is_full = os.statvfs(run_path("")).f_bfree == 0
    except OSError:
        return f"somebody removed {run_path('').rstrip('/')}"
    if is_full:
        return f"{RUN_DIRECTORY} is full, so the reason is only in food's log: free space there"
    if lock_holder(RESTART_LOCK) is not None:
        return "its restart for new parameters did not finish in time: see food's log"
    if is_guardian_running():
        return "its guardian (supervisor) has recorded no reason yet: see food's log"
    if has_run_file("attributes"):  # a clean stop removes it
        return "its guardian (supervisor) has exited too and left no reason: both were probably killed"
    if is_external_configured():
        return f"{systemd_unit()} has exited: see its journal"
    return "it was stopped, but not by the cluster: by hand (pcs resource debug-stop), or by a signal to its guardian"
