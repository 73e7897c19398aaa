"""The protocol's numbered rules. protocol.md states most of them, and lists the modules that state the others."""

from __future__ import annotations

import functools
import re

from support.paths import ROOT

PAGE = "deploy/handbook/internals/protocol.md"


@functools.cache
def stated_rules() -> list[tuple[str, str]]:
    """Return the number of each rule, with the path of the file that states it."""
    rules = [(number, PAGE) for number in re.findall(r"^\*\*([A-Z]\d+)\.\*\* ", (ROOT / PAGE).read_text(), re.M)]
    for module in (*ROOT.glob("food/**/*.py"), *ROOT.glob("agent/*.py")):
        numbers = re.findall(r"^Rule ([A-Z]\d+)\. ", module.read_text(), re.M)
        rules += [(number, str(module.relative_to(ROOT))) for number in numbers]
    return rules
