"""Jobs that outlive the action, and Pacemaker's command-line tools."""

import fcntl
import os

from agent.ocf import OCF_SUCCESS, is_manual_run, resource_name
from agent.processes import wait_for_exit
from agent.run_directory import RUN_DIRECTORY

TYPE_CHECKING = False  # type checkers assume True; importing `typing` would slow down every action
if TYPE_CHECKING:
    from collections.abc import Callable

CLI_TIMEOUT_S = 300.0  # for background jobs, where a slow tool delays nothing
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def xpath_literal(text: str) -> str:
    """Quote text as an XPath string. XPath has no escapes, so text with a single quote needs concat()."""
    if "'" not in text:
        return f"'{text}'"
    return "concat('" + text.replace("'", "', \"'\", '") + "')"


def run_detached(job: "Callable[[], None]", *, keep: int = -1) -> bool:
    """Run a function in a child that outlives this action, and discard its errors. Return False if the fork fails.

    The child closes every inherited descriptor except `keep`. Otherwise it would hold its parent's locks.
    """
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
        for descriptor in {*map(int, os.listdir("/proc/self/fd"))} - {0, 1, 2, keep}:
            os.closerange(descriptor, descriptor + 1)  # unlike close, this accepts the listing's own descriptor
        job()
    finally:
        os._exit(OCF_SUCCESS)


def schedule_job(name: str, job: "Callable[[str], None]", argument: str) -> None:
    """Run `job(argument)` in the background, in at most one process per resource and job name.

    Pacemaker repeats actions, for example at every failure-timeout. If the job is already running, it runs once more
    afterwards, with the latest argument. A manual run schedules nothing, because the jobs act on the cluster's records.
    """
    if not is_manual_run():
        run_detached(lambda: serve_job(name, job, argument))


def serve_job(name: str, job: "Callable[[str], None]", argument: str) -> None:
    """Queue a run of `job(argument)`, replacing any queued run, and execute the queued runs in this process.

    If another process already executes the job called `name`, return and leave the run to that process.
    """
    os.umask(0o022)  # Pacemaker's is stricter, and the daemon's user must be able to enter the directory
    try:
        os.mkdir(RUN_DIRECTORY)
    except FileExistsError:
        pass
    lock = os.open(job_path(name, "lock"), os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    # A request is a symbolic link to its argument: that is written atomically, and a short one fits in a full /run.
    queued, temporary = job_path(name, "queued"), job_path(name, str(os.getpid()))
    os.symlink(argument, temporary)
    os.rename(temporary, queued)
    while is_job_queued(name):  # checked after unlocking, so that no request is missed
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if is_job_queued(name):
            os.rename(queued, job_path(name, "started"))
            job(os.readlink(job_path(name, "started")))
        fcntl.flock(lock, fcntl.LOCK_UN)


def is_job_queued(name: str) -> bool:
    return os.path.islink(job_path(name, "queued"))


def job_path(name: str, suffix: str) -> str:
    """Return the path of a background job's lock or queue file.

    It is next to the resource's run directory, which does not exist before the first successful start.
    """
    return f"{RUN_DIRECTORY}/.{resource_name()}.{name}.{suffix}"


def pacemaker_cli(*argv: str, timeout_s: float = CLI_TIMEOUT_S) -> str | None:
    """Run a Pacemaker CLI tool. Return its output whatever its exit status, "" if it cannot run, None on timeout."""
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
