"""Follows a page of the handbook on a real cluster, as a new user would."""

from __future__ import annotations

import re
from pathlib import Path

from cluster.operations import Cluster
from lab import layout
from lab.clone import COMMAND_S
from support.handbook import section_of

PROMPT = "n1# "


class Reader:
    """Types the commands of a page's section, word for word, and compares what they print with what the page shows.

    The line before a code block says where it runs: on all nodes if it contains "every node", on the client host if it
    contains "checkout" or "witness's host", and otherwise on n1. Python programs are skipped, because test_examples.py
    runs them.
    """

    def __init__(self, cluster: Cluster, checkout: Path):
        self.cluster, self.checkout = cluster, checkout

    def follow(self, page: str, heading: str) -> None:
        """Run the code blocks below a heading. `page` is a path from the repository's root."""
        blocks = code_blocks((self.checkout / page).read_text(), heading)
        assert blocks, f"{page} has no commands below {heading}"
        for before, code in ((before, code) for before, language, code in blocks if language != "python"):
            for host in self.hosts(before):
                if PROMPT in code:
                    self.compare(host, code)
                else:
                    self.run(host, code)

    def hosts(self, before: str) -> list[str]:
        """Return the hosts on which to run the code block that follows this line."""
        if "every node" in before:
            return list(self.cluster.lab.nodes)
        return [layout.CLIENT if "checkout" in before or "witness's host" in before else "n1"]

    def compare(self, host: str, code: str) -> None:
        for step in code.removeprefix(PROMPT).split(f"\n{PROMPT}"):
            self.cluster.settle()
            command, *printed = self.here(step).splitlines()
            assert_shown(printed, self.run(host, f"exec 2>&1; {command}"))  # pcs prints its result to stderr

    def run(self, host: str, code: str) -> str:
        code = code.replace("_VERSION_all.deb", "_*_all.deb")  # the checkout has one build
        print(f"{host}# {code}")
        argv = ["env", "--chdir", str(self.checkout), "bash", "-ec", code]
        return self.cluster.lab.run(host, argv, timeout_s=COMMAND_S).stdout

    def here(self, text: str) -> str:
        """Swap this cluster's primary with n2, which is the primary on the pages."""
        primary = self.cluster.primary()
        names = {"n2": primary, primary: "n2"}
        return re.sub(r"\bn\d\b", lambda found: names.get(found[0], found[0]), text)


def code_blocks(text: str, heading: str) -> list[tuple[str, str, str]]:
    """Return (preceding line of text, language, code) for each code block of a section, also inside list items."""
    section = section_of(text, heading)
    found = re.findall(r"([^\n]*)\n+ *```(\w*)\n(.*?)\n( *)```", section, re.S)
    return [(before, language, re.sub(f"(?m)^{indent}", "", code)) for before, language, code, indent in found]


def assert_shown(printed: list[str], shown: str) -> None:
    """Assert that a command's output has each line that a page prints, apart from the numbers."""
    assert not {*map(general, printed)} - {*map(general, shown.splitlines()), "  …"}, shown


def general(line: str) -> str:
    """Normalize a line: replace IDs and numbers with 0, and strip trailing spaces."""
    return re.sub(r"\b([0-9a-f]{8,}|\d+)\b", "0", line).rstrip()
