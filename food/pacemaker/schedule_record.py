"""The cluster's record of a node's scheduled backups, which outlasts that node and the alarm on its disk.

It is a cluster property, because Pacemaker deletes a node's attributes with the node.

Stored format: the cluster property `food-backup-ID-NODE`, in the set `food-backup-records`.
"""

from __future__ import annotations

import shlex
import time
from contextlib import suppress
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.pacemaker import cli
from food.pacemaker.cib import Cib
from food.shared.cluster.cluster_options import FIRST_SET

PREFIX = "food-backup-"  # the clone's name and the node's follow
SET = "food-backup-records"  # crmsh warns of unknown properties in Pacemaker's own set
SECONDS_MAX = 253_402_300_800  # the year 10000: no calendar goes beyond


class ScheduleRecord(NamedTuple):
    """The last scheduled backup of a clone that has succeeded on a node, or the last uploaded one if there is any."""

    clone: str
    node: str
    made_s: int  # in Unix time
    overdue_h: int
    is_uploaded: bool

    @property
    def property_name(self) -> str:
        return f"{PREFIX}{self.clone}-{self.node}"

    @property
    def delete_command(self) -> str:
        return shlex.join(["crm_attribute", "--name", self.property_name, "--delete"])

    @property
    def date(self) -> str:
        return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(self.made_s))

    def is_overdue(self, now_s: float) -> bool:
        return now_s > self.made_s + 3600 * self.overdue_h

    def format(self) -> str:
        """Return the property's value: words of the form NAME=VALUE."""
        return (
            f"clone={self.clone} node={self.node} made={self.made_s} overdue_h={self.overdue_h}"
            f" uploaded={self.is_uploaded:d}"
        )

    def store(self) -> None:
        """Write the record to the CIB. Raises Unavailable.

        Only an upload replaces the record of an upload, which thus becomes overdue if a new machine makes none.
        """
        if not self.is_uploaded:
            earlier = " ".join(self._run(name, "--query", "--quiet", "--default=none") for name in (SET, FIRST_SET))
            if "uploaded=1" in earlier.split():
                return
        self._run(SET, "--update", self.format())
        self._run(FIRST_SET, "--delete")  # where releases up to 0.10.0 stored it

    def _run(self, property_set: str, *options: str) -> str:
        return cli.run(
            "crm_attribute", "--type=crm_config", "--set-name", property_set, "--name", self.property_name, *options
        )


def read_schedule_records(cib: Cib, clone: str) -> list[ScheduleRecord]:
    """Return the valid records of the clone's backups. A later version may add names to them."""
    records = []
    for pair in cib.root.iterfind("configuration/crm_config/cluster_property_set/nvpair"):
        if not pair.get("name", "").startswith(PREFIX):
            continue
        values = {name: value for name, _, value in (word.partition("=") for word in pair.get("value", "").split())}
        with suppress(KeyError, ValueError):
            is_uploaded = values["uploaded"] == "1"
            record = ScheduleRecord(clone, values["node"], int(values["made"]), int(values["overdue_h"]), is_uploaded)
            if values["clone"] == clone and 0 <= record.made_s < SECONDS_MAX:
                records.append(record)
    return sorted(records)


def overdue_conditions(cib: Cib, clone: str, now_s: float) -> list[Condition]:
    return [
        Code.BACKUP_OVERDUE(node=record.node, date=record.date, command=record.delete_command)
        for record in read_schedule_records(cib, clone)
        if record.is_overdue(now_s)
    ]
