"""The question that a command asks before it changes the cluster."""

from __future__ import annotations

import argparse
import sys

from food.client.errors import Refused


def confirm(options: argparse.Namespace, question: str) -> None:
    """Ask the operator on the terminal, unless --yes was given. Raise Refused if the answer is not yes.

    The question goes to standard error, so that standard output stays valid JSON. A pipe cannot answer, because it may
    hold a backup or the rest of a script.
    """
    if options.yes:
        return
    if sys.stdin is None or not sys.stdin.isatty():
        raise Refused("nothing was changed: standard input is not a terminal, so add --yes to confirm")
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.buffer.readline().strip().lower() not in (b"y", b"yes"):
        raise Refused("nothing was changed: the answer was not yes")
