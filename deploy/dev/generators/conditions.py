"""Generate the reference page of conditions from the catalog."""

from __future__ import annotations

import re

from food.conditions.catalog import Code
from food.conditions.entry import Entry, Kind
from generators import markdown

INTRODUCTION = """\
food reports these conditions in the node attribute `food-state`, in `foodctl status`, `check` and `doctor`, in the
metrics and in the log.

Programs should decide by a condition's code, because messages may be reworded. Each meaning begins with the words by
which you can recognize the message, in which capitals stand for values. The message that food reports goes on with the
remedy, if there is one that can work at that time.

Any condition that stops the primary's writes is reported as critical, whatever its severity here.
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


def meaning(entry: Entry) -> str:
    """Return an entry's message without its remedy, followed by its explanation."""
    explanation = markdown.from_handbook_root(entry.doc)
    if entry.message.startswith("{detail}"):  # the reporting process supplies the words
        return explanation
    message = re.sub(r"\{(\w+)\}", lambda name: name[1].upper(), OPTIONAL.sub("", entry.message)).replace("`", "")
    return f"`{message}`. {explanation}".rstrip()


def reference_page() -> str:
    sections: dict[str, list[tuple[str, str, str]]] = {}
    for code in Code:
        entry = code.value
        row = (f"`{code}`", entry.severity.name.lower(), meaning(entry))
        sections.setdefault(TITLES.get(entry.kind, DEFAULT_TITLE), []).append(row)
    blocks = [INTRODUCTION]
    for title, rows in sections.items():
        blocks += [f"## {title}", markdown.table(("code", "severity", "meaning"), rows)]
    return markdown.page("Conditions", "food/conditions/catalog.py", *blocks)
