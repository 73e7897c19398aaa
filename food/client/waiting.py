"""Concurrency primitives for the blocking client. food/aio/waiting.py has the equivalents for asyncio."""

from __future__ import annotations

import threading
from collections.abc import Callable

Flag = threading.Event
Lock = threading.Lock


def start(work: Callable[[], None]) -> None:
    """Run `work` in a background daemon thread."""
    threading.Thread(target=work, daemon=True).start()
