"""Jobs that outlive the action, and Pacemaker's command-line tools."""

import os

from agent.ocf import OCF_SUCCESS
from agent.processes import wait_for_exit

TYPE_CHECKING = False  # type checkers assume True; importing `typing` would slow down every action
if TYPE_CHECKING:
    from collections.abc import Callable

CLI_TIMEOUT_S = 300.0  # for background jobs, where a slow tool delays nothing
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def run_detached(job: "Callable[[], None]") -> bool:
    """Run a function in a child that outlives this action, and discard its errors. Return False if the fork fails."""
    try:
        if os.fork():
            return True
    except OSError:
        return False
    try:
        os.setsid()  # Pacemaker kills the process group of an action that it cancels
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in (0, 1, 2):
            os.dup2(null, descriptor)  # Pacemaker reads our output until every process has closed it
        job()
    finally:
        os._exit(OCF_SUCCESS)


def pacemaker_cli(*argv: str, timeout_s: float = CLI_TIMEOUT_S) -> str | None:
    """Run one of Pacemaker's tools. Return its output whatever its exit status, or None if it timed out."""
    os.environ["PATH"] = f"{os.environ.get('PATH') or SYSTEM_PATH}:{SYSTEM_PATH}"
    reading, writing = os.pipe()
    files = [(os.POSIX_SPAWN_DUP2, writing, 1), (os.POSIX_SPAWN_OPEN, 2, os.devnull, os.O_WRONLY, 0)]
    try:
        pid = os.posix_spawnp(argv[0], argv, os.environ, file_actions=files)
    except OSError:
        return ""
    finally:
        os.close(writing)
    status, output = wait_for_exit(pid, reading, timeout_s)
    return None if status is None else output
