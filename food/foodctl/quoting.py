"""Split the text of `txn --if`, `--then` and `--else` into arguments, as a shell does.

A shell drops quotation marks and backslashes. If those look like data, as in JSON or a Windows path, the text is
rejected, because the stored value would differ from the one that was typed.
"""

from __future__ import annotations

import re
import shlex

# A quoted part, a backslash with its character, or any other character.
TOKEN = re.compile(r"""'[^']*'|"(?:[^"\\]|\\.)*"|\\.|.""", re.S)
BRACKETS = "{[(<"
NEVER_ESCAPED = "._-/:@"  # nor are letters and digits: no shell needs a backslash before them
REMEDY = """quote the whole word, as in: put k '{"a":"b"}' or put k 'C:\\temp' or put k "it's\""""


def split_arguments(text: str) -> list[str]:
    """Split text as a shell does. Raise ValueError if it is malformed or if splitting would drop data."""
    try:
        found = shlex.split(text)
    except ValueError as error:  # a quotation mark without its counterpart, or a backslash at the end
        raise ValueError(
            f"{text}: {str(error).lower()}. foodctl splits this text into words by shell quoting rules, so {REMEDY}"
        ) from None
    if lost := _dropped_data(text):
        raise ValueError(
            f"{text}: foodctl splits this text into words by shell quoting rules, which would drop {lost}. To"
            f" keep that, {REMEDY}"
        )
    return found


def _dropped_data(text: str) -> str:
    """Describe the first backslash or quotation marks that shell-style splitting would remove from `text` by mistake.

    Those are the ones that look like data, as in JSON or a Windows path. Return "" if there are none.
    """
    tokens = [" ", *TOKEN.findall(text), " "]
    in_brackets = False
    for before, token, after in zip(tokens, tokens[1:], tokens[2:], strict=False):
        if len(token) == 1:
            in_brackets = not token.isspace() and (in_brackets or token in BRACKETS)
        elif token[0] == "\\":
            if token[1].isalnum() or token[1] in NEVER_ESCAPED:
                return f"the backslash in {token}"
        elif in_brackets or (before.isalnum() and after.isalnum()):
            return f"the quotation marks in {token}"
    return ""
