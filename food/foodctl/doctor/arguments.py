"""The arguments of `foodctl doctor`. They are apart from command.py, which only this command should load."""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands


def add_commands(commands: Commands) -> None:
    doctor = commands.add(
        "doctor",
        _run,
        "Checks the cluster's configuration, and prints one line for each finding, with the command that fixes it. "
        "Exits with 1 during an outage, or if a finding endangers data or failover. Run it as root on a node; it "
        "changes nothing.",
    )
    doctor.add_argument(
        "--pause",
        action="store_true",
        help="also estimate how long the loss of each node would stop writes, and name settings that shorten it",
    )


def _run(options: argparse.Namespace) -> int:
    from food.foodctl.doctor.command import do_doctor

    return do_doctor(options)
