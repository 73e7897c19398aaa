"""Ask this node's Pacemaker why food or a member is down, for `check` and `status`. It needs root."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from xml.etree import ElementTree

from food.client.endpoints import RUN_DIR
from food.client.errors import Unavailable
from food.client.status import Status
from food.conditions.catalog import Code, Condition
from food.foodctl.facts import causes
from food.foodctl.facts.gather import from_status
from food.pacemaker.cli import CliFailed
from food.pacemaker.facts.model import Facts, food_resources
from food.pacemaker.facts.queries import read_cluster
from food.shared.files.gate_report import read_report

CLI_TIMEOUT_S = 1.0  # for each of two tools, and for a third while a node awaits fencing
CRM_EX_DISCONNECT = 102


class Diagnosis:
    """A lookup of why food or one of its members is down, based on this node's Pacemaker and Corosync.

    It queries them at most once, and only if something is down or the health check is slow.
    """

    def __init__(self, resource: str | None) -> None:
        self._resource = resource
        self._facts: Facts | None = None
        self._has_read = self._is_pacemaker_down = False

    @contextmanager
    def overlapping(self, limit_s: float) -> Iterator[None]:
        """Start querying Pacemaker in a background thread if the block is still running shortly before `limit_s`.

        A health check that times out then needs no extra time to look up the cause.
        """
        timer = threading.Timer(max(limit_s - 2 * CLI_TIMEOUT_S, 0), self._read)
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            timer.join()

    def causes(self, status: Status | None, *, serves: bool) -> list[Condition]:
        """Return the reasons that Pacemaker shows for an outage or, if a primary `serves`, for members that are down.

        The list is empty if nothing is down, or if Pacemaker cannot be read in time.
        """
        members = status.primary.stores if status and status.primary else ()
        if serves and all(member.answers for member in members if member.voting or member.away):
            return []
        self._read()
        if (facts := self._facts) is None:
            return [Code.PACEMAKER_DOWN()] if self._is_pacemaker_down else []
        chosen = food_resources(facts.cib, self._resource)
        if len(chosen) != 1:
            return [cause] if (cause := causes.no_quorum(facts)) else []
        food = from_status(chosen[0], status)
        found = (causes.of_silent_members if serves else causes.of_outage)(replace(facts, foods=[food]), food)
        report = read_report(RUN_DIR, food.resource.id)
        if report and not any(
            node == report.here and one.code is Code.FENCING_DELAYED for node, one in food.conditions
        ):
            found.append(report.condition)
        return found

    def _read(self) -> None:
        if self._has_read:
            return
        self._has_read = True
        with suppress(Unavailable, ElementTree.ParseError):
            try:
                self._facts = read_cluster(CLI_TIMEOUT_S)
            except CliFailed as error:
                self._is_pacemaker_down = error.status == CRM_EX_DISCONNECT
