"""Format keys, values and names for standard output. Every command that prints a user's data as text uses this.

Invariants:
- On a terminal, no byte of the data is a control character, except the line breaks and tabs of `format_document`.
- Anywhere else, the text is whole, and different data never gives the same text. Bash's `printf %b` restores the bytes.
"""

from __future__ import annotations

import re
import sys

from food.client.text import display_text, escape_line

SHORT_ESCAPES = {"\\": r"\\", "\n": r"\n", "\r": r"\r", "\t": r"\t"}
MAY_NEED_ESCAPE = re.compile(r"[^ -\[\]-~]")  # all but printable ASCII, and the backslash
OUTER_SPACE = re.compile(r"\A | \Z")
SPACE = r"\x20"


def format_value(data: bytes, *, whole: bool = False) -> str:
    """Return data as a field that may contain spaces. Only a terminal gets it shortened, and not with `whole`."""
    if _is_terminal():
        return escape_line(data.decode("utf-8", "backslashreplace")) if whole else display_text(data)
    text = MAY_NEED_ESCAPE.sub(_escape_character, data.decode("utf-8", "surrogateescape"))
    return OUTER_SPACE.sub(lambda _: SPACE, text)  # a table's padding would hide it


def format_word(data: bytes, *, whole: bool = False, reserved: str = "") -> str:
    """Return data as a field that a space ends. `reserved` is a word that has another meaning in that field."""
    text = format_value(data, whole=whole)
    if _is_terminal():
        return text
    if reserved and text == reserved:
        return _hexadecimal(text[0]) + text[1:]
    return text.replace(" ", SPACE)


def format_document(data: bytes) -> bytes:
    """Return a value that is a command's whole output: its exact bytes, or for a terminal, its escaped lines."""
    if not _is_terminal():
        return data
    parts = re.split("([\n\t])", data.decode("utf-8", "backslashreplace"))
    parts[::2] = map(escape_line, parts[::2])
    return "".join([*parts, "\n"]).encode(sys.stdout.encoding, "backslashreplace")


def _is_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    if character in SHORT_ESCAPES:
        return SHORT_ESCAPES[character]
    # The stream's own replacement for a character that its encoding lacks would look like an escaped byte.
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    if character.isprintable() and character.encode(encoding, "ignore"):
        return character
    return _hexadecimal(character)


def _hexadecimal(character: str) -> str:
    return "".join(f"\\x{byte:02x}" for byte in character.encode("utf-8", "surrogateescape"))
