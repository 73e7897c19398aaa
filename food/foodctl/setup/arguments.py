"""The arguments of `foodctl setup`. They are apart from command.py, which only this command should load."""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands, duration
from food.foodctl.interface import SETUP_S

FENCE_S_MAX = 600


def add_commands(commands: Commands) -> None:
    setup = commands.add(
        "setup",
        _run,
        "Creates the clone with the settings for production, or adds what an existing one lacks. It shows its plan "
        "and asks, and refuses a cluster in which the doctor would still find a danger. It applies the whole plan or "
        f"nothing, waits for up to {SETUP_S:g} s or --timeout until a failover would work, and lists what is left to "
        "do. Run it as root on a node, also again after an interruption. --id names the resource (default: the only "
        "one, or food).",
        example="etcd_port=2379",
    )
    setup.add_argument(
        "parameters",
        nargs="*",
        metavar="NAME=VALUE",
        help="a resource parameter; an empty value unsets it. Turning etcd_port on also sets etcd_local=group, unless "
        "you give etcd_local",
    )
    setup.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    setup.add_argument("--dry-run", action="store_true", help="only show the plan")
    setup.add_argument(
        "--allow-restart", action="store_true", help="with --yes: permit a change that restarts food on all nodes"
    )
    setup.add_argument(
        "--fence-s",
        type=duration(FENCE_S_MAX),
        metavar="SECONDS",
        help="how long the fence device takes to turn a node off, which determines failover_s and the fencing delay "
        "of two nodes (default: 3, and 5 until it reports success; with sbd, its msgwait)",
    )
    setup.add_argument(
        "--shorten-delay",
        action="store_true",
        help="also lower fencing delays and failover_s if they are longer than the fence device needs",
    )


def _run(options: argparse.Namespace) -> int:
    from food.foodctl.setup.command import do_setup

    return do_setup(options)
