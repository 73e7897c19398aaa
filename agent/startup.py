"""Start the guardian, or adopt one that systemd started, and wait until a monitor would succeed."""

import os
import sys
import time

from agent.background import pacemaker_cli
from agent.command_line import reloadable_settings, systemd_unit
from agent.daemon_client import DaemonLoading, DaemonNotRunning, NotReady, RequestTimeout, request
from agent.diagnosis import recorded_reason, repeated_load_failure
from agent.exit_reason import NOT_STARTED, START_TIMED_OUT
from agent.late_mount import retry_if_mount_missing
from agent.ocf import (
    OCF_ERR_ARGS,
    OCF_ERR_GENERIC,
    OCF_SUCCESS,
    POLL_INTERVAL_S,
    PROMOTED_CODES,
    UNPROMOTED_CODES,
    OcfError,
    crm_meta,
    is_manual_run,
    ocf_log,
    resource_name,
    timer,
)
from agent.processes import SIGKILL, SIGTERM, error_from_exit, read_until_eof, signal_holder, spawn_food
from agent.run_directory import (
    GUARDIAN_LOCK,
    has_run_file,
    is_daemon_running,
    is_guardian_external,
    is_guardian_running,
    last_load_progress,
    lock_fields,
    remove_run_file,
    run_path,
    write_run_file,
)
from agent.shortage import wait_out_shortage
from agent.shutdown import stop_instance

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

NOT_UP = "the daemon is not up yet"
# The first request's timeout is short, because the daemon may be replaced meanwhile. Each timeout doubles it.
FIRST_REQUEST_TIMEOUT_S = 1.0
UNIT_START_TIMEOUT_S = 15.0  # for a systemd unit that is just starting its daemon, at boot or after a crash
SHORTAGE_S_MAX = 20.0  # of descriptors or processes; a pending start holds up the promote on another node
LOAD_WAIT_FRACTION = 0.7  # of the start's time. Until then, a load that fails also fails the start
SCORE_TOOL_TIMEOUT_S = 2.0  # a slow CIB must not fail a start


class DiedDuringStart(OcfError):
    """The daemon came up but died, or its guardian was killed, while the start action was still waiting."""


def start_instance(arguments: list[str]) -> None:
    if is_guardian_external():
        unit = systemd_unit()
        raise OcfError(
            OCF_ERR_ARGS,
            f"{unit} already runs food outside Pacemaker: set external=true, or systemctl disable --now {unit}",
        )
    if is_manual_run() and is_daemon_running():  # the cluster would see a restart as a failure
        problem = wait_until_ready(lambda _: is_daemon_running(), confirm_ready)
        if problem:
            raise OcfError(
                OCF_ERR_GENERIC, f"food already runs here and was not restarted, but is not ready: {problem}"
            )
    elif not is_already_ready():
        launch_with_retries(arguments)


def launch_with_retries(arguments: list[str]) -> None:
    """Launch the guardian, and try again after a failure whose cause may pass.

    After a failed start, Pacemaker bans this node until an operator's cleanup.
    """
    deadline = min(timer.started_s + SHORTAGE_S_MAX, timer.deadline(0.5))
    wait_out_shortage(deadline)  # first, because one that ends during a launch would leave no trace
    has_died = False
    while True:
        try:
            return launch_guardian(arguments)
        except (OcfError, OSError) as error:
            if not wait_out_shortage(deadline):
                if has_died or not isinstance(error, DiedDuringStart):
                    raise
                has_died = True  # the machine may just be busy, as after a boot
            ocf_log("error", f"retrying the start: {error}")


def launch_guardian(arguments: list[str]) -> None:
    if is_guardian_running() or is_daemon_running():
        stop_instance()  # half of an earlier instance is still running
    remove_run_file("reason")  # an earlier daemon's; the guardian writes a new one if this start fails
    pid, pipe = spawn_food(*arguments)
    stderr = read_until_eof(pipe, timer.remaining_s())  # the guardian closes it when it is ready, or has failed

    def check_guardian(saw_socket: bool) -> bool:
        exited, status = os.waitpid(pid, os.WNOHANG)
        if exited:
            exit_code = os.waitstatus_to_exitcode(status)
            if exit_code == -SIGKILL:  # by an operator or the OOM killer. Other signals may be meant as a stop.
                raise DiedDuringStart(OCF_ERR_GENERIC, NOT_STARTED + "its guardian was killed by signal 9")
            retry_if_mount_missing(stderr)
            reason = recorded_reason()
            text = NOT_STARTED + reason if reason else stderr
            raise error_from_exit(exit_code, text)
        if saw_socket and not is_daemon_running() and has_run_file("reason"):
            # The guardian keeps running until a stop, so that it can report the death.
            raise DiedDuringStart(OCF_ERR_GENERIC, NOT_STARTED + recorded_reason())
        return True

    problem = wait_until_ready(check_guardian, confirm_ready)
    if problem:
        raise start_timeout_error(problem)


def start_timeout_error(problem: str) -> OcfError:
    """Return the error for a start that timed out while the guardian runs. `problem` is from `wait_until_ready`.

    A running daemon's reply takes precedence over the recorded reason, which may date from before the last stop.
    """
    if problem == NOT_UP or not is_daemon_running():
        problem = recorded_reason() or problem
    return OcfError(OCF_ERR_GENERIC, START_TIMED_OUT + problem)


def wait_until_ready(check_guardian: "Callable[[bool], bool]", query_daemon: "Callable[[float], None]") -> str:
    """Poll the daemon until it is ready, and return "". If the action's time runs out, return why it is not ready.

    `check_guardian` is called before each poll, with whether the daemon's socket has been seen. It returns False, or
    raises OcfError, if waiting longer would not help.

    A daemon that is still loading its store near the end of that time counts as ready, because a start that timed out
    would never succeed. It has no promotion score until it has finished.
    """
    problem, saw_socket, timeout_s = NOT_UP, False, FIRST_REQUEST_TIMEOUT_S
    while timer.remaining_s() > 0 and check_guardian(saw_socket):
        is_slow_load = time.monotonic() >= timer.deadline(LOAD_WAIT_FRACTION) and last_load_progress() is not None
        if is_daemon_running() and (is_slow_load or has_run_file("control.sock")):
            saw_socket = True
            try:
                query_daemon(timeout_s)
                return ""
            except DaemonLoading:
                if is_slow_load:
                    reason = repeated_load_failure()
                    if reason:  # or Pacemaker would restart food forever
                        raise OcfError(OCF_ERR_GENERIC, reason) from None
                    ocf_log("notice", "start ends early: the daemon is still loading its store, and makes progress")
                    return ""
            except NotReady as error:
                problem = str(error)
            except RequestTimeout as error:
                timeout_s *= 2
                if problem == NOT_UP:  # an earlier reply is more informative than a timeout
                    problem = str(error)
            except DaemonNotRunning:
                pass  # the guardian will record why
        time.sleep(POLL_INTERVAL_S)
    return problem


def confirm_ready(timeout_s: float) -> None:
    """Send the daemon a monitor request, and raise NotReady unless it reports a healthy instance.

    Demotes a primary, because the cluster assumes that a start ends unpromoted. A manual start leaves the role alone,
    because the cluster does not learn of it.
    """
    code, reason = request("monitor", min(timeout_s, timer.remaining_s()))
    if code in PROMOTED_CODES:
        if is_manual_run():
            print("food: already runs here as the primary, and was left as it is", file=sys.stderr)
            return
        code, reason = request("demote", timer.remaining_s())
    if code not in UNPROMOTED_CODES:
        raise NotReady(OCF_ERR_GENERIC, reason or f"the daemon is not ready: it returned OCF code {code}")


def is_already_ready() -> bool:
    if not is_daemon_running():
        return False
    try:
        confirm_ready(FIRST_REQUEST_TIMEOUT_S)
    except (NotReady, RequestTimeout, DaemonNotRunning):
        return False
    return True


def ensure_default_score() -> None:
    """Give this node the permanent promotion score of -INFINITY, unless it has it.

    Pacemaker may promote the instance as soon as its start ends. Without any score, a location constraint would make it
    promote even a learner. Writing the score aborts that plan. If a tool is slow or fails, the guardian writes it later
    (food/guardian/controllers/default_score.py).
    """
    if is_manual_run():
        return

    def crm_attribute(*options: str) -> str | None:
        score = (f"--promotion={resource_name()}", "-N", crm_meta("on_node"), "-l", "forever")
        timeout_s = min(SCORE_TOOL_TIMEOUT_S, timer.remaining_s())
        return pacemaker_cli("crm_attribute", *score, *options, timeout_s=timeout_s)

    current = crm_attribute("-G", "-q")
    if current is not None and current.strip() != "-INFINITY":
        crm_attribute("--update=-INFINITY")


def adopt_instance() -> None:
    """Take over the daemon that a systemd unit runs (external=true)."""
    problem = wait_until_ready(ExternalGuardian().check, request_adoption)
    if not problem:
        return
    if is_guardian_running():
        raise start_timeout_error(problem)
    reason, unit = recorded_reason() or problem, systemd_unit()
    detail = f" (last reason: {reason})" if reason != NOT_UP else ""
    raise OcfError(
        OCF_ERR_GENERIC, f"external is true, and food is not running here: systemctl enable --now {unit}{detail}"
    )


class ExternalGuardian:
    """A tracker of the guardian (the daemon's supervisor) that systemd runs, used while a start waits for it.

    It terminates a guardian whose adopted daemon has died, so that systemd starts a new one.
    """

    def __init__(self) -> None:
        self.deadline = time.monotonic() + UNIT_START_TIMEOUT_S
        self.terminated_pid = 0

    def check(self, saw_socket: bool) -> bool:
        fields = lock_fields(GUARDIAN_LOCK)
        if not fields:
            return is_daemon_running() or time.monotonic() <= self.deadline
        self.deadline = time.monotonic() + UNIT_START_TIMEOUT_S
        if "external" not in fields:
            raise OcfError(
                OCF_ERR_ARGS,
                f"external is true, and process {fields[0]} runs an instance that {systemd_unit()} did not start:"
                f" stop it with kill {fields[0]}, then systemctl enable --now {systemd_unit()}",
            )
        # When an adopted daemon dies, its guardian waits for a stop. If none came, terminate the guardian so that
        # systemd starts a new one. "clearing" marks a guardian that is cleaning up before it starts its daemon.
        if not is_daemon_running() and "clearing" not in fields and has_run_file("adopted"):
            pid = int(fields[0])
            if pid != self.terminated_pid:
                signal_holder(GUARDIAN_LOCK, pid, SIGTERM)
                self.terminated_pid = pid
        return True


def request_adoption(timeout_s: float) -> None:
    """Ask a daemon that systemd started to attach itself to this resource. Raises NotReady unless it is ready."""
    # The guardian accepts the request only while this file names the resource. A stop removes the file, which voids
    # any request that arrives late.
    try:
        write_run_file("adopting", f"{resource_name()}\n{crm_meta('on_node')}\n")
    except OSError as error:  # /run may have space again before the start times out
        raise NotReady(
            OCF_ERR_GENERIC, f"cannot adopt food: {run_path('adopting')} cannot be written: {error.strerror}"
        ) from None
    code, reason = request("adopt", min(timeout_s, timer.remaining_s()), settings=reloadable_settings())
    if code != OCF_SUCCESS:
        raise NotReady(OCF_ERR_GENERIC, reason or f"the daemon refused the adoption with OCF code {code}")
    remove_run_file("adopting")  # it remains if an earlier request has already succeeded
    confirm_ready(timeout_s)
