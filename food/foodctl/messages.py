"""Diagnostic messages of foodctl, which go to standard error."""

from __future__ import annotations

import sys
from contextlib import suppress

from food.client.text import escape_line


def warn(text: str) -> None:
    """Print a warning or progress message to stderr.

    Write errors are ignored, so that a closed pipe does not abort a command halfway.
    """
    with suppress(OSError):
        print(f"foodctl: {escape_line(text)}", file=sys.stderr, flush=True)
