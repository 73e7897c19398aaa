"""Findings about scheduled backups that have ended, for example because their node is lost or removed."""

from __future__ import annotations

from collections.abc import Iterator

from food.pacemaker.checks.finding import WARNING, Finding
from food.pacemaker.facts.model import Facts, FoodResource
from food.pacemaker.schedule_record import ScheduleRecord, read_schedule_records


def examine(facts: Facts, food: FoodResource) -> Iterator[Finding]:
    for record in read_schedule_records(facts.cib, food.resource.id):
        if record.node not in facts.nodes:
            yield backups_ended(record, "it has left the cluster")
        elif record.is_overdue(facts.now):
            yield backups_ended(record, "the next one is overdue")


def backups_ended(record: ScheduleRecord, problem: str) -> Finding:
    text = f"{record.node} made the last of its scheduled backups of {record.clone} on {record.date}, and {problem}"
    # The finding has no command, because pasting this one would hide the loss of the backups.
    remedy = f"Set that up again (handbook/guides/backup.md). If it has ended on purpose, run `{record.delete_command}`"
    return Finding(WARNING, "backups-ended", text, remedy)
