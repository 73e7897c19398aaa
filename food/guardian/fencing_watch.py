"""Report faults of the cluster's fencing, quorum device and mail, and overdue backups, as conditions.

Invariant: the guardian does not interpret that configuration. A child process runs the doctor's own checks
(food/pacemaker/checks/fencing_health.py), so `foodctl check` agrees with the doctor. That process is expensive, so
cheap queries first show whether anything has changed. The conditions never affect the promotion score.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.controllers.cib_version import CibReading
from food.guardian.processes import package_command
from food.pacemaker.tools import EXIT_OK, Argv, Instance, parse_xml_tree
from food.shared.parameters import Value

EVERY_S = 10.0  # also before the first query, which must not slow down a start or a failover
FAULT_EVERY_S = 3.0  # while a fault is reported, because `foodctl setup` waits for its end
# The queries miss some changes, such as a rule's date, or the nodes that a device lists. So a result expires.
RESULT_AGE_S_MAX = 600.0
FAULT_AGE_S_MAX = 25.0
FAILURES_MAX = 3  # of the checks in a row, until that is a condition itself
ROUND_S_MAX = 45.0  # a round that takes longer causes the same condition at once

CIB_PATHS = (
    "/cib",
    "/cib/status//lrm_resource[@class='stonith']/lrm_rsc_op[@rc-code != 0][@rc-code != 7][@op-status != -1]",
    "/cib/status//nvpair[starts-with(@name, 'fail-count-')]",
    "/cib/status//nvpair[contains(@name, '-mail-failure-') or contains(@name, '-mail-test')]",
)
CIB_FIELDS = ("admin_epoch", "epoch", "id", "rc-code", "value")  # each change of the configuration raises the epoch
QUERY_CIB = ["cibadmin", "--query", "--no-children", "--xpath", " | ".join(CIB_PATHS)]
QUERY_COROSYNC = ["corosync-cmapctl", "quorum.", "nodelist.", "totem."]
QUERY_VOTES = ["corosync-quorumtool", "-l", "-i"]  # the members, and whether a quorum device gives each its vote


class FencingWatch:
    """Keeps `conditions` up to date. Its commands run one at a time, and no other work waits for them."""

    def __init__(self, instance: Instance, reading: CibReading, now: float) -> None:
        self._instance = instance
        self._reading = reading
        self._cib_inputs: list[object] = []  # empty unless the last query of the CIB has succeeded
        self._cib_read_at = now
        self._task = ChildTask()
        self._on_output: Callable[[str, float], None] = self._on_cib
        self._polled_at, self._expires_at = now, 0.0
        self._members: list[str] = []
        self._inputs: list[object] = []  # what the current round has read so far
        self._checked_inputs: list[object] = []
        self._faults: list[Condition] = []  # they stay if a command fails
        self._failures = 0

    @property
    def conditions(self) -> list[Condition]:
        return [*self._faults, Code.FENCING_UNCHECKED()] if self._failures >= FAILURES_MAX else self._faults

    @property
    def _is_urgent(self) -> bool:
        """Whether a condition needs frequent checks. An overdue backup lasts for hours, and its end changes the CIB."""
        return any(condition.code is not Code.BACKUP_OVERDUE for condition in self.conditions)

    def begin_if_due(self, other_members: list[str], parameters: Mapping[str, Value], now: float) -> None:
        """Begin the next round if it is due, or record that the running one is overdue."""
        interval_s = FAULT_EVERY_S if self._faults and self._is_urgent else EVERY_S
        must_read_cib = not self._cib_inputs or self._reading.is_outdated(now)
        if self._task.is_running:
            # Otherwise, a starved or hung command would leave `check` at OK for minutes after a fault.
            if now >= self._polled_at + ROUND_S_MAX:
                self._failures, self._expires_at = FAILURES_MAX, now
        elif must_read_cib and now >= self._cib_read_at + interval_s:
            self._begin_round(other_members, parameters, now)
            self._reading.begin()
            self._cib_read_at = now
            self._cib_inputs = []
            self._run(QUERY_CIB, self._on_cib)
        elif not must_read_cib and now >= self._polled_at + interval_s:
            self._begin_round(other_members, parameters, now)
            self._query_corosync()

    def _begin_round(self, other_members: list[str], parameters: Mapping[str, Value], now: float) -> None:
        self._polled_at = now
        self._members = sorted({self._instance.node, *other_members})
        self._inputs = [self._members, dict(parameters)]

    def cancel(self) -> None:
        self._task.cancel()

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Take the output of a command. Return False if `pid` is another process."""
        output = self._task.on_child_exit(pid)
        if output is not None:
            self._on_output(output, now)
        return output is not None

    def _run(self, argv: Argv, on_output: Callable[[str, float], None]) -> None:
        self._on_output = on_output
        self._task.start_command(argv)

    def _on_cib(self, output: str, now: float) -> None:
        _, root = parse_xml_tree(EXIT_OK, output)
        elements = [] if root is None else [*root.iter()]
        if any("epoch" in one.attrib for one in elements):  # other conditions report a Pacemaker that is down
            self._cib_inputs = [[one.get(name) for name in CIB_FIELDS] for one in elements]
            self._query_corosync()

    def _query_corosync(self) -> None:
        self._inputs += self._cib_inputs
        self._run(QUERY_COROSYNC, self._on_corosync)

    def _on_corosync(self, output: str, now: float) -> None:
        self._inputs.append(output)
        if "quorum.device.model" in output:
            self._run(QUERY_VOTES, self._on_votes)
        else:
            self._check_if_changed(now)

    def _on_votes(self, output: str, now: float) -> None:
        self._inputs.append(output)
        self._check_if_changed(now)

    def _check_if_changed(self, now: float) -> None:
        if self._inputs != self._checked_inputs or now >= self._expires_at:
            argv = [*package_command("food.pacemaker"), self._instance.resource, *self._members]
            self._run(argv, self._on_result)

    def _on_result(self, output: str, now: float) -> None:
        try:
            self._faults = [Condition.parse(code, text) for code, text in json.loads(output)]
            self._failures = 0
        except (ValueError, TypeError):
            self._failures += 1
        if 0 < self._failures < FAILURES_MAX:
            return  # the next round tries again
        self._checked_inputs = self._inputs
        self._expires_at = now + (FAULT_AGE_S_MAX if self._is_urgent else RESULT_AGE_S_MAX)
