"""Tests that each number of a protocol rule leads, through protocol.md, to exactly one statement of that rule."""

from __future__ import annotations

import re
from collections import Counter

import pytest
from support.paths import ROOT
from support.protocol_rules import PAGE, stated_rules

pytestmark = pytest.mark.quick

# Comments and docstrings in Python, shell and Promela. Code has names that look like rules, such as E1 for an epoch.
COMMENT = re.compile(r'""".*?"""|/\* .*?\*/|# [^\n]*', re.S)
NUMBER = re.compile(r"(?<![\w`/{-])([A-Z])\d\d?\b")


def dangling_citations(prose: str) -> set[str]:
    stated = {number for number, _ in stated_rules()}
    letters = {number[0] for number in stated}
    return {found[0] for found in NUMBER.finditer(prose) if found[1] in letters} - stated


def comments(source: str) -> str:
    return "\n".join(COMMENT.findall(source))


def numbers_in(cell: str) -> list[str]:
    """Return the numbers that a cell such as "Q1 to Q4" or "W1, W5" stands for."""
    if span := re.fullmatch(r"([A-Z])(\d+) to \1(\d+)", cell):
        return [f"{span[1]}{number}" for number in range(int(span[2]), int(span[3]) + 1)]
    return cell.split(", ")


def test_each_rule_is_stated_once() -> None:
    counts = Counter(number for number, _ in stated_rules())
    assert len(counts) > 100
    assert [number for number, count in counts.items() if count > 1] == []


def test_the_page_names_the_module_of_each_rule_that_it_does_not_state() -> None:
    section = (ROOT / PAGE).read_text().partition("\n## Rules in the code\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (.*?) \| .* \| `(.*)` \|$", section, re.M)
    listed = {(number, module) for cell, module in rows for number in numbers_in(cell)}
    assert listed and listed == {(number, path) for number, path in stated_rules() if path != PAGE}


def test_every_cited_rule_exists() -> None:
    files = [path for top in ("agent", "deploy", "food", "tests") for path in (ROOT / top).rglob("*") if path.is_file()]
    prose = {path: path.read_text() for path in files if path.suffix == ".md"}
    sources = [path for path in files if path.suffix in ("", ".py", ".pml", ".sh", ".toml")]
    prose |= {path: comments(path.read_text(errors="replace")) for path in sources}
    assert sum(len(NUMBER.findall(text)) for text in prose.values()) > 500
    assert {path: found for path, text in prose.items() if (found := dangling_citations(text))} == {}


def test_a_citation_of_no_rule_is_found() -> None:
    source = '"{0}Rules W6 and W98.{0}"\nE97 = 1  {1} see T1, G96 and Z85\n'.format('""', "#")
    assert dangling_citations(comments(source)) == {"W98", "G96"}
