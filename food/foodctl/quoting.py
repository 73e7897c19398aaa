"""Splits the text of `txn --if`, `--then` and `--else` into words, as a shell does.

A shell drops quotation marks and backslashes. Where those look like part of the data, as in JSON or in a Windows path,
the text is refused: the store would get another value than the one that was typed.
"""

from __future__ import annotations

import re
import shlex

# A quoted part, a backslash with its character, or any other character.
PIECE = re.compile(r"""'[^']*'|"(?:[^"\\]|\\.)*"|\\.|.""", re.S)
BRACKETS = "{[(<"
NEVER_ESCAPED = "._-/:@"  # nor are letters and digits: no shell needs a backslash before them
REMEDY = """quote the whole word, as in: put k '{"a":"b"}' or put k 'C:\\temp' or put k "it's\""""


def split_arguments(text: str) -> list[str]:
    """Raises ValueError."""
    try:
        found = shlex.split(text)
    except ValueError as error:  # a quotation mark without its counterpart, or a backslash at the end
        raise ValueError(f"{text}: {str(error).lower()}. This text is split as by a shell, so {REMEDY}") from None
    if lost := _lost(text):
        raise ValueError(f"{text}: this text is split as by a shell, which would drop {lost}. To keep that, {REMEDY}")
    return found


def _lost(text: str) -> str:
    """What would be dropped although it is probably data; empty if there is nothing."""
    pieces = [" ", *PIECE.findall(text), " "]
    in_brackets = False
    for before, piece, after in zip(pieces, pieces[1:], pieces[2:], strict=False):
        if len(piece) == 1:
            in_brackets = not piece.isspace() and (in_brackets or piece in BRACKETS)
        elif piece[0] == "\\":
            if piece[1].isalnum() or piece[1] in NEVER_ESCAPED:
                return f"the backslash in {piece}"
        elif in_brackets or (before.isalnum() and after.isalnum()):
            return f"the quotation marks in {piece}"
    return ""
