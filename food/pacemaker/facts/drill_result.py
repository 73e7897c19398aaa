"""The result of a node's last drill, and the permanent node attributes in which every node can read it.

Stored format: the permanent node attributes `#food-drill` and `food-drill-started`. Up to 0.11.0, the former's record
was in `food-drill`.
"""

from __future__ import annotations

import math
import time
from enum import StrEnum
from typing import NamedTuple

from food.pacemaker.cib import Cib
from food.shared.cluster.drill_attributes import FAILED_VERDICTS, STARTED_ATTRIBUTE, stored_record

JOURNAL_FILE = "/etc/food/drill"  # on the drilled node: ../drill/journal.py
TIMES = ("off_s", "reported_s", "pause_s", "delay_s", "device_s", "takeover_s")
# Many IPMI boards and cloud agents press the power button first, which systemd answers with an orderly shutdown.
POWER_BUTTON_REMEDY = (
    "If the fence device presses the power button, set HandlePowerKey=ignore in /etc/systemd/logind.conf on every "
    "node, and restart systemd-logind. If it then leaves the node on, make it cut the power"
)


class Verdict(StrEnum):
    PASSED = "passed"
    LIED = "lied"
    NOT_FENCED = "not-fenced"
    SHUTDOWN = "shutdown"
    UNVERIFIED = "unverified"
    NO_RECORD = "no-record"
    INTERRUPTED = "interrupted"

    @property
    def text(self) -> str:
        return _TEXTS[self]


_TEXTS = {
    Verdict.PASSED: "the node was off before Pacemaker continued without it",
    Verdict.LIED: "the fence device reported success while the node was still running",
    Verdict.NOT_FENCED: "the fence device did not turn the node off in time",
    Verdict.SHUTDOWN: "the node's processes received SIGTERM, as in an orderly shutdown. Fencing must cut the power",
    Verdict.UNVERIFIED: "a watchdog may have reset the node before the fence device acted",
    Verdict.NO_RECORD: "the cluster has no record of the fencing, or of the promotion that followed",
    Verdict.INTERRUPTED: "the drill did not run until the node went off",
}


class Result(NamedTuple):
    """The outcome of one drill. Its times count from the freeze, and are None if they are unknown."""

    verdict: Verdict
    started: int  # in seconds since 1970; it identifies the drill
    config: str = ""  # `drill_times.config_digest` at that time
    lied: bool = False  # in this drill, or in an earlier one since the last that passed
    promoted_ms: int = 0  # `at_ms` of the promotion that ended the pause
    off_s: float | None = None
    reported_s: float | None = None
    # Until Pacemaker promoted another node, even after a takeover. failover_s is derived from this.
    pause_s: float | None = None
    delay_s: float | None = None  # the part of these times that configured delays account for
    device_s: float | None = None  # from the earliest moment at which the fence device could act until `off_s`
    takeover_s: float | None = None  # until an interim primary served, if one did

    @property
    def write_pause_s(self) -> float | None:
        return self.pause_s if self.takeover_s is None else self.takeover_s

    @property
    def has_failed(self) -> bool:
        """Whether the fence device did not cut the power."""
        return self.verdict in FAILED_VERDICTS

    def following(self, previous: Result | None) -> Result:
        """Return the result to store in place of the node's previous one.

        A drill that shows nothing about the device does not replace a failure, and only one that passes clears a lie.
        """
        if previous and previous.has_failed and self.verdict in (Verdict.INTERRUPTED, Verdict.NO_RECORD):
            return previous
        inherited = previous is not None and previous.lied and self.verdict is not Verdict.PASSED
        return self._replace(lied=self.verdict is Verdict.LIED or inherited)

    def describe(self) -> str:
        when = time.strftime("%Y-%m-%d %H:%M", time.localtime(self.started))
        outcome = "passed" if self.verdict is Verdict.PASSED else "did not pass"
        return f"the drill of {when} {outcome}: {self.verdict.text}"

    def format(self) -> str:
        """Return the record: the verdict, followed by words of the form NAME=VALUE."""
        times = (f"{name}={value:.1f}" for name in TIMES if (value := getattr(self, name)) is not None)
        others = f"started={self.started} promoted_ms={self.promoted_ms} config={self.config} lied={self.lied:d}"
        return " ".join([self.verdict, *times, others])


def parse_result(text: str) -> Result | None:
    """Parse a record, or return None if it is invalid. A later version may add names and verdicts."""
    verdict, _, rest = text.partition(" ")
    values = {name: value for name, _, value in (word.partition("=") for word in rest.split())}
    try:
        times = {name: float(values[name]) for name in TIMES if name in values}
        started, promoted_ms = int(values["started"]), int(values.get("promoted_ms", 0))
    except (KeyError, ValueError):
        return None
    if not all(0 <= seconds < math.inf for seconds in times.values()):
        return None
    known = Verdict(verdict) if verdict in [*Verdict] else Verdict.NO_RECORD
    return Result(known, started, values.get("config", ""), values.get("lied") == "1", promoted_ms, **times)


def stored_result(cib: Cib, node: str) -> Result | None:
    return parse_result(stored_record(cib.permanent.get(node, {})))


def unread_drill(cib: Cib, node: str) -> int | None:
    """Return the start time of the node's drill whose result is not stored yet, or None if there is none."""
    text = cib.permanent.get(node, {}).get(STARTED_ATTRIBUTE)
    return None if text is None else int(text) if text.isdecimal() else 0
