"""Read Pacemaker's fencing history, for the guardian and for foodctl. This module does no I/O.

The history shows local times, so compare only what `completed_at` returns: the clocks are set back once a year.
"""

from __future__ import annotations

from food.pacemaker.tools import Argv, Fields, Instance, parse_xml_tree

TYPE_CHECKING = False
if TYPE_CHECKING:
    from datetime import datetime
    from xml.etree.ElementTree import Element

# It covers all nodes, because the fencer would compare a name case-sensitively. Without `--verbose`, Pacemaker 2.1.5
# merges repeated events and shows the oldest time.
HISTORY_COMMAND = ("stonith_admin", "--history=*", "--verbose", "--output-as=xml")
EVENTS_MAX = 1_000  # per node, so that a peer check fits into a packet. Pacemaker keeps 500 for all nodes together


class FencingRecord:
    """One node's fencing history: a checksum per success, when the last attempt failed, and whether one is pending."""

    def __init__(self, events: list[Fields]) -> None:
        """Summarize the node's fence events. Raises ValueError if a timestamp is invalid."""
        from zlib import crc32

        self.attempts = len(events)
        pending = [*filter(_is_pending, events)][:EVENTS_MAX]
        self.pending_checksums = [
            crc32(repr([*map(event.get, ("action", "origin", "client"))]).encode()) for event in pending
        ]
        # Unlike `pending_checksums`, this also counts a request that the node has forwarded for its own fencing.
        self.has_unfinished = any(event.get("status") not in ("success", "failed") for event in events)
        completed = (event for event in events if "completed" in event)
        by_time = sorted(((_sortable_time(event), event) for event in completed), key=lambda pair: pair[0])
        successes = [(time, event) for time, event in by_time if event.get("status") == "success"][-EVENTS_MAX:]
        self.success_checksums = [
            crc32(repr([time, *map(event.get, ("action", "origin", "client"))]).encode()) for time, event in successes
        ]
        last_attempt_at = max((time for time, _ in by_time), default="")
        last_success_at = max((time for time, _ in successes), default="")
        # When the last attempt failed; empty if it succeeded, or if there was none.
        self.failed_at = last_attempt_at if last_attempt_at > last_success_at else ""


class FencingHistory:
    """The fencing attempts of all nodes. Only `off` and `reboot` count, as they terminate processes."""

    def __init__(self, root: Element) -> None:
        self._events = [event.attrib for event in root.iter("fence_event") if event.get("action") in ("off", "reboot")]

    def events_of(self, node: str) -> list[Fields]:
        """Return the attempts to fence `node`, in no particular order.

        The history has each name as somebody typed it, and Pacemaker ignores the case of ASCII letters.
        """
        name = node.encode().lower()
        return [event for event in self._events if event.get("target", "").encode().lower() == name]

    def record_of(self, node: str) -> FencingRecord:
        """Return the fencing record of `node`. Raises ValueError only if one of that node's events is invalid."""
        return FencingRecord(self.events_of(node))


def get_fencing(instance: Instance, node: str = "") -> Argv:
    return [*HISTORY_COMMAND]


def parse_fencing(status: int, output: str) -> tuple[bool, FencingHistory | None]:
    succeeded, root = parse_xml_tree(status, output)
    return succeeded, None if root is None else FencingHistory(root)


def completed_at(event: Fields) -> datetime:
    """Return when a fencing ended, in UTC. Raises ValueError if the event has no valid time.

    Pacemaker writes a time such as "2026-12-17 10:52:33.674652 +01:00".
    """
    from datetime import UTC, datetime

    text = event.get("completed", "").replace(" +", "+").replace(" -", "-")
    return datetime.fromisoformat(text).astimezone(UTC)


def _sortable_time(event: Fields) -> str:
    return completed_at(event).strftime("%Y-%m-%d %H:%M:%S.%f")


def _is_pending(event: Fields) -> bool:
    """Return whether a fencing is pending at the fencer of a node other than its target, which ends it at its timeout.

    A node forwards a request for its own fencing, and the entry that it keeps may stay pending for good.
    """
    return event.get("status") == "pending" and event.get("origin", "").lower() != event["target"].lower()
