"""The command `foodctl doctor`, and its part of `foodctl collect`."""

from __future__ import annotations

import argparse
import json
import sys

from food.client.errors import Unavailable
from food.client.text import printable
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.doctor.checks.suggestions import suggestions
from food.foodctl.doctor.estimate.failover_time import application_timeouts
from food.foodctl.doctor.estimate.pause import estimate_pause
from food.foodctl.facts.gather import gather_facts
from food.foodctl.interface import print_text
from food.pacemaker.checks.finding import DANGER, Finding

ENDANGERED = 1
LINE_CHARS_MAX = 4_000


def do_doctor(options: argparse.Namespace) -> int:
    facts = gather_facts(options.id, options.timeout)
    findings = run_checks(facts, include_host=True)
    safe = all(finding.level != DANGER for finding in findings)
    if options.output == "json":
        pause = estimate_pause(facts).as_json()
        pause["timeouts"] = [timeouts.as_json() for timeouts in application_timeouts(facts)]
        document = {"safe": safe, "findings": [finding._asdict() for finding in findings], "pause": pause}
        print_text(json.dumps(document | {"suggestions": [one._asdict() for one in suggestions(facts)]}))
    else:
        is_terminal = sys.stdout and sys.stdout.isatty()  # a script or cron may take any output for a finding
        if findings:
            print_text(as_text(findings).removesuffix("\n"))
        elif is_terminal:
            print_text("No problems found.")
        if is_terminal or options.pause:
            for suggestion in suggestions(facts):
                print_text(printable(suggestion.line(), LINE_CHARS_MAX))
        if options.pause:
            lines = estimate_pause(facts).lines()
            lines += [line for timeouts in application_timeouts(facts) for line in timeouts.lines()]
            for line in lines:
                print_text(printable(line, LINE_CHARS_MAX))
    return 0 if safe else ENDANGERED


def as_text(findings: list[Finding]) -> str:
    return "".join(f"{printable(finding.line(), LINE_CHARS_MAX)}\n" for finding in findings)


def report() -> str:
    """Return the findings for all food resources as text for `foodctl collect`, or why they cannot be gathered."""
    try:
        return as_text(run_checks(gather_facts(None), include_host=True)) or "no findings"
    except Unavailable as error:
        return str(error)
