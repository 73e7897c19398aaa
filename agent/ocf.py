"""The OCF interface: exit codes, Pacemaker's environment variables, the action's deadline, and logging."""

import os
import sys
import time

OCF_SUCCESS = 0
OCF_ERR_GENERIC = 1
OCF_ERR_ARGS = 2
OCF_ERR_UNIMPLEMENTED = 3
OCF_ERR_PERM = 4
OCF_ERR_INSTALLED = 5
OCF_ERR_CONFIGURED = 6
OCF_NOT_RUNNING = 7
OCF_RUNNING_PROMOTED = 8
OCF_FAILED_PROMOTED = 9
OCF_DEGRADED = 190
OCF_DEGRADED_PROMOTED = 191
UNPROMOTED_CODES = (OCF_SUCCESS, OCF_DEGRADED)
PROMOTED_CODES = (OCF_RUNNING_PROMOTED, OCF_FAILED_PROMOTED, OCF_DEGRADED_PROMOTED)
MONITOR_CODES = (*UNPROMOTED_CODES, *PROMOTED_CODES, OCF_ERR_GENERIC, OCF_NOT_RUNNING)

POLL_INTERVAL_S = 0.01
DEFAULT_TIMEOUT_MS = 20_000
# An action gives up this long before its timeout, so that Pacemaker still receives the exit reason.
MARGIN_FRACTION, MARGIN_S_MAX = 0.25, 1.0
LOG_DIRECTORY = os.environ.get("FOOD_LOG_DIRECTORY", "/var/log/food")  # only tests set the variable
# The guardian and the daemon keep the log file below half of this. Only starts that fail without end reach it.
LOG_BYTES_MAX = 16 * 1024 * 1024
MULTIPLE_PRIMARIES = "promoted-max is not 1: two primaries take the role from each other forever; unset it on the clone"


class OcfError(Exception):
    """The action fails with this exit code and exit reason."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def parameter(name: str) -> str:
    return os.environ.get("OCF_RESKEY_" + name, "").strip()


def crm_meta(name: str) -> str:
    return os.environ.get("OCF_RESKEY_CRM_meta_" + name, "")


def is_probe() -> bool:
    return crm_meta("interval") in ("", "0")


def is_promoted_monitor() -> bool:
    """Return whether this is the recurring monitor for the Promoted role. A monitor without a role is for the other."""
    return crm_meta("role").lower() in ("promoted", "master")


def is_manual_run() -> bool:
    """Return whether an operator ran the action (`pcs resource debug-start`). Only the cluster sets `on_node`."""
    return not crm_meta("on_node")


def allows_multiple_primaries() -> bool:
    return bool({crm_meta("promoted_max"), crm_meta("master_max")} - {"", "1"})


def resource_name() -> str:
    """Return the resource's name, without the instance number of a globally unique clone."""
    instance = os.environ.get("OCF_RESOURCE_INSTANCE", "")
    name, colon, number = instance.rpartition(":")
    if not (colon and number.isdigit()):
        name = instance
    if not name or "/" in name or name.startswith("."):
        raise OcfError(OCF_ERR_ARGS, f"OCF_RESOURCE_INSTANCE is {instance!r}: must be the resource's name")
    return name


def process_age_s() -> float:
    """Return how long ago this process was created. On a slow machine, Python's startup alone takes seconds."""
    try:
        with open("/proc/self/stat", "rb") as file:
            ticks = int(file.read().rpartition(b")")[2].split()[19])
    except (OSError, ValueError, IndexError):
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK"))


class ActionTimer:
    """The time that the action may take: Pacemaker's timeout, less a margin."""

    def __init__(self) -> None:
        self.started_s = time.monotonic() - process_age_s()

    def reset(self) -> None:
        self.started_s = time.monotonic()

    def deadline(self, fraction: float = 1.0) -> float:
        """Return the monotonic time at which this fraction of the action's time is used up."""
        text = crm_meta("timeout")
        timeout_s = (int(text) if text.isascii() and text.isdigit() and int(text) > 0 else DEFAULT_TIMEOUT_MS) / 1000
        return self.started_s + fraction * (timeout_s - min(timeout_s * MARGIN_FRACTION, MARGIN_S_MAX))

    def remaining_s(self) -> float:
        return self.deadline() - time.monotonic()


timer = ActionTimer()


def ocf_log(level: str, text: str) -> None:
    """Log an "error" or a "notice" to syslog, or to food's log file if there is no syslog. Never raises."""
    import syslog

    try:
        line = f"{resource_name()} agent: {' '.join(text.split())}"
        if os.path.exists("/dev/log") and "FOOD_LOG_DIRECTORY" not in os.environ:
            syslog.openlog("food", syslog.LOG_PID, syslog.LOG_DAEMON)
            syslog.syslog(syslog.LOG_ERR if level == "error" else syslog.LOG_NOTICE, line)
            syslog.closelog()  # a background job closes the descriptor, and the C library would go on using its number
            return
        os.makedirs(LOG_DIRECTORY, exist_ok=True)
        with open(f"{LOG_DIRECTORY}/{resource_name()}.log", "a", encoding="utf-8") as file:
            if file.tell() > LOG_BYTES_MAX:
                file.truncate(0)
            file.write(f"{time.strftime('%Y-%m-%dT%H:%M:%S')} food[{os.getpid()}] {level}: {line}\n")
    except Exception as error:
        print(f"food: cannot write to the log: {error}", file=sys.stderr)
