"""`foodctl status`, `history` and `check`."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING

from food.client.channels import STATUS_WAIT_S
from food.client.defaults import TIMEOUT_S
from food.client.endpoints import PACEMAKER_CIB
from food.client.status import Status
from food.conditions.catalog import Condition
from food.foodctl.arguments import Commands, add_stale_option
from food.foodctl.endpoints import has_named_endpoints, is_deleted
from food.foodctl.health.evaluation import CRITICAL, LEVEL_NAMES, UNKNOWN, Health, evaluate_status, probe, summary
from food.foodctl.health.status_text import describe
from food.foodctl.interface import NOT_FOUND, UNAVAILABLE, as_json, make_client, print_result, print_text
from food.foodctl.members import DOCTOR_HINT
from food.foodctl.messages import warn
from food.foodctl.status.history import describe_history, read_history, row_as_json

if TYPE_CHECKING:
    from food.foodctl.doctor.diagnosis import Diagnosis

CHECK_S = 5.0  # default timeout of `check`; monitoring systems usually wait 10 s
WATCH_S = 1.0
CLEAR = "\x1b[H\x1b[J"


def add_commands(commands: Commands) -> None:
    status = commands.add(
        "status",
        do_status,
        "Shows each member's role, epoch (Raft term), log position, lag, promotion score and time in its role, "
        "and whether a failover would work.",
        example="--watch",
    )
    status.add_argument("--watch", action="store_true", help="refresh every second, until Ctrl-C")
    history = commands.add(
        "history",
        do_history,
        "Shows each recent promotion, pause or refusal of writes, and time on one disk: when, how long, and why. Also"
        " shows who has changed users or members, restored keys, or deleted a range of keys.",
    )
    add_stale_option(history)
    history.add_argument("--all", action="store_true", help="with --output json: all rows, not only the promotions")
    commands.add(
        "check",
        do_check,
        "Prints one line for monitoring systems, with the exit codes of Nagios: 0 (OK); 1 (WARNING) if food "
        "serves but is degraded, for example by a missing member; 2 (CRITICAL) if no primary serves, commits are "
        "stalled, an unfinished restore blocks requests, the quota is reached, the primary's disk is full or a "
        "certificate has expired; 3 (UNKNOWN).",
    )


def do_status(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        while options.watch:  # until Ctrl-C, which is not an error here
            try:
                status = client.status(everybody=True)
                if not _show_status(options, status, clear=sys.stdout.isatty() and options.output == "text"):
                    return 0
                time.sleep(WATCH_S)
            except KeyboardInterrupt:
                return 0
        status = client.status(everybody=True)
    diagnosis = _diagnosis(options) if options.output == "text" else None
    _show_status(options, status, diagnosis.causes(status, serves=bool(status.leader)) if diagnosis else [])
    if status.nodes:
        return 0 if status.leader else NOT_FOUND
    if options.output == "text":
        warn(_no_answer_message(status))
    return UNAVAILABLE


def _no_answer_message(status: Status) -> str:
    """Return the error message for a status query that no node answered."""
    reasons = (f"{one}: {status.failed[one]}" if one in status.failed else one for one in status.answers)
    return "no node answered: " + "; ".join(reasons)


def _show_status(
    options: argparse.Namespace, status: Status, causes: Sequence[Condition] = (), *, clear: bool = False
) -> bool:
    """Print the status, and return False if the reader has closed the pipe."""
    if options.output == "json":
        whole = {**summary(status), "leader": status.leader, "answers": status.answers}
        if not status.nodes:
            whole |= {"error": _no_answer_message(status), "code": UNAVAILABLE}
        return print_text(json.dumps(as_json(whole)))
    first, *rest = describe(status, causes).split("\n")
    text = "\n".join([_colorize(first, evaluate_status(status).level), *rest])
    return print_text(f"{CLEAR}{time.strftime('%H:%M:%S')}  {text}" if clear else text)


def _colorize(text: str, level: int) -> str:
    """Color text green, yellow or red by health level, if stdout is a terminal and NO_COLOR is not set."""
    if not (sys.stdout and sys.stdout.isatty()) or os.environ.get("NO_COLOR"):
        return text
    return f"\x1b[{(32, 33, 31, 31)[level]}m{text}\x1b[0m"


def do_history(options: argparse.Namespace) -> int:
    options.timeout = options.timeout or TIMEOUT_S  # whoever looks into an outage should not wait for failover_s
    with make_client(options) as client:
        if options.output == "json" and not options.all:
            print(json.dumps([promotion._asdict() for promotion in client.history(stale=options.stale)]))
            return 0
        rows = read_history(client, stale=options.stale)
    print(json.dumps([*map(row_as_json, rows)]) if options.output == "json" else describe_history(rows))
    return 0


def do_check(options: argparse.Namespace) -> int:
    """Print a one-line health report, and return the Nagios exit code."""
    options.timeout = options.timeout or CHECK_S
    diagnosis, causes = _diagnosis(options), []
    with diagnosis.overlapping(options.timeout + STATUS_WAIT_S) if diagnosis else nullcontext():
        health = probe(lambda: make_client(options))
    if health.level == UNKNOWN and not has_named_endpoints(options) and is_deleted(options.id):
        health = Health(CRITICAL, "the clone was deleted from Pacemaker: create it again with the same name")
    elif diagnosis and (causes := diagnosis.causes(health.status, serves=health.serves)):
        health = health.with_causes(causes)
    elif health.level == CRITICAL and health.status and not health.status.nodes:
        health = health._replace(text=f"{health.text}; {DOCTOR_HINT}")
    fields = {"level": LEVEL_NAMES[health.level], "text": health.text, **health.perfdata}
    fields |= {"only_witness": True} if health.only_witness else {}
    fields |= {"allows_restart": True} if health.allows_restart else {}
    print_result(options, health.line(), fields | ({"causes": [str(cause.code) for cause in causes]} if causes else {}))
    return health.level


def _diagnosis(options: argparse.Namespace) -> Diagnosis | None:
    """Return a `Diagnosis`, which asks the local Pacemaker why food is down, or None if that is not possible.

    It needs root on a cluster node. The result is also None if endpoints were specified, because they may belong to
    another cluster.
    """
    if has_named_endpoints(options) or os.geteuid() != 0 or not os.path.exists(PACEMAKER_CIB):
        return None
    from food.foodctl.doctor.diagnosis import Diagnosis  # a dozen modules, which other commands need not load

    return Diagnosis(options.id)
