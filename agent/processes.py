"""Process control: run the command `food`, wait for children, and inspect and signal the holders of locks."""

import os
import time

from agent.command_line import identity_arguments
from agent.ocf import (
    OCF_ERR_ARGS,
    OCF_ERR_CONFIGURED,
    OCF_ERR_GENERIC,
    OCF_ERR_INSTALLED,
    OCF_ERR_PERM,
    POLL_INTERVAL_S,
    OcfError,
    resource_name,
)
from agent.run_directory import DAEMON_LOCK, GUARDIAN_LOCK, RESTART_LOCK, TEXT_BYTES_MAX, lock_holder, run_path

FOOD_COMMAND = os.environ.get("FOOD_COMMAND", "/usr/local/bin/food")  # only tests set the variable
SIGKILL, SIGTERM = 9, 15  # the module `signal` is slow to import


def spawn_food(*arguments: str) -> tuple[int, int]:
    """Start `food` in a new session. Return its PID and a pipe with its standard error."""
    reading, writing = os.pipe()
    try:
        return spawn_in_new_session([FOOD_COMMAND, *identity_arguments(), *arguments], writing), reading
    except OSError as error:
        reason = f"{FOOD_COMMAND} cannot be run ({error.strerror})"
        if isinstance(error, (FileNotFoundError, PermissionError)):
            raise OcfError(OCF_ERR_INSTALLED, f"{reason}: install food on this node") from None
        raise OcfError(OCF_ERR_GENERIC, reason) from None  # for example, the machine is out of processes
    finally:
        os.close(writing)


def spawn_in_new_session(argv: list[str], stderr: int) -> int:
    """Start a program and return its PID. Raises OSError."""
    files = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
        (os.POSIX_SPAWN_DUP2, stderr, 2),
    ]
    try:
        return os.posix_spawn(argv[0], argv, os.environ, file_actions=files, setsid=True)
    except NotImplementedError:  # this Python was built for an old C library, as conda-forge's are
        import subprocess

        null = subprocess.DEVNULL
        process = subprocess.Popen(argv, stdin=null, stdout=null, stderr=stderr, start_new_session=True)
        process.returncode = 0  # otherwise Popen would reap the child, and our caller would lose its exit status
        return process.pid


def read_until_eof(descriptor: int, timeout_s: float) -> str:
    """Read until end of file or the timeout, and return the last TEXT_BYTES_MAX bytes."""
    import select

    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    data, deadline = b"", time.monotonic() + timeout_s
    while poller.poll(max(0, (deadline - time.monotonic()) * 1000)):
        chunk = os.read(descriptor, TEXT_BYTES_MAX)
        if not chunk:
            break
        data = (data + chunk)[-TEXT_BYTES_MAX:]
        if time.monotonic() > deadline:  # a program that prints without end keeps the pipe readable
            break
    return data.decode(errors="replace").strip()


def wait_for_exit(pid: int, pipe: int, timeout_s: float, signal: int = SIGKILL) -> tuple[int | None, str]:
    """Return a child's exit status and its output in the pipe. At the timeout, send `signal`; the status is None."""
    deadline = time.monotonic() + timeout_s
    output = read_until_eof(pipe, timeout_s)
    os.close(pipe)
    while time.monotonic() < deadline:
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited:
            return os.waitstatus_to_exitcode(status), output
        time.sleep(POLL_INTERVAL_S)
    os.kill(pid, signal)
    return None, output


def run_food(*arguments: str, timeout_s: float, signal: int = SIGKILL) -> tuple[int, str]:
    """Run `food` until it exits, or send it `signal` at the timeout. Return its exit status and standard error."""
    status, stderr = wait_for_exit(*spawn_food(*arguments), timeout_s, signal)
    if status is None:
        return OCF_ERR_GENERIC, stderr or f"{FOOD_COMMAND} did not exit within {timeout_s:.1f} s"
    return status, stderr


def error_from_exit(status: int, stderr: str) -> OcfError:
    """Convert the exit status and standard error of a failed `food` into the action's error."""
    is_ocf_code = status in (OCF_ERR_ARGS, OCF_ERR_PERM, OCF_ERR_INSTALLED, OCF_ERR_CONFIGURED)
    outcome = f"exited with status {status}" if status >= 0 else f"was killed by signal {-status}"
    reason = stderr.splitlines()[-1] if stderr else f"{FOOD_COMMAND} {outcome}"
    return OcfError(status if is_ocf_code else OCF_ERR_GENERIC, reason)


def read_proc(pid: int | None, name: str) -> str:
    """Return the text of /proc/PID/NAME, or "" if there is no such process."""
    try:
        with open(f"/proc/{pid}/{name}", encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""


def proc_status(pid: int | None, *names: str) -> list[str]:
    """Return the first value of each of these fields in /proc/PID/status, in the file's order."""
    return [line.split()[1] for line in read_proc(pid, "status").split("\n") if line.startswith(names)]


def is_daemon_killed() -> bool:
    """Return whether the daemon has a pending SIGKILL, because a hung disk keeps it in the kernel.

    Such a daemon never runs again, so its role can move.
    """
    masks = proc_status(lock_holder(DAEMON_LOCK), "SigPnd:", "ShdPnd:")
    return any(int(mask, 16) & 1 << (SIGKILL - 1) for mask in masks)


def signal_holder(lock: str, pid: int | None, signal: int) -> None:
    """Send a signal to the PID that was read from a lock file, if that process is food's."""
    try:
        if pid and belongs_to_food(lock, pid):
            os.kill(pid, signal)
    except (FileNotFoundError, ProcessLookupError):
        pass


def belongs_to_food(lock: str, pid: int) -> bool:
    """Return whether `pid`, read from the lock file `lock`, is a process that may hold that lock.

    This checks its environment, command line or user. Otherwise the daemon's user could make root kill any process,
    because that user can write or replace every lock file. A file's owner proves nothing: after a change of `user`,
    food asks the operator to run `chown -R`.
    """
    if lock == RESTART_LOCK:
        return f"\0OCF_RESOURCE_INSTANCE={os.environ['OCF_RESOURCE_INSTANCE']}\0" in "\0" + read_proc(pid, "environ")
    if lock == GUARDIAN_LOCK:
        return f"\0--id\0{resource_name()}\0" in read_proc(pid, "cmdline").replace("=", "\0")
    return proc_status(pid, "Uid:") == [str(os.stat(run_path("")).st_uid)]
