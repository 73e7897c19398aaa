"""What the doctor says about one fault."""

from __future__ import annotations

from typing import NamedTuple

DANGER = "danger"  # endangers data or failover
WARNING = "warning"  # should be mended, but endangers neither
NOTE = "note"  # nothing to mend, but the operator must know it
LEVELS = (DANGER, WARNING, NOTE)


class Finding(NamedTuple):
    """No field may quote a fence device's parameters: findings go into bug reports, and devices have passwords."""

    level: str
    name: str  # of the kind of fault; scripts rely on it
    text: str
    remedy: str
    command: str = ""  # for a shell. Words in capitals stand for what only the operator knows

    def line(self) -> str:
        """The command comes last, so that it is easy to copy."""
        end = f": {self.command}" if self.command else "."
        return f"{self.level.upper()} {self.name}: {self.text}. {self.remedy}{end}"
