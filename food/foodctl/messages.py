"""What foodctl says beside its output."""

from __future__ import annotations

import sys
from contextlib import suppress

from food.client.text import escape_line


def warn(text: str) -> None:
    """Says on standard error what the command is doing. If nobody reads that any more, it goes on: its work may be half
    done."""
    with suppress(OSError):
        print(f"foodctl: {escape_line(text)}", file=sys.stderr, flush=True)
