"""The command line of `food witness`."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from food.client.client import Client
from food.client.endpoints import is_listening
from food.client.errors import FoodError, Unavailable
from food.client.target import Target
from food.shared.empty_arguments import named_path
from food.shared.files.private_output import make_stdout_private
from food.shared.logger import escape_control_chars
from food.shared.parameters import Integer, numeric_address
from food.shared.security.witness_file import WitnessFile, describe_ambiguous_host, split_address
from food.shared.security.witness_line import format_line
from food.witness import clusters, server
from food.witness.directory import Directory

DIRECTORY = Path("/var/lib/food-witness")  # as in deploy/food-witness.service
PORT = 10_001  # the port of food's clients, which the firewalld service food-client opens
PORTS = Integer(server.CLIENT_PORT_OFFSET + 1, 65_535)
TIMEOUT_S = 30.0
COLUMNS = ("NAME", "WITNESS ID", "CLUSTER ID", "MEMBERSHIP", "COMMIT INDEX", "CLAIMED BY", "LAST CONTACT")
ADD_HELP = (
    "Add a cluster unless it exists, and print the line that `foodctl witness` asks for on its nodes. If the output is"
    " not a terminal, print the nodes' witness file instead."
)
LINE_ADVICE = "The line holds a secret key. On each node, run `foodctl witness` as root, and paste it at the prompt."
OTHER_NAME_ADVICE = "If you meant an existing one, `food witness list` shows its name."
FILE_ADVICE = "The output holds a secret key. On each node, run `foodctl witness` as root with it as standard input."


def parser() -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(
        prog="food witness",
        description="Run a witness for two-node clusters, and manage its clusters"
        " (handbook/guides/members.md#manage-the-witness).",
        epilog="Example: food witness add shop1 --address witness.example",
        allow_abbrev=False,
    )
    commands = result.add_subparsers(dest="command", required=True, metavar="COMMAND")
    for name, run, text in (
        ("serve", _serve, "Run the witness. DIR is created if it does not exist."),
        ("add", _add, ADD_HELP),
        ("list", _list, "Show each cluster's record, and when one of its nodes last called."),
        ("remove", _remove, "Remove a cluster. If it still uses this witness, it can no longer fail over."),
    ):
        command = commands.add_parser(name, help=text, description=text, allow_abbrev=False)
        command.set_defaults(run=run, parser=command)
        text = "the witness's directory (default: %(default)s, that of the unit food-witness)"
        command.add_argument("directory", metavar="DIR", nargs="?", type=named_path, default=DIRECTORY, help=text)
        if name in ("add", "remove"):
            command.add_argument("name", metavar="NAME", help="your name for the cluster")
        if name == "add":
            text = "where the cluster's nodes reach this witness (default port: the one that it listens on)"
            command.add_argument("--address", metavar="HOST[:PORT]", required=True, help=text)
        if name == "serve":
            command.add_argument("--port", default=str(PORT), help="the TCP port (default: %(default)s)")
            command.add_argument("--listen", metavar="ADDRESS", help="listen only on this IP address (default: all)")
    return result


def main(argv: Sequence[str]) -> int:
    # In a single pass, argparse would take DIR for NAME if an option stands between the two.
    chosen, _ = parser().parse_known_args(argv)
    arguments = list(argv)
    arguments.remove(chosen.command)
    args = chosen.parser.parse_intermixed_args(arguments)
    try:
        args.run(Directory(args.directory), args)
    except (FoodError, OSError, ValueError) as error:
        print(f"food witness: {error}", file=sys.stderr)
        return 1
    return 0


def _serve(directory: Directory, args: argparse.Namespace) -> None:
    address = None if args.listen is None else str(numeric_address("--listen", args.listen))
    server.serve(directory, address, int(PORTS("--port", args.port) or 0))


def _add(directory: Directory, args: argparse.Namespace) -> None:
    host, port = split_address(args.address)
    if ambiguity := describe_ambiguous_host(host):
        raise ValueError(ambiguity)
    make_stdout_private("food witness")
    with _connect(directory) as client:
        added = clusters.add(client, directory, args.name)
        port = port or _listening_port(client)
        has_others = len(clusters.list_all(client)) > 1
    file = WitnessFile(added.witness, host, port, added.keys)
    print(f"{format_line(file)}\n" if sys.stdout.isatty() else file.format(), end="", flush=True)
    if not added.is_new:
        print(
            f"food witness: the name {args.name} is in use, and this is that cluster's key. Give it only to that"
            " cluster's nodes, and add any other cluster under a new name",
            file=sys.stderr,
        )
    elif sys.stderr.isatty():
        if has_others:  # a mistyped name would otherwise pass for that of a running cluster
            print(f"{args.name} is a new cluster. {OTHER_NAME_ADVICE}", file=sys.stderr)
        print(LINE_ADVICE if sys.stdout.isatty() else FILE_ADVICE, file=sys.stderr)


def _list(directory: Directory, args: argparse.Namespace) -> None:
    with _connect(directory) as client:
        listed, primary = clusters.list_all(client), client.status().primary
    contacts_s = primary.witness_contacts if primary else {}
    rows = [COLUMNS, *((*_row(cluster), _describe_contact(contacts_s.get(cluster.witness))) for cluster in listed)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def _describe_contact(age_s: int | None) -> str:
    return "none since the witness started" if age_s is None else f"{age_s} s ago"


def _row(cluster: clusters.Cluster) -> tuple[str, ...]:
    record = cluster.record
    if record is None or not record.cluster:
        return cluster.name, cluster.witness, "(unreadable)" if record is None else "(unused)", "-", "-", "-"
    claimant = f"{record.claimant_node} (store {record.claimant})" if record.claimant else "-"
    cells = cluster.name, cluster.witness, record.cluster, str(record.number), str(record.commit), claimant
    return tuple(map(escape_control_chars, cells))  # the cluster wrote them


def _remove(directory: Directory, args: argparse.Namespace) -> None:
    with _connect(directory) as client:
        cluster = clusters.remove(client, args.name)
    print(f"removed {cluster.name} (witness ID {cluster.witness})")


def _connect(directory: Directory) -> Client:
    if directory.path.is_dir() and not os.access(directory.path, os.X_OK):
        raise PermissionError(f"{directory.path} belongs to another user: run this command as that user, or as root")
    if not is_listening(str(directory.client_socket)):
        remedy = (
            "run this command on the witness's host, which is none of the cluster's nodes. If this is that host, start"
            f" the witness with `systemctl enable --now food-witness`, or with `food witness serve {directory.path}`"
        )
        raise Unavailable(f"no witness is running in {directory.path}: {remedy}")
    return Client._for_target(Target([str(directory.client_socket)]), TIMEOUT_S)


def _listening_port(client: Client) -> int:
    primary = client.status().primary
    if primary is None or not primary.primary_endpoint:
        raise Unavailable("the witness does not report its port: run this command again")
    return int(primary.primary_endpoint.rpartition(":")[2])
