"""Resolve reloaded parameters in a child process.

That reads the key file and looks up its owner, so it may wait for a disk or for a directory service.
"""

import contextlib
import json
from collections.abc import Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.startup.last_good import LastGoodParameters, shortened
from food.guardian.startup.preflight import keys_packet
from food.shared.files.durable import sync_parent, sync_path
from food.shared.parameters import Value

RETRY_S = 1.0  # after a child could not be forked, or was killed
SLOW_S = 10.0  # a reload that takes longer is reported


class ReloadResult:
    """The parameters and encryption keys to use, and the warnings. If `parameters` is None, the old ones stay."""

    def __init__(
        self, parameters: dict[str, Value] | None, keys: dict[str, str] | None, conditions: list[Condition]
    ) -> None:
        self.parameters = parameters
        self.keys = keys
        self.conditions = conditions


class Reload:
    def __init__(self, last_good: LastGoodParameters, instance_id: str) -> None:
        self._last_good = last_good
        self._instance_id = instance_id
        self._task = ChildTask()
        self._arguments: Mapping[str, object] | None = None  # those of the pending reload
        self._start_at = 0.0
        self._slow_at: float | None = None
        self.condition: Condition | None = None  # set while the reload is slow

    @property
    def is_pending(self) -> bool:
        return self._arguments is not None

    def request(self, arguments: Mapping[str, object]) -> None:
        """Schedule a reload with these command-line arguments. It replaces a pending one."""
        self.cancel()
        self._arguments, self._start_at, self._slow_at = arguments, 0.0, None

    def cancel(self) -> None:
        self._task.cancel()
        self._arguments = None

    def begin_if_due(self, now: float) -> None:
        """Fork the child for a pending reload, and notice if it is slow. Call this in every loop iteration."""
        if (arguments := self._arguments) is None:
            return
        if self._slow_at is None:
            self._slow_at = now + SLOW_S
        if now >= self._slow_at:
            detail = "the reload has not finished: check the key file's disk and free memory; using the old parameters"
            self.condition = Code.SETTING_REPLACED(detail=detail)
        if not self._task.is_running and now >= self._start_at:
            self._start_at = now + RETRY_S
            self._task.start(lambda: self._resolve(arguments))

    def _resolve(self, arguments: Mapping[str, object]) -> str:
        try:
            effective = self._last_good.resolve(arguments)
        except ValueError as error:
            return json.dumps([None, None, [shortened(error)]])
        if effective.secret and effective.secret != effective.secret_in_use:
            with contextlib.suppress(OSError):  # the others rely on this node to have it, also after a power loss
                sync_path(effective.secret[1])
                sync_parent(effective.secret[1])
        return json.dumps([effective.parameters, keys_packet(effective.secret, self._instance_id), effective.warnings])

    def on_child_exit(self, pid: int) -> ReloadResult | None:
        """Return the result of the pending reload, or None if `pid` is another process or was killed."""
        if not (result := self._task.on_child_exit(pid)):
            return None
        self._arguments = self.condition = None
        parameters, keys, errors = json.loads(result)
        code = Code.START_WOULD_FAIL if parameters is None else Code.SETTING_REPLACED
        return ReloadResult(parameters, keys, [code(detail=text) for text in errors])
