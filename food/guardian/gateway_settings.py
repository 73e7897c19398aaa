"""Choose the gateway's parameters, which are kept or replaced as one set.

Rule G9. A gateway runs with a whole set of parameters that the operator has configured, or not at all, because a
substitute for one value could admit more clients. A new set replaces the present one only if its files load and its
ports are free. The saved set is deleted before that, and the new one is saved once a gateway has listened with it. So a
start falls back only to the last set in effect. A parameter that the agent omits keeps its value.

For example, without its mistyped `etcd_crl`, a set would admit revoked clients. A new set has its trial in a child
process, and the saved set is in a file beside data_dir.

Stored format: the last good parameters of the gateway, `DATA_DIR.gateway`.
"""

import errno
import os
import signal
import socket
from collections.abc import Callable, Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import COMMAND_S_MAX, ChildTask
from food.guardian.processes import Owner
from food.guardian.startup.last_good import WRITE_RETRY_S, WRITTEN, shortened, write_or_remove_json
from food.guardian.startup.preflight import StartRefused
from food.guardian.startup.validation import check_gateway
from food.shared.net.addresses import is_loopback
from food.shared.parameter_files import GATEWAY_SET, LastGoodValues
from food.shared.parameters import AUTO, GATEWAY_ERROR, Value
from food.shared.security.encryption_keys import INSECURE

TRIAL_EVERY_S = 10.0  # while the configured set fails, because its files may still be on their way
PASSED = "passed"

Settings = Mapping[str, Value]  # a value for each name in GATEWAY_SET; empty if the gateway is off


def _is_plain(settings: Settings) -> bool:
    return settings.get("plaintext") == INSECURE and settings["etcd_local"] == "open"


def needs_certificates(settings: Settings) -> bool:
    return bool(settings.get("etcd_port") and settings["etcd_cert"]) and not _is_plain(settings)


def _sockets_of(settings: Settings, addresses: list[str]) -> set[tuple[str, int]]:
    """Return each address and port on which a gateway with this set listens."""
    serves_remote_clients = settings.get("etcd_cert") or _is_plain(settings)
    etcd_addresses = addresses if serves_remote_clients else [*filter(is_loopback, addresses)]
    listeners = (etcd_addresses, settings.get("etcd_port")), (addresses, settings.get("metrics_port"))
    return {(address, int(port)) for used, port in listeners if port for address in used}


class GatewaySettings:
    def __init__(self, last_good: LastGoodValues, owner: Owner, log: Callable[[str, str], None]) -> None:
        self._path, self._owner, self._log = last_good.gateway_path, owner, log
        self._chosen: Settings = last_good.read_gateway_set()
        self._saved: Settings | None = self._chosen  # the file's content; None if it is unknown
        self._wanted: Settings | None = None  # the configured set; None if it is invalid
        self._error = ""  # why it is not the chosen one
        self._logged: Condition | None = None
        self._has_decided = False  # until then, a start must not open what the operator may have closed since
        self._task = ChildTask()  # a trial, or a write of the file
        self._tried: Settings | None = None  # by the task, if that is a trial
        self._trial_at = self._write_at = 0.0

    @property
    def in_effect(self) -> Settings:
        return self._chosen if self._has_decided else {}

    @property
    def is_pending(self) -> bool:
        """Whether the configured set has yet to pass or fail its trial."""
        return self._wanted != self._chosen and not self._error

    @property
    def expects_gateway(self) -> bool:
        return bool(self.in_effect or self._wanted)

    @property
    def condition(self) -> Condition | None:
        if not self._error:
            return None
        if self.in_effect:
            return Code.SETTING_REPLACED(detail=f"{self._error}; the etcd gateway keeps its last good parameters")
        return Code.GATEWAY_DOWN(cause=self._error)

    def configure(self, parameters: Mapping[str, Value]) -> None:
        """Take note of the parameters of a start or a reload."""
        if parameters["plaintext"] == INSECURE and self._chosen.get("etcd_cert") == AUTO:
            self._chosen = {}  # there is no secret to derive its certificates from
        has_port = parameters["etcd_port"] or parameters["metrics_port"]
        wanted = {name: parameters[name] for name in GATEWAY_SET} if has_port else {}
        if GATEWAY_ERROR in parameters:
            self._wanted = None
            self._decide(str(parameters[GATEWAY_ERROR]))
        elif wanted == self._chosen or not self._chosen:  # a trial would protect no open port
            self._wanted = wanted
            self._decide("")
        elif wanted != self._wanted:
            self._wanted = wanted
            self._error, self._trial_at = "", 0.0

    def _decide(self, error: str) -> None:
        self._error, self._has_decided = error, True
        if not error:
            assert self._wanted is not None
            self._chosen = self._wanted

    def begin_if_due(self, addresses: list[str], is_listening: bool, now: float) -> None:
        """Fork the write of the file or the trial that is due. Call this in every loop iteration.

        `is_listening` says that a gateway serves all of the set `in_effect`.
        """
        if (condition := self.condition) != self._logged:
            self._logged = condition
            if condition:
                self._log("error", condition.text)
        if self._task.is_running:
            return
        wanted = self._wanted
        to_save = self._chosen if is_listening or self._chosen == self._saved else {}
        if to_save != self._saved and now >= self._write_at:
            if self._task.start(lambda: write_or_remove_json(self._path, to_save)):
                self._saved, self._tried = to_save, None
        elif wanted is not None and wanted != self._chosen and now >= self._trial_at:
            self._tried, self._trial_at = wanted, now + TRIAL_EVERY_S
            self._task.start(lambda: self._try(wanted, addresses))

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Handle the end of a trial or a write, and return whether `pid` was that."""
        result = self._task.on_child_exit(pid)
        if result is None:
            return False
        if self._tried is None:
            if result != WRITTEN:
                self._log("warning", f"{self._path} cannot be written ({result or 'killed'}): retrying")
                self._saved, self._write_at = None, now + WRITE_RETRY_S
            return True
        if result in (PASSED, ""):
            self._saved = None
        if self._tried == self._wanted != self._chosen:
            self._on_trial(result)
        return True

    def _on_trial(self, result: str) -> None:
        if result == PASSED or not self._wanted:
            self._decide("")
        elif not result:  # that says nothing about the set, so it is no reason to go back to an older one
            self._error = "the trial of the gateway's new parameters did not finish: check the disks and free memory"
        else:
            self._decide(result)

    def cancel(self) -> None:
        if self._tried is not None:  # a write may finish
            self._task.cancel()

    def _try(self, wanted: Settings, addresses: list[str]) -> str:
        """Return why no gateway could serve this set, or else remove the file and return PASSED. Runs in the child."""
        _prepare_trial()
        try:
            if wanted:
                check_gateway(wanted, self._owner)
        except (StartRefused, OSError, ValueError) as error:
            return shortened(error)
        for address, port in sorted(_sockets_of(wanted, addresses) - _sockets_of(self._chosen, addresses)):
            if _is_in_use(address, port):
                return f"port {port} is in use on {address}: free it, or change etcd_port or metrics_port"
        # Do this first, or a power loss could bring back a set that was replaced for being too open.
        write_or_remove_json(self._path, {})
        return PASSED


def _prepare_trial() -> None:
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(COMMAND_S_MAX)
    for _ in range(2):  # the pipe of `check_gateway` must not get the number of a standard stream
        os.open(os.devnull, os.O_RDWR)


def _is_in_use(address: str, port: int) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind((address, port))
    except OSError as error:
        return error.errno == errno.EADDRINUSE  # the node need not have a virtual IP at the moment
    return False
