"""Generate the reference page of conditions from the catalog."""

from __future__ import annotations

import re

from food.conditions.catalog import Code
from food.conditions.entry import Kind, Severity
from generators import markdown

INTRODUCTION = """\
food reports these conditions in the node attribute `food-state`, in `foodctl status`, `check` and `doctor`, in the
metrics and in the log.

Each heading below is a condition's code. Programs should decide by the code, because messages may be reworded. In the
messages, words in capitals stand for values. A message omits its remedy at times when that remedy cannot
work.

A condition is a warning unless its entry gives another severity. Any condition that stops the primary's writes is
reported as critical.
"""
# A placeholder without a space before or after it stands for an optional clause, which brings its own separator.
OPTIONAL = re.compile(r"(?<=[a-z}])\{\w+\}|\{\w+\}(?=[a-z])")
DEFAULT_TITLE = "Conditions in `food-state`"
TITLES = {
    Kind.CONCLUSION: "Conclusions that `food-state` adds once they have lasted",
    Kind.PEER: "States of other nodes in `foodctl status`",
    Kind.FAILOVER: "Failover blockers",
    Kind.CLUSTER: "Causes that `foodctl` finds in Pacemaker",
}


def reference_page() -> str:
    sections: dict[str, list[str]] = {}
    for code in Code:
        entry = code.value
        message = re.sub(r"\{(\w+)\}", lambda name: name[1].upper(), OPTIONAL.sub("", entry.template)).replace("`", "")
        severity = "" if entry.severity is Severity.WARNING else f"Severity: {entry.severity.name.lower()}. "
        explanation = severity + markdown.from_handbook_root(entry.doc)
        sections.setdefault(TITLES.get(entry.kind, DEFAULT_TITLE), []).append(
            f"### `{code}`\n\n`{message}`\n\n{explanation}".rstrip()
        )
    blocks = (block for title, entries in sections.items() for block in (f"## {title}", *entries))
    return markdown.page("Conditions", "food/conditions/catalog.py", INTRODUCTION, *blocks)
