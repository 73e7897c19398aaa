"""Generate the reference page of conditions from the catalog."""

from __future__ import annotations

import re

from food.conditions.catalog import Code
from food.conditions.entry import Entry, Kind
from generators import markdown

INTRODUCTION = """\
`foodctl status`, `check`, `doctor`, the log and the node attribute `food-state` report a condition as a message. The
JSON output, the attribute `food-problems` and the metrics have its code. Programs should decide by the code, because
messages may be reworded.

To look up a message, search for its first words, without names and numbers. The remedy is only in the message itself.
A few messages have no fixed words, so take their code from `foodctl status --output json`.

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
    if entry.message == "{detail}":  # the reporting process supplies the words
        return explanation
    template = OPTIONAL.sub("", re.sub(r"^\{detail\}", "…", entry.message))
    message = re.sub(r"\{(\w+)\}", lambda name: name[1].upper(), template).replace("`", "")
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
