"""The arguments of `foodctl switchover`. They are apart from switchover.py, which only this command should load."""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands


def add_commands(commands: Commands) -> None:
    switchover = commands.add(
        "switchover",
        _run,
        "Asks Pacemaker to promote another node that is in sync, and waits until it serves. It leaves no "
        "constraint behind. Run it as root on a node.",
        example="n2",
    )
    switchover.add_argument("node", nargs="?", help="the new primary (default: any node that may be promoted)")


def _run(options: argparse.Namespace) -> int:
    from food.foodctl.switchover import do_switchover

    return do_switchover(options)
