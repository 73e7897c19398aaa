"""Tries out now and then what a start would refuse, and so finds files that were broken or removed while food runs: the
configuration file, the unit's options and the secret. Otherwise nobody would notice before the next start, perhaps of
all nodes at once. A fault in the unit's options does not keep a node with a store down, so only this check tells of it.

It also reads the note that a scheduled backup has left, since it runs in a process that may wait for a disk.
"""

import contextlib
import json
import time
from collections.abc import Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.parameters import IN_CONFIG, Value
from food.guardian.startup.last_good import LastGoodParameters, in_use, shortened
from food.guardian.startup.preflight import keys_packet
from food.guardian.startup.validation import unit_options
from food.shared.backup_status import BACKUP_STATUS_FILE, read_backup_status

EVERY_S = 10.0


class StartCheck:
    def __init__(self, last_good: LastGoodParameters) -> None:
        self._last_good = last_good
        self._task = ChildTask()
        self._at = 0.0
        self._is_outdated = False  # the check under way has the former parameters

    def begin_if_due(
        self, given: Mapping[str, object], running: Mapping[str, Value], keys: Mapping[str, str] | None, now: float
    ) -> None:
        """`given` are the parameters that a start would get now; `running` and `keys` are those in use."""
        if now >= self._at and not self._task.is_running:
            self._at, self._is_outdated = now + EVERY_S, False
            with contextlib.suppress(OSError):
                self._task.start(lambda: _pack(self._conditions(given, running, keys) + _of_backups(running)))

    def expedite(self) -> None:
        """The parameters have changed."""
        self._at, self._is_outdated = 0.0, True

    def on_child_exit(self, pid: int) -> list[Condition] | None:
        """What a start would refuse or do differently now, if this was the check's process."""
        answer = self._task.on_child_exit(pid)
        return [Condition.parse(*pair) for pair in json.loads(answer)] if answer and not self._is_outdated else None

    def _conditions(
        self, given: Mapping[str, object], running: Mapping[str, Value], keys: Mapping[str, str] | None
    ) -> list[Condition]:
        try:
            choice = self._last_good.start(given)
        except ValueError as error:
            return [Code.START_WOULD_FAIL(detail=shortened(error))]
        if running["external"]:
            try:
                unit_options(str(running["id"]))
            except ValueError as error:
                choice.refused.append(shortened(error))
        conditions = [Code.SETTING_REPLACED(detail=text) for text in choice.refused]
        found = keys_packet(choice.secret, str(running["id"]))
        if found and keys and found["source"] == keys["source"] and found["name"] != keys["name"]:
            conditions.append(Code.SECRET_CHANGED(file=keys["source"]))
        # With a misspelt data_dir, for example, all nodes would begin with an empty store after a power loss.
        changes = [in_use(name, choice.parameters) for name in IN_CONFIG if choice.parameters[name] != running[name]]
        return [*conditions, Code.CONFIGURATION_CHANGED(settings=", ".join(changes))] if changes else conditions


def _of_backups(running: Mapping[str, Value]) -> list[Condition]:
    note = read_backup_status(BACKUP_STATUS_FILE.format(running["id"]))
    return [Code.BACKUP_FAILED(detail=note[0])] if note and time.time() >= note[1] else []


def _pack(conditions: list[Condition]) -> str:
    return json.dumps([(str(condition.code), condition.text) for condition in conditions])
