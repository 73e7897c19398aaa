"""Read sections of the handbook, for the tests that run its commands and examples."""

from __future__ import annotations

import re
from typing import NamedTuple

from support.paths import ROOT

HANDBOOK = ROOT / "deploy" / "handbook"
# A code block is matched as a whole, so that its comments are not taken for headings.
_BLOCK_OR_HEADING = re.compile(r"^ *```.*?^ *```|^(#+) ([^\n]*)\n", re.M | re.S)
_PROMPT = re.compile(r"^(\w+)[#$] (?=\S)", re.M)


class Step(NamedTuple):
    """A command that a page shows behind a prompt, such as `n1# `."""

    host: str
    command: str
    printed: list[str]


def steps(text: str) -> list[Step]:
    """Return the commands of the code blocks that have prompts, each with the output that is shown below it."""
    found = []
    for indent, block in re.findall(r"^( *)```\w*\n(.*?)\n\1```", text, re.M | re.S):
        _, *parts = _PROMPT.split(re.sub(f"(?m)^{indent}", "", block))
        for host, rest in zip(parts[::2], parts[1::2], strict=True):
            command, *printed = rest.splitlines()
            found.append(Step(host, command, printed))
    return found


def section(page: str, heading: str) -> str:
    """Return the text below a heading of a page, such as "guides/setup.md", with its subsections."""
    return section_of((HANDBOOK / page).read_text(), heading)


def section_of(text: str, heading: str) -> str:
    """Return the text below a heading of any level, with its subsections. The heading must occur exactly once."""
    headings = [match for match in _BLOCK_OR_HEADING.finditer(text) if match[1]]
    found = [match for match in headings if match[2] == heading]
    assert len(found) == 1, f"the page has {len(found)} headings {heading!r}, and needs exactly one"
    start, level = found[0].end(), len(found[0][1])
    ends = (match.start() - 1 for match in headings if match.start() >= start and len(match[1]) <= level)
    return text[start : next(ends, len(text))]
