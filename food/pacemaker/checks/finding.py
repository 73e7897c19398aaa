"""The result type of the doctor's checks, and its severity levels."""

from __future__ import annotations

from typing import NamedTuple

DANGER = "danger"  # endangers data or failover
WARNING = "warning"  # should be fixed, but endangers neither
NOTE = "note"  # nothing to fix, but the operator must know it
LEVELS = (DANGER, WARNING, NOTE)
LOSS = "so acknowledged writes can be lost"  # ends the text of a finding


class Finding(NamedTuple):
    """One problem that the doctor found, with its remedy.

    No field may quote a fence device's parameters: they can contain passwords, and findings go into bug reports.
    """

    level: str
    name: str  # identifies the kind of problem; scripts rely on it
    text: str
    remedy: str
    command: str = ""  # for a shell. Words in capitals stand for what only the operator knows

    def line(self) -> str:
        """Format the finding as one line. The command comes last, so that it is easy to copy."""
        end = f": {self.command}" if self.command else "."
        return f"{self.level.upper()} {self.name}: {self.text}. {self.remedy}{end}"
