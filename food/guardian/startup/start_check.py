"""Periodically check whether a restart would fail or use different settings.

This finds files that were broken or removed while food runs: the configuration file, the unit's options and the secret.
Otherwise nobody would notice before the next start, perhaps of all nodes at once. An error in the unit's options does
not stop a node that has a store from starting, so only this check reports it.

The check also reads the status file of scheduled backups, because it runs in a child process that may block on a disk.
"""

import contextlib
import json
import os
import time
from collections.abc import Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.startup.last_good import LastGoodParameters, format_setting, shortened
from food.guardian.startup.preflight import keys_packet
from food.guardian.startup.store_location import location_file
from food.guardian.startup.validation import read_unit_options
from food.shared.files.backup_status import judge_backups
from food.shared.parameters import CONFIG_PARAMETERS, GATEWAY, GATEWAY_ERROR, Value

EVERY_S = 10.0
CATCH_UP_S = 3600.0  # after a boot, food-backup.timer has made up for a missed night within this time


class StartCheck:
    def __init__(self, last_good: LastGoodParameters) -> None:
        self._last_good = last_good
        self._task = ChildTask()
        self._check_at = 0.0
        self._started_at = time.monotonic()
        self.backup_made_s: int | None = None  # the Unix time of this node's last scheduled backup
        self.has_other_secret = False  # the parameters name another secret or file than at the last reload
        self._is_outdated = False  # the running check uses parameters that have changed since

    def begin_if_due(
        self, given: Mapping[str, object], running: Mapping[str, Value], keys: Mapping[str, str] | None, now: float
    ) -> None:
        """Fork the periodic check of whether a restart of food would fail or use different settings, if it is due.

        `given` holds the parameters that a start would get now. `running` has those in use, and `keys` are of the
        secret that they named when they were last read. The check also looks for a failed scheduled backup.
        """
        if now >= self._check_at and not self._task.is_running:
            self._check_at, self._is_outdated = now + EVERY_S, False
            self._task.start(lambda: self._check(given, running, keys, now))

    def _check(
        self, given: Mapping[str, object], running: Mapping[str, Value], keys: Mapping[str, str] | None, now: float
    ) -> str:
        """Return the conditions, the time of the last scheduled backup, and `has_other_secret`, as JSON."""
        has_other_secret = False
        with contextlib.suppress(ValueError):  # the conditions report it
            has_other_secret = keys_packet(self._last_good.resolve(given).secret, str(running["id"])) != keys
        conditions, made_s = _with_backup(self._conditions(given, running), running, now - self._started_at)
        return json.dumps([[(str(one.code), one.text) for one in conditions], made_s, has_other_secret])

    def expedite(self) -> None:
        """Make the check of whether food could restart due now, because the parameters have changed.

        The result of a check that is already running is discarded.
        """
        self._check_at, self._is_outdated = 0.0, True

    def on_child_exit(self, pid: int) -> list[Condition] | None:
        """Return the health problems found by the child process that checked whether food could restart.

        Return None if `pid` is another process, or if the check was killed or used outdated parameters.
        """
        result = self._task.on_child_exit(pid)
        if not result or self._is_outdated:
            return None
        conditions, self.backup_made_s, self.has_other_secret = json.loads(result)
        return [Condition.parse(*pair) for pair in conditions]

    def _conditions(self, given: Mapping[str, object], running: Mapping[str, Value]) -> list[Condition]:
        """Return what would fail or differ if food restarted with `given`, compared with what is running.

        `running` has the parameters in use. This reads the files that a start would.
        """
        try:
            effective = self._last_good.load_and_resolve(given)
        except ValueError as error:
            return [Code.START_WOULD_FAIL(detail=shortened(error))]
        if running["external"]:
            try:
                read_unit_options(str(running["id"]))  # only to see whether the systemd unit's options are valid
            except ValueError as error:
                effective.warnings.append(shortened(error))
        gateway_error = effective.parameters.get(GATEWAY_ERROR)
        if gateway_error and gateway_error != running.get(GATEWAY_ERROR):  # the configuration file has changed
            effective.warnings.append(f"{gateway_error}; the etcd gateway keeps its last good parameters")
        conditions = [Code.SETTING_REPLACED(detail=text) for text in effective.warnings]
        # With a misspelled data_dir, for example, all nodes would begin with an empty store after a power loss.
        changed = [name for name in CONFIG_PARAMETERS if effective.parameters[name] != running[name]]
        changed = [name for name in changed if not gateway_error or name not in GATEWAY]
        settings = ", ".join(format_setting(name, effective.parameters) for name in changed)
        return [*conditions, Code.CONFIGURATION_CHANGED(settings=settings)] if changed else conditions


def _with_backup(
    conditions: list[Condition], running: Mapping[str, Value], uptime_s: float
) -> tuple[list[Condition], int | None]:
    """Return `conditions` with any warning about scheduled backups, and the time of the last one."""
    clone = str(running["id"])
    warning, made_s = judge_backups(clone, _backups_expected_since_s(clone, str(running["run_dir"]), uptime_s))
    if warning:
        conditions = [*conditions, Code.BACKUP_FAILED(detail=warning)]
    return conditions, made_s


def _backups_expected_since_s(clone: str, run_dir: str, uptime_s: float) -> float | None:
    """Return the Unix time from which this node should have made nightly backups, or None for a trial instance."""
    if not (location_path := location_file(clone, run_dir)):
        return None
    if uptime_s > CATCH_UP_S:
        # That file dates from the first start. By the last one, daily restarts would hide a stopped timer forever.
        with contextlib.suppress(OSError):
            return os.stat(location_path).st_mtime
    return time.time() - uptime_s
