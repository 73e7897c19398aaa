"""Read sections of the handbook, for the tests that run its commands and examples."""

from __future__ import annotations

import re

from support.paths import ROOT

HANDBOOK = ROOT / "deploy" / "handbook"
# A code block is matched as a whole, so that its comments are not taken for headings.
_BLOCK_OR_HEADING = re.compile(r"^ *```.*?^ *```|^(#+) ([^\n]*)\n", re.M | re.S)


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
