"""Derives codes from the texts of a released guardian, which sends none.

A running guardian of an older version starts the new daemon after the files were replaced. This is the only place
where the daemon matches message texts.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.shared.packets import Hello, ToDaemon


def guardian_conditions(packet: Hello | ToDaemon) -> list[Condition]:
    """Return the conditions in a packet that has `complaints`."""
    texts = packet["complaints"]
    if "complaint_codes" in packet:
        return [Condition.parse(code, text) for code, text in zip(packet["complaint_codes"], texts, strict=True)]
    return [
        Condition(Code.BACKUP_FAILED if text.startswith("scheduled backup") else Code.UNSPECIFIED, text)
        for text in texts
    ]
