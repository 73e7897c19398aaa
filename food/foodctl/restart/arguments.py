"""The arguments of `foodctl restart`. They are apart from command.py, which only this command should load."""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands
from food.foodctl.interface import RESTART_S


def add_commands(commands: Commands) -> None:
    restart = commands.add(
        "restart",
        _run,
        "Restarts food on one node at a time, and on the primary last, after a switchover. Before each step it waits "
        f"until all members are in sync and a failover would work, for up to {RESTART_S:g} s or --timeout. It stops at "
        "the first node that does not come back. It leaves no constraint behind, and can be run again after an "
        "interruption. Run it as root on a node.",
    )
    restart.add_argument("nodes", nargs="*", metavar="node", help="restart only these nodes (default: all)")
    restart.add_argument("--yes", action="store_true", help="do not ask for confirmation")


def _run(options: argparse.Namespace) -> int:
    from food.foodctl.restart.command import do_restart

    return do_restart(options)
