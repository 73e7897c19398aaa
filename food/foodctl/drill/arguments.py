"""The arguments of `foodctl drill`. They are apart from the command's code, which is slow to load."""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands


def add_commands(commands: Commands) -> None:
    drill = commands.add(
        "drill",
        _drill,
        "Tests this node's fence device, and measures a failover. THE MACHINE IS TURNED OFF, as in a crash. It refuses "
        "unless a failover would work, and asks. It then moves the primary here, freezes Corosync, Pacemaker and food, "
        "and waits to be fenced, until Pacemaker gives up, or for --timeout. If the machine stays "
        "on, it says what to do, and exits with 1. Run it as root, on one node at a time.",
        example="--result",
        on_node=True,
    )
    mode = drill.add_mutually_exclusive_group()
    mode.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    mode.add_argument(
        "--result",
        action="store_true",
        help="after the reboot: print the result. Exit with 0 if the drill passed and the settings cover its times, "
        "and otherwise with 1. On a terminal, it then offers the plan of `foodctl setup`, which does not change the "
        "exit code",
    )
    mode.add_argument(
        "--clear",
        action="store_true",
        help="delete this node's result, such as a failure that you have repaired and tested in another way",
    )


def _drill(options: argparse.Namespace) -> int:
    from food.foodctl.drill.command import do_drill

    return do_drill(options)
