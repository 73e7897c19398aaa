"""Find out whether the machine is short of descriptors or processes for food's daemon.

Such a shortage can fail a start at any step, even in Python's own, and no exit status tells it from other failures. So
a child process measures it, as the daemon's user: root is exempt from the kernel's limits.
"""

import os
import time

from agent.ocf import ocf_log
from agent.run_directory import run_path

DESCRIPTORS, PROCESSES = 64, 8  # about what a daemon needs to start, counting its threads
PROBE_INTERVAL_S = 0.25


def wait_out_shortage(deadline: float) -> bool:
    """Wait until descriptors and processes are free, at most until `deadline`. Return whether a shortage has ended."""
    if time.monotonic() >= deadline or not is_machine_short():
        return False
    ocf_log("error", "the start waits, because the machine is short of file descriptors or processes")
    while time.monotonic() < deadline:
        time.sleep(PROBE_INTERVAL_S)
        if not is_machine_short():
            return True
    return False


def is_machine_short() -> bool:
    import errno

    shortage_errors = errno.EMFILE, errno.ENFILE, errno.EAGAIN
    try:
        pid = os.fork()
    except OSError as error:
        return error.errno in shortage_errors
    if pid:
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) in shortage_errors
    status = 0
    try:
        allocate_as_daemons_user()
    except OSError as error:
        status = error.errno or 0
    finally:
        os._exit(status)


def allocate_as_daemons_user() -> None:
    """Become the daemon's user, and take as many descriptors and processes as it needs. Raises OSError."""
    if os.geteuid() == 0 and os.path.exists(run_path("")):  # only the first start tells who that user is
        os.setuid(os.stat(run_path("")).st_uid)
    for _ in range(DESCRIPTORS):
        os.open(os.devnull, os.O_RDONLY)
    children = []
    try:
        for _ in range(PROCESSES):
            children.append(os.fork() or os._exit(0))  # it counts against the limits until it is reaped
    finally:
        for child in children:
            os.waitpid(child, 0)
