"""Follows the cluster part of the handbook's tutorial, and compares the output with the page."""

from __future__ import annotations

import re
import shlex
import subprocess

import pytest
from cluster import takeovers
from cluster.operations import Cluster
from cluster.page_reader import PROMPT, Reader, assert_shown, code_blocks
from lab import Lab
from support.marks import only_long
from support.paths import ROOT

pytestmark = pytest.mark.cluster

PAGE = "deploy/handbook/tutorial.md"
LAB = "tutorial-tests"  # not the page's default name, which a developer's own lab may have


def normalize(output: str) -> str:
    """Remove what differs between runs: node names, times and column widths."""
    output = re.sub(r"\bn\d\b", "NODE", output)
    output = re.sub(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d", "…", output)
    output = re.sub(r", at \S+ Revision", ", at ADDRESS. Revision", output)  # a socket's path if n1 is the primary
    output = re.sub(r"NODE (not yet|\d+ s ago)", "NODE AGE", output)  # of the scrubber's last check
    output = output.replace(", and was fenced", "")  # the history adds that a few seconds later
    output = re.sub(r"read_s=\S+", "read_s=0", output)
    return re.sub(r"(?<=\S) +", " ", output)


class TutorialReader(Reader):
    """A reader that accepts any node names in the output, because Pacemaker chooses the first primary."""

    def compare(self, host: str, code: str) -> None:
        for step in code.removeprefix(PROMPT).split(f"\n{PROMPT}"):
            self._settle_unless_a_node_is_off()
            command, _, printed = step.partition("\n")
            assert_shown(normalize(printed).splitlines(), self.run(host, command))

    def run(self, host: str, code: str) -> str:
        if code.startswith("deploy/lab"):
            self._settle_unless_a_node_is_off()
            return type_on_this_machine(code)
        return normalize(super().run(host, f"exec 2>&1; {code}"))  # pcs prints its progress to stderr

    def hosts(self, before: str) -> list[str]:
        return ["n1"]

    def _settle_unless_a_node_is_off(self) -> None:
        if self.cluster.on() == list(self.cluster.hosts):
            self.cluster.settle()
            takeovers.wait_takeover_ready(self.cluster)


def type_on_this_machine(code: str, stdin: str = "") -> str:
    """Run lines of `deploy/lab` commands, and return the output of the last one."""
    commands = [shlex.split(line) for line in code.splitlines()]
    assert commands and all(argv[0] == "deploy/lab" for argv in commands)
    for program, *arguments in commands:
        argv = [program, "--name", LAB, *arguments]
        output = subprocess.run(argv, cwd=ROOT, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout
    return output


@only_long
def test_the_tutorial_leads_through_two_failovers() -> None:
    page = (ROOT / PAGE).read_text()
    headings = re.findall(r"^## (.*)$", page, re.M)
    code = {heading: "\n".join(block[2] for block in code_blocks(page, heading)) for heading in headings}
    start, clean_up = (heading for heading in headings if code[heading].startswith("deploy/lab"))
    create, write, move, power_off, power_on = headings[headings.index(start) + 1 : headings.index(clean_up)]
    checked = sum(code[heading].count(PROMPT) for heading in (create, write, move, power_off, power_on))
    assert checked == page.count(f"\n{PROMPT}"), "the page has commands for a node while there is no cluster"
    try:
        assert type_on_this_machine(code[start], stdin="uname -n\n") == "n1\n"
        cluster = Cluster(Lab.attach(LAB))
        reader = TutorialReader(cluster, ROOT)
        reader.follow(PAGE, create)
        reader.follow(PAGE, write)
        first_primary = cluster.primary()
        reader.follow(PAGE, move)
        assert cluster.primary() != first_primary
        reader.follow(PAGE, power_off)
        assert cluster.wait_primary_not("n2") == "n1"
        cluster.sh("n1", "crm_resource --wait")  # the page says to repeat crm_mon, which first shows a pending monitor
        reader.follow(PAGE, power_on)
        assert not cluster.failures()
    finally:
        type_on_this_machine(code[clean_up])
