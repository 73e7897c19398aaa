"""Follows the cluster part of the handbook's tutorial, and compares the output with the page."""

from __future__ import annotations

import itertools
import re
import shlex
import subprocess

import pytest
from cluster.operations import Cluster
from cluster.page_reader import PROMPT, Reader, code_blocks
from lab import Lab
from support.marks import only_long
from support.paths import ROOT

pytestmark = pytest.mark.cluster

PAGE = "deploy/handbook/tutorial.md"
LAB = "tutorial-tests"  # not the page's default name, which a developer's own lab may have


def normalize(output: str) -> str:
    """Remove what differs between runs: node names, times, column widths, and how Pacemaker words a failed action."""
    output = re.sub(r"\bn\d\b", "NODE", output)
    output = re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "…", output)
    output = re.sub(r"(?m)^.*food.asyncmon.*(Simulated failure).*$", r"\1", output)
    output = re.sub(r", at \S+ Revision", ", at ADDRESS. Revision", output)  # a socket's path if n1 is the primary
    output = re.sub(r"NODE (not yet|\d+ s ago)", "NODE AGE", output)  # of the scrubber's last check
    output = re.sub(r"read_s=\S+", "read_s=0", output)
    return re.sub(r"(?<=\S) +", " ", output)


class TutorialReader(Reader):
    """A reader that accepts any node names in the output, because Pacemaker chooses each new primary."""

    def here(self, text: str) -> str:
        command, newline, output = text.partition("\n")
        return super().here(command) + newline + normalize(output)

    def run(self, host: str, code: str) -> str:
        return normalize(super().run(host, f"exec 2>&1; {code}"))  # pcs prints its progress to stderr


def type_on_this_machine(heading: str, stdin: str = "") -> str:
    """Run the `deploy/lab` commands of a section, and return the output of the last one."""
    blocks = code_blocks((ROOT / PAGE).read_text(), heading)
    commands = [shlex.split(line) for _, _, code in blocks for line in code.splitlines()]
    assert commands and all(argv[0] == "deploy/lab" for argv in commands)
    for program, *arguments in commands:
        argv = [program, "--name", LAB, *arguments]
        output = subprocess.run(argv, cwd=ROOT, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout
    return output


@only_long
def test_the_tutorial_leads_through_two_failovers() -> None:
    page = (ROOT / PAGE).read_text()
    headings = re.findall(r"^## (.*)$", page, re.M)
    code = {heading: "".join(block[2] for block in code_blocks(page, heading)) for heading in headings}
    start, clean_up = (heading for heading in headings if code[heading].startswith("deploy/lab"))
    sections = headings[headings.index(start) + 1 : headings.index(clean_up)]
    checked = sum(code[heading].count(PROMPT) for heading in sections)
    assert checked == page.count(f"\n{PROMPT}"), "the page has commands for a node while there is no cluster"
    try:
        assert type_on_this_machine(start, stdin="uname -n\n") == "n1\n"
        cluster = Cluster(Lab.attach(LAB))
        reader, primaries = TutorialReader(cluster, ROOT), []
        for heading in filter(code.get, sections):
            reader.follow(PAGE, heading)
            primaries.append(cluster.primary())
        assert sum(before != after for before, after in itertools.pairwise(primaries)) == 2
        assert not cluster.failures()
    finally:
        type_on_this_machine(clean_up)
