"""Warn when a prefix on the command line looks like a wildcard pattern."""

from __future__ import annotations

import argparse

from food.client.text import display_text
from food.foodctl.interface import argument_bytes
from food.foodctl.messages import warn


def warn_about_wildcards(options: argparse.Namespace) -> None:
    """Warn of each key prefix on the command line that contains `*`, which is not a wildcard.

    It is not an error, because keys may contain that character.
    """
    for prefix in _prefixes(options):
        if "*" in prefix:
            literal, meant = (
                display_text(argument_bytes(prefix)),
                display_text(argument_bytes(prefix.partition("*")[0])) if prefix[0] != "*" else "''",
            )
            warn(
                f"* is not a wildcard: the prefix {literal} matches only keys that contain the * itself."
                f" The prefix {meant} matches whatever follows"
            )


def _prefixes(options: argparse.Namespace) -> list[str]:
    """Return all key prefixes on the command line.

    These are the values of --without, the PREFIX argument unless --exact is given, and the KEY argument with --prefix.
    """
    prefixes: list[str] = [*getattr(options, "without", ())]
    match getattr(options, "prefix", None):
        case True:
            prefixes.append(options.key)
        case str(prefix) if not getattr(options, "exact", False):
            prefixes.append(prefix)
    return prefixes
