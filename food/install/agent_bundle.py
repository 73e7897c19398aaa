"""Join agent/food and its modules into one self-contained program. agent/__init__.py has the rules for the modules."""

from __future__ import annotations

import re
from pathlib import Path

IMPORT = re.compile(r"^import \w+\n|^from agent\.(\w+) import (?:\([^)]*\)|.*)\n", re.MULTILINE)
PATH_SETUP = re.compile(r"^sys\.path\.insert\(.*\n", re.MULTILINE)  # only a checkout needs it


def bundle(directory: Path) -> str:
    """Return the agent's source, with each module pasted in place of its first import, and no import repeated."""
    included: set[str] = set()

    def include(statement: re.Match[str]) -> str:
        name = statement[1]
        if (name or statement[0]) in included:
            return ""
        included.add(name or statement[0])
        if not name:  # a module of the standard library
            return statement[0]
        source = IMPORT.sub(include, (directory / f"{name}.py").read_text("utf-8"))
        return f"# Start of agent/{name}.py\n{source}# End of agent/{name}.py\n"

    return IMPORT.sub(include, PATH_SETUP.sub("", (directory / "food").read_text("utf-8")))
