"""Make keys and server replies safe to print, by truncating them and escaping terminal control characters."""

from __future__ import annotations

from typing import Any

from food.shared.wire.codec import short_repr

TEXT_CHARS_MAX = 500


def display_text(key: bytes, chars_max: int = 60) -> str:
    """Return a key or value as printable text of at most `chars_max` characters."""
    return printable(key.decode("utf-8", "backslashreplace"), chars_max)


def printable(received: Any, chars_max: int = TEXT_CHARS_MAX) -> str:
    """Return any value from a server as one printable line of at most `chars_max` characters."""
    text = received if type(received) is str else short_repr(received, chars_max)
    text = escape_line(text[: chars_max + 1])
    return text if len(text) <= chars_max else text[: chars_max - 3] + "…"


def escape_line(text: str) -> str:
    """Escape newlines and other unprintable characters, without truncating the text."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
