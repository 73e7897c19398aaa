"""Have Pacemaker retry a start that failed because the store's file system was not mounted yet.

After a failed start, Pacemaker does not retry until a cleanup. But a slow disk, or one that needs a passphrase, may
just be mounted late.
"""

import os
import time

from agent.background import is_job_queued, pacemaker_cli, schedule_job
from agent.ocf import crm_meta, ocf_log, resource_name
from agent.run_directory import is_daemon_running

# The guardian reports the mount point in a line of its standard error: this tag, then the path in hexadecimal.
MISSING_MOUNT_TAG = "food-missing-mount:"
MOUNT_JOB = "mount"
MOUNT_TIMEOUT_S, MOUNT_POLL_S = 86_400.0, 1.0


def retry_if_mount_missing(guardian_stderr: str) -> None:
    for line in guardian_stderr.splitlines():
        if line.startswith(MISSING_MOUNT_TAG):
            mount = os.fsdecode(bytes.fromhex(line.removeprefix(MISSING_MOUNT_TAG)))
            schedule_job(MOUNT_JOB, clean_up_when_mounted, mount)


def clean_up_when_mounted(mount: str) -> None:
    """Wait until `mount` is mounted, then run `crm_resource --cleanup` so that Pacemaker retries the start.

    Give up after a day, if the daemon runs, or if a later failed start has queued this job again.
    """
    deadline = time.monotonic() + MOUNT_TIMEOUT_S
    while not is_mounted(mount):
        if time.monotonic() > deadline or is_daemon_running() or is_job_queued(MOUNT_JOB):
            return
        time.sleep(MOUNT_POLL_S)
    pacemaker_cli("crm_resource", "--wait")  # until Pacemaker has recorded the failure
    if not is_daemon_running() and not is_job_queued(MOUNT_JOB):
        ocf_log("notice", f"{mount} is mounted now: asking Pacemaker for another start")
        pacemaker_cli("crm_resource", "--cleanup", "--resource", resource_name(), "--node", crm_meta("on_node"))


def is_mounted(path: str) -> bool:
    escaped = os.fsencode(path)
    for byte in b"\\ \t\n":  # the kernel writes these in octal. The backslash goes first, as the others add one
        escaped = escaped.replace(bytes([byte]), b"\\%03o" % byte)
    with open("/proc/self/mountinfo", "rb") as file:
        return any(line.split(b" ")[4] == escaped for line in file)
