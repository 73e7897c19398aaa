"""The arguments of `foodctl witness`, `setup`, `doctor`, `switchover`, `restart` and `reinit`.

They are apart from the commands' code, which is slow to load, and so is imported only by the command that runs.
"""

from __future__ import annotations

import argparse

from food.foodctl.arguments import Commands, duration
from food.foodctl.interface import REINIT_S, RESTART_S, SETUP_S
from food.pacemaker.facts.limits import FENCE_S_MAX
from food.shared.empty_arguments import not_empty
from food.shared.security.witness_file import DEFAULT_PATH


def add_setup(commands: Commands) -> None:
    witness = commands.add(
        "witness",
        _witness,
        "Gives this node access to its witness. It reads the output of `food witness add` from a prompt or standard "
        "input, tries the witness, and writes the witness file. It asks before it replaces another witness's file. "
        "Run it as root on both nodes.",
        refused=("--endpoints", "--key-file"),
        on_node=True,
    )
    witness.add_argument(
        "--to", type=not_empty, default=DEFAULT_PATH, metavar="FILE", help="the file to write (default: %(default)s)"
    )
    witness.add_argument("--yes", action="store_true", help="replace another witness's file without asking")
    setup = commands.add(
        "setup",
        _setup,
        "Creates the clone with the settings for production, or adds what an existing one lacks. A new clone gets "
        "the takeover wherever that is safe, and on two nodes the witness in /etc/food/witness. If that "
        "witness does not work, it creates a clone on two nodes only with the argument witness=. It shows its plan "
        "and asks, and refuses a cluster in which the doctor would still find a danger. It applies the whole plan or "
        f"nothing, waits for up to {SETUP_S:g} s or --timeout until a failover would work, and lists what is left to "
        "do. Run it as root on a node, also again after an interruption. It configures that node's cluster, and so "
        "refuses --endpoints and --key-file. --id names the resource (default: the only one, or food).",
        example="etcd_port=2379 etcd_cert=auto --mail ops@example.com",
        refused=("--endpoints", "--key-file"),
        on_node=True,
    )
    setup.add_argument(
        "parameters",
        nargs="*",
        metavar="NAME=VALUE",
        help="a resource parameter; an empty value unsets it, or declines a default, as in takeover_ms=",
    )
    setup.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    setup.add_argument("--dry-run", action="store_true", help="only show the plan, with the command for each step")
    setup.add_argument(
        "--allow-restart", action="store_true", help="with --yes: permit a change that restarts food or other resources"
    )
    setup.add_argument(
        "--fence-s",
        type=duration(FENCE_S_MAX, zero=True),
        metavar="SECONDS",
        help="how long the fence device takes to turn a node off, which determines failover_s and the fencing delay "
        "of two nodes (default: 3; with sbd, its msgwait). Its report may take 2 s longer. The cluster remembers the "
        "value until you give another one, or 0 to forget it. A drill's measurement replaces the default, but "
        "replaces this value only if it is longer",
    )
    setup.add_argument(
        "--mail",
        action="append",
        default=[],
        metavar="ADDRESS",
        help="mail each fault and each change of the primary to this address, and send a test mail now. Repeat the "
        "option for several addresses, which replace the earlier ones",
    )
    setup.add_argument(
        "--shorten-delay",
        action="store_true",
        help="also lower fencing delays and failover_s if they are longer than the fence device needs",
    )


def add_commands(commands: Commands) -> None:
    doctor = commands.add(
        "doctor",
        _doctor,
        "Checks the cluster's configuration, and prints one line for each finding, with the command that fixes it. "
        "Exits with 1 during an outage, or if a finding endangers data or failover. Run it as root on a node; it "
        "changes nothing. On a terminal, it also suggests a witness or the takeover if the cluster lacks them.",
        on_node=True,
    )
    doctor.add_argument(
        "--pause",
        action="store_true",
        help="also estimate how long the loss of each node would stop writes, and name settings that shorten it",
    )
    switchover = commands.add(
        "switchover",
        _switchover,
        "Asks Pacemaker to promote another node that is in sync, and waits until it serves and the resources that "
        "follow the primary have started there. If that node is catching up, it first waits for that. It leaves no "
        "constraint behind. Run it as root on a node.",
        example="n2",
        on_node=True,
    )
    switchover.add_argument(
        "node", nargs="?", type=not_empty, help="the new primary (default: any node that may be promoted)"
    )
    restart = commands.add(
        "restart",
        _restart,
        "Restarts food on one node at a time, and on the primary last, after a switchover. Before each step it waits "
        f"until all members are in sync and a failover would work, for up to {RESTART_S:g} s or --timeout. It stops at "
        "the first node that does not come back, and at any new condition or stopped resource. It leaves no "
        "constraint behind, and can be run again after an interruption. Run it as root on a node.",
        on_node=True,
    )
    restart.add_argument("nodes", nargs="*", metavar="node", help="restart only these nodes (default: all)")
    restart.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    reinit = commands.add(
        "reinit",
        _reinit,
        "Replaces this node's store with a new copy of the primary's data. It stops food here, moves the store into a "
        f"subdirectory set-aside-* of the data directory, and waits for up to {REINIT_S:g} s or --timeout until the "
        "new store has taken its place. If food cannot start here, as in standby, it only moves the store. Another "
        "node must be the primary, except in a split brain. It deletes no store, leaves no constraint behind, and "
        "can be run again after an interruption. Run it as root on that node.",
        example="n2",
        on_node=True,
    )
    reinit.add_argument("node", help="this node's name, which guards against running the command on the wrong node")
    reinit.add_argument(
        "--abandon-writes",
        action="store_true",
        help="continue even if the store may hold writes that the primary lacks; they then remain only in its files",
    )
    reinit.add_argument("--yes", action="store_true", help="do not ask before other resources stop with food")


def _witness(options: argparse.Namespace) -> int:
    from food.foodctl.setup.witness_command import do_witness

    return do_witness(options)


def _setup(options: argparse.Namespace) -> int:
    from food.foodctl.setup.command import do_setup

    return do_setup(options)


def _doctor(options: argparse.Namespace) -> int:
    from food.foodctl.doctor.command import do_doctor

    return do_doctor(options)


def _switchover(options: argparse.Namespace) -> int:
    from food.foodctl.switchover import do_switchover

    return do_switchover(options)


def _restart(options: argparse.Namespace) -> int:
    from food.foodctl.restart.command import do_restart

    return do_restart(options)


def _reinit(options: argparse.Namespace) -> int:
    from food.foodctl.reinit.command import do_reinit

    return do_reinit(options)
