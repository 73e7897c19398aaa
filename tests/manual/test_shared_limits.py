"""Every limit in the manual is in the table of shared limits, or is listed here with the reason why it is not."""

import re

import pytest
from support import handbook

from food.shared.limits import Limit

pytestmark = pytest.mark.quick

PAGE = handbook.section("reference/limits.md", "Limits")

OWN = "it applies to one request, connection, lease, command or file, so no client can use it up for the others"
QUOTA = "the quota has its own metrics, alerts and conditions"
ALWAYS_FULL = "it is full in normal operation, and makes room by dropping its oldest part"
DISK = "it is disk space outside the store, of which food leaves a reserve free"

# By heading: one verdict for the whole section, or one for each row by the row's first words.
VERDICTS = {
    "Keys and values": {"key": OWN, "value": OWN, "one request": OWN, "routing frames": OWN, "all keys": QUOTA},
    "Transactions": OWN,
    "Deletions": OWN,
    "Leases": {"leases in": Limit.LEASES, "keys attached": OWN, "time to live": OWN},
    "Watches and older revisions": {
        "watch requests": Limit.WATCHES,
        "how far back": ALWAYS_FULL,
        "history": ALWAYS_FULL,
    },
    "Users and roles": {"name": OWN, "password": OWN, "all users": Limit.USERS, "cost factor": OWN},
    "The reserve of a full store": QUOTA,
    "Backups and restores": {
        "temporary space": DISK,
        "changes that": OWN,
        "time for which": OWN,
        "concurrent `etcdctl snapshot": Limit.ETCD_SNAPSHOTS,
        "size of a backup": OWN,
        "one line": OWN,
    },
    "The daemon": {
        "log entries kept": ALWAYS_FULL,
        "all log entries": Limit.LOG,
        "old values": Limit.OLD_VALUES,
        "replies": Limit.REPLIES,
        "time for which": OWN,
        "writes in progress": Limit.LARGE_WRITES,
        "connections": Limit.CONNECTIONS,
    },
    "The etcd port": {
        "connections": Limit.ETCD_CONNECTIONS,
        "calls whose request and response": Limit.ETCD_MEMORY,
        "the same, including the unread": Limit.ETCD_MEMORY,
        "requests that are partly": Limit.ETCD_REQUEST_BUFFERS,
        "concurrent calls of one method": Limit.ETCD_CALLS,
        "open streams": Limit.ETCD_STREAMS,
        "new events": Limit.ETCD_NEW_EVENTS,
        "events from the history": Limit.ETCD_HISTORY_EVENTS,
        "large values": Limit.ETCD_STREAM_VALUES,
        "lease renewals": Limit.ETCD_RENEWALS,
        "send buffers": Limit.ETCD_UNSENT,
    },
}


def rows():
    """Yield the heading and the first cell of each row in the page's tables, without the tables' own headers."""
    for section in re.split(r"^#+ ", PAGE, flags=re.M):
        heading = section.partition("\n")[0]
        for cell in re.findall(r"^\| (.*?) \|.*\n(?!\|---)", section, re.M):
            yield heading, cell


def verdict_of(heading, cell):
    verdicts = VERDICTS.get(heading, {})
    if isinstance(verdicts, str):
        return verdicts
    return next((verdict for beginning, verdict in verdicts.items() if cell.startswith(beginning)), None)


def test_each_documented_limit_is_monitored_or_has_a_reason():
    verdicts = {row: verdict_of(*row) for row in rows()}
    assert [row for row, verdict in verdicts.items() if verdict is None] == []
    assert {verdict for verdict in verdicts.values() if isinstance(verdict, Limit)} == {*Limit}
