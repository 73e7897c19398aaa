"""Report the result of this node's last `foodctl drill` as health conditions, and store it in the CIB after a reboot.

Invariant: the conditions follow the same node attributes as the doctor's findings, so `foodctl check` agrees with it.
They never affect the promotion score. A node that cannot be fenced can still serve, and must be promoted for its next
drill.
"""

from __future__ import annotations

from collections.abc import Callable

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.controllers.cib_version import CibReading
from food.guardian.processes import package_command
from food.pacemaker.tools import EXIT_OK, Argv, Instance, parse_xml_tree, xpath_literal
from food.shared.cluster.drill_attributes import FAILED_VERDICTS, STARTED_ATTRIBUTE, stored_record

EVERY_S = 15.0  # while the CIB keeps changing
# The interval while a result is expected. A node that has just joined learns the fencing history after about 5 s.
RETRY_S = 2.0
RETRIES_MAX = 15  # after that, the condition `drill_unread` asks the operator to store the result


class DrillWatch:
    """Keeps `conditions` up to date. Its commands run one at a time, and no other work waits for them."""

    def __init__(self, instance: Instance, reading: CibReading, log: Callable[[str, str], None]) -> None:
        self.conditions: list[Condition] = []
        self._instance, self._log = instance, log
        self._reading = reading
        self._task = ChildTask()
        self._due_at = 0.0
        self._has_read = False
        self._started: str | None = None  # the value of STARTED_ATTRIBUTE
        self._retries_left = 0
        self._predates_start = False  # that drill began before food did, so no worker will store its result
        self._must_store = False  # the next or running command stores the result, instead of reading the attributes

    def begin_if_due(self, now: float) -> None:
        has_work = self._must_store or self._reading.is_outdated(now)
        if has_work and now >= self._due_at and not self._task.is_running:
            self._reading.begin()
            self._due_at = now + EVERY_S
            argv = package_command("food.foodctl.drill") if self._must_store else _query(self._instance.node)
            if not self._task.start_command(argv):
                self._reading.discard()

    def cancel(self) -> None:
        self._task.cancel()

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Take the output of a command. Return False if `pid` is another process."""
        output = self._task.on_child_exit(pid)
        if output is None:
            return False
        if self._must_store:
            self._reading.discard()
            self._must_store, self._due_at = False, now + RETRY_S if output else now
            if output and not self._retries_left:
                self._log("warning", f"storing the drill's result failed: {output.strip()}")
            return True
        _, root = parse_xml_tree(EXIT_OK, output)
        if root is None:  # the last conditions stay
            self._reading.discard()
        else:
            self._on_attributes({pair.get("name", ""): pair.get("value", "") for pair in root.iter("nvpair")}, now)
        return True

    def _on_attributes(self, attributes: dict[str, str], now: float) -> None:
        self.conditions = drill_conditions(self._instance.node, attributes)
        if (started := attributes.get(STARTED_ATTRIBUTE)) != self._started:
            self._started, self._predates_start = started, not self._has_read
            self._retries_left = 0 if started is None else RETRIES_MAX
        self._has_read = True
        if self._retries_left:
            self._retries_left -= 1
            self._reading.discard()
            self._must_store = self._predates_start
            self._due_at = now if self._must_store else now + RETRY_S


def drill_conditions(node: str, attributes: dict[str, str]) -> list[Condition]:
    """Return the health conditions that follow from a node's permanent attributes."""
    verdict, *details = stored_record(attributes).split(" ")
    conditions = []
    if "lied=1" in details:
        conditions.append(Code.DRILL_LIED(node=node))
    if verdict in FAILED_VERDICTS:
        conditions.append(Code.DRILL_FAILED(node=node))
    if STARTED_ATTRIBUTE in attributes:
        conditions.append(Code.DRILL_UNREAD(node=node))
    return conditions


def _query(node: str) -> Argv:
    entry = f"/cib/configuration/nodes/node[@uname={xpath_literal(node)}]"
    return ["cibadmin", "--query", "--no-children", "--xpath", f"{entry} | {entry}//nvpair"]
