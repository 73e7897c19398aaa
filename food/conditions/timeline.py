"""The rows of the timeline that `foodctl history` shows, and the words for their causes.

Invariant: each promotion, each time on one disk, and each time from PAUSE_MS_MIN on in which writes wait or are refused
leaves a row that says when, how long, and why. The cause is what a part of food knew, or else "unknown".
food/daemon/timeline writes the rows, and food/core/raft/promotions.py keeps them.

Stored format: the rows, in the store and in the transient node attribute `#food-timeline`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import NamedTuple

PAUSE_MS_MIN = 1_000  # a shorter pause gets no row of its own
FAILURE_LAG_S = 10  # Pacemaker may record a failure this long after the pause has begun
UNKNOWN_MS = -1
ONGOING_MS = -2  # in `alone_ms`: the writes still go to one disk
AT_MS_MAX = 253_402_300_800_000  # the year 10000: no calendar goes beyond
ATTRIBUTE = "#{resource}-timeline"  # the primary's node attribute. crm_mon hides the names that begin with "#"
VISIBLE_ATTRIBUTE = "{resource}-timeline"  # compat: 0.11, whose alert reads only this one
DETAIL_CHARS_MAX = 200
NOTICE_MS_MAX = 600_000  # the longest lifetime of a notice


class EventKind(StrEnum):
    PROMOTION = "promotion"  # a node became primary, possibly alone
    ALONE = "alone"  # the primary stayed, and continued without its peer
    PAUSE = "pause"  # writes waited, and neither the primary nor the members changed
    REFUSAL = "refusal"  # a primary ran, but refused some or all writes. Rows of the other kinds may overlap it


class Cause(StrEnum):
    """Why a row exists. The values are stored and appear in JSON, so they must not change."""

    REQUESTED = "requested"
    STANDBY = "standby"
    STOPPED = "stopped"
    REMOVED = "removed"
    DRILL = "drill"
    MOVED = "moved"
    INTERIM_ENDED = "interim_ended"
    UNKNOWN = "unknown"
    RESOURCE_FAILED = "resource_failed"
    UNFIT = "unfit"
    CRASHED = "crashed"
    NODE_DOWN = "node_down"
    FENCED = "fenced"
    SILENT = "silent"
    SLOW = "slow"
    STALLED = "stalled"
    NOT_PROMOTED = "not_promoted"
    ABANDONED = "abandoned"
    RESTORE = "restore"
    DISK_FULL = "disk_full"
    QUOTA = "quota"
    CERTIFICATE = "certificate"


class Purpose(StrEnum):
    """What foodctl announces in a notice. All but FREEZE are the command that moves the primary or stops a node."""

    SWITCHOVER = "switchover"
    RESTART = "restart"
    REINIT = "reinit"
    DRILL = "drill"
    FREEZE = "freeze"  # the step of a drill that silences its node


PLANNED = frozenset({Cause.REQUESTED, Cause.STANDBY, Cause.STOPPED, Cause.REMOVED, Cause.DRILL})
FAILURES = frozenset(Cause) - PLANNED - {Cause.MOVED, Cause.INTERIM_ENDED, Cause.UNKNOWN, Cause.RESTORE}

WORDS: dict[str, str] = {
    Cause.REQUESTED: "an operator moved the primary away from {subject}",
    Cause.STANDBY: "{subject} went into standby or shut down",
    Cause.STOPPED: "food was stopped on {subject}",
    Cause.REMOVED: "an operator removed {subject} from the members",
    Cause.DRILL: "a drill froze {subject} to test its fencing",
    Cause.MOVED: "Pacemaker demoted {subject}",
    Cause.INTERIM_ENDED: "the interim primary {subject} stepped down",
    Cause.UNKNOWN: "cause unknown",
    Cause.RESOURCE_FAILED: "the resource {detail} failed on {subject}",
    Cause.UNFIT: "{subject} had trouble writing ({detail}), and gave way",
    Cause.CRASHED: "food crashed or was killed on {subject}",
    Cause.NODE_DOWN: "{subject} lost power or rebooted without a shutdown",
    Cause.FENCED: "{subject} stopped answering, and was fenced",
    Cause.SILENT: "{subject} stopped answering",
    Cause.SLOW: "{subject} answered, but held writes up",
    Cause.STALLED: "the daemon or its disk stalled on {subject}",
    Cause.NOT_PROMOTED: "Pacemaker did not let {subject} serve",
    Cause.ABANDONED: "an operator declared {subject} lost",
    Cause.RESTORE: "a restore was unfinished, so writes were refused",
    Cause.DISK_FULL: "the disk of {subject} was full, so writes that needed space were refused",
    Cause.QUOTA: "the store was at its quota, so writes that needed more space were refused",
    Cause.CERTIFICATE: "the certificate of {subject} had expired, so etcd's clients could not connect to it with TLS",
}
# These follow the words above if the row has a detail.
DETAIL_WORDS: dict[str, str] = {
    Cause.REQUESTED: " (foodctl {detail})",
    Cause.STOPPED: " (foodctl {detail})",
    Cause.CRASHED: ": {detail}",
}


class Event(NamedTuple):
    """One row of the timeline. The first six fields are those of `food.client.status.Promotion`.

    The primary revises a row when it learns more: the cause, or the end of the time on one disk.
    """

    epoch: int
    node: str  # the primary after the event
    former: str  # of a promotion: the previous primary, or "" if `node` has not heard one since its start
    why: str  # of a promotion: what the election showed of `former`
    at_ms: int  # when the election ended, or else the pause, in Unix time by the clock of `node`
    unserved_ms: int  # of a promotion: from the last message of `former` to the election's end
    number: int = 0  # counts the rows of an epoch; 0 is its promotion
    revision: int = 0  # 0 if only the first six fields are known
    kind: str = EventKind.PROMOTION
    cause: str = Cause.UNKNOWN  # a `Cause`, or a word of a later release
    subject: str = ""  # the node that the cause speaks of, or several, separated by spaces
    detail: str = ""  # a resource's name, a condition's code, a command of foodctl, or an exit reason
    pause_ms: int = UNKNOWN_MS  # for how long no write could be acknowledged
    is_upper_bound: bool = False  # `node` did not see the pause begin, and counts from the last write that it knows
    alone_ms: int = 0  # for how long after the pause the writes went to one disk; 0 if they did not
    resumed_after_ms: int = 0  # of a promotion: from `at_ms` until the writes resumed

    @property
    def key(self) -> tuple[int, int]:
        """The row's identity, which also orders the rows."""
        return self.epoch, self.number

    @property
    def resumed_ms(self) -> int:
        """When the pause ended, in Unix time."""
        return self.at_ms + self.resumed_after_ms

    @property
    def began_ms(self) -> int:
        """When the pause began, in Unix time."""
        return max(0, self.resumed_ms - max(0, self.pause_ms if self.revision else self.unserved_ms))

    @property
    def is_planned(self) -> bool:
        return self.cause in PLANNED

    @property
    def is_failure(self) -> bool:
        """Whether a fault is known to be the cause. A row can be neither planned nor a failure."""
        return self.cause in FAILURES


FIELD_TYPES = (int, str, str, str, int, int, int, int, str, str, str, str, int, bool, int, int)
PROMOTION_FIELDS = 6


def parse_event(fields: object) -> Event | None:
    """Return the row that a list of fields holds, or None if it is malformed. Additional fields are ignored."""
    if not isinstance(fields, list | tuple) or PROMOTION_FIELDS != len(fields) < len(FIELD_TYPES):
        return None
    if not all(map(isinstance, fields, FIELD_TYPES)):
        return None
    event = Event(*fields[: len(FIELD_TYPES)])
    return event if 0 <= event.at_ms <= event.resumed_ms < AT_MS_MAX else None


def merge_events(events: Iterable[Event]) -> list[Event]:
    """Return the last revision of each row, oldest row first."""
    # A node that has missed the end of a time on one disk revises that row too, but with an unknown length.
    ordered = sorted(events, key=lambda event: (event.key, event.revision, event.alone_ms))
    return list({event.key: event for event in ordered}.values())


# --- Words ---


def describe_cause(event: Event) -> str:
    """Return the cause as a clause, such as "food crashed or was killed on n1"."""
    if not event.revision and event.former:
        return f"{event.former}: {event.why}"
    *others, last = event.subject.split() or [""]
    subject = f"{', '.join(others)} and {last}" if others else last
    words = WORDS.get(event.cause, "{subject}: {cause}")
    if event.detail:
        words += DETAIL_WORDS.get(event.cause, "")
    return words.format(subject=subject, detail=event.detail, cause=event.cause)


def as_detail(text: str) -> str:
    """Shorten a text for a row's `detail`, and remove what the node attribute cannot hold."""
    plain = "".join(char if " " <= char <= "~" else "?" for char in text[:DETAIL_CHARS_MAX])
    return plain.replace(",", "").replace(";", ":")


def describe_pause(event: Event) -> str:
    """Return for how long the writes paused, such as "0.8 s", "up to 3 min 10 s" or "unknown"."""
    pause_ms = event.pause_ms if event.revision else event.unserved_ms
    return "up to " * event.is_upper_bound + describe_duration(pause_ms)


def describe_duration(duration_ms: int) -> str:
    if duration_ms < 0:
        return "ongoing" if duration_ms == ONGOING_MS else "unknown"
    if duration_ms < 120_000:
        return f"{duration_ms / 1000:.1f} s"
    minutes, seconds = divmod(duration_ms // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours} h {minutes} min" if hours else f"{minutes} min {seconds} s"


# --- The node attribute ---


def format_attribute(events: Iterable[Event]) -> str:
    """Return the value of the node attribute: the newest row of each kind, with commas between its fields.

    It has no refusals, because the nodes' conditions show those while they last.
    """
    newest = {event.kind: event for event in events if event.kind != EventKind.REFUSAL}
    return ";".join(",".join(map(str, event)) for event in merge_events(newest.values()))


def published_events(attributes: Mapping[str, str], resource: str) -> list[Event]:
    """Return the rows in one node's attributes, oldest first."""
    texts = (attributes.get(name.format(resource=resource), "") for name in (ATTRIBUTE, VISIBLE_ATTRIBUTE))
    return merge_events(event for text in texts for event in parse_attribute(text))


def parse_attribute(text: str) -> list[Event]:
    """Return the valid rows in a value of the node attribute, oldest first."""
    events = []
    for row in text.split(";"):
        try:
            fields = [_parse_field(*pair) for pair in zip(FIELD_TYPES, row.split(","), strict=False)]
        except ValueError:
            continue
        if event := parse_event(fields):
            events.append(event)
    return events


def _parse_field(field_type: type, text: str) -> object:
    return text == "True" if field_type is bool else field_type(text)
