"""The command `foodctl witness`: read the output of `food witness add`, try the witness, and write the witness file.

Invariant: the file is replaced only with one that works, and another witness's file only with the operator's consent.
"""

from __future__ import annotations

import argparse
import os
import select
import sys
import termios
import tty
from xml.etree.ElementTree import ParseError

from food.client.errors import Refused, Unavailable
from food.conditions.catalog import Code
from food.foodctl.interface import confirm, print_result, standard_input
from food.foodctl.messages import warn
from food.foodctl.setup.witness import fetch_record, hosting_node
from food.pacemaker import cli
from food.pacemaker.facts import queries
from food.shared.files.durable import replace_file, sync_parent
from food.shared.files.text_file import decode_text
from food.shared.net.witness_host import find_witness_host
from food.shared.security.encryption_keys import KeyUnusable
from food.shared.security.witness_file import DEFAULT_PATH, FILE_BYTES_MAX, WitnessFile, read_witness_file
from food.shared.security.witness_line import parse_line

PASTE_PAUSE_S = 0.5  # a line break that is followed by more input within this time is part of a paste
CTRL_D = b"\x04"
CLUSTER_QUERY_S = 5.0
ON_BOTH_NODES = "Run `foodctl witness` on both cluster nodes instead"


def do_witness(options: argparse.Namespace) -> int:
    path = os.path.abspath(options.to)
    if path == DEFAULT_PATH and os.geteuid() != 0:
        raise Refused(f"only root can write {path}: run `sudo foodctl witness` on a node")
    is_for_this_node = os.path.dirname(path) == os.path.dirname(DEFAULT_PATH)  # elsewhere, it may be a copy to pass on
    if is_for_this_node and not cli.is_installed("cibadmin"):
        raise Refused(f"nothing was changed: this machine has no Pacemaker, so it is no cluster node. {ON_BOTH_NODES}")
    file = _read_input()
    fetch_record(file, "the pasted line")
    if is_for_this_node:
        _require_third_host(file)
    is_changed = _needs_writing(options, path, file)
    if is_changed:
        target = os.path.realpath(path)
        os.makedirs(os.path.dirname(target), 0o755, exist_ok=True)
        sync_parent(os.path.dirname(target))
        replace_file(target, file.format().encode(), 0o600, f"{target}.{os.getpid()}.new")
    lines = [
        f"The witness at {file.address} answers. {path} {'is written' if is_changed else 'needs no change'}.",
        "Both cluster nodes need this file. A clone that is set to use it needs nothing more.",
        f"Otherwise, run `foodctl setup` on one node. To add the witness to an existing clone, append witness={path}",
    ]
    print_result(options, lines, {"changed": is_changed, "file": path, "witness": file.id, "address": file.address})
    return 0


def _require_third_host(file: WitnessFile) -> None:
    """Raise Refused if the witness runs on this machine, or on a node of a running two-node cluster."""
    if find_witness_host(file.resolve(), {}, "this machine"):
        raise Refused(
            f"nothing was changed: the witness at {file.address} runs on this machine. {ON_BOTH_NODES}. If this is"
            " one of them, move the witness to a third host, because it would fail with this node"
        )
    try:
        facts = queries.read_cluster(CLUSTER_QUERY_S)
    except (Unavailable, ParseError):  # a new node gets the file before it joins the cluster
        return
    if len(facts.nodes) == 2 and (node := hosting_node(file, facts)):
        raise Refused(f"nothing was changed: {Code.WITNESS_ON_MEMBER(node=node)}")


def _read_input() -> WitnessFile:
    """Read the line, or the witness file that `food witness add` prints into a pipe. Raise ValueError."""
    stream = standard_input()
    data = _read_paste(stream.fileno()) if stream.isatty() else stream.read(FILE_BYTES_MAX)
    try:
        text = decode_text(data, strict=False)
        file = WitnessFile.parse(text) if "witness-id" in text.split() else parse_line(text)
        if file.ambiguity:
            raise ValueError(file.ambiguity)
    except ValueError as error:
        remedy = "Copy the whole output of `food witness add`, which you can run again with the same name"
        raise ValueError(f"nothing was changed: the input is invalid: {error}. {remedy}") from None
    return file


def _read_paste(terminal: int) -> bytes:
    """Prompt for a text, and read it without an echo.

    getpass would stop at the first line break of a wrapped line, and leave the rest of the key to the shell.
    """
    settings = termios.tcgetattr(terminal)
    data = b""
    try:
        tty.setcbreak(terminal, termios.TCSANOW)
        print("Paste the line from `food witness add` (it is not shown): ", end="", file=sys.stderr, flush=True)
        while len(data) < FILE_BYTES_MAX and CTRL_D not in data:
            if data.endswith((b"\n", b"\r")) and not select.select([terminal], [], [], PASTE_PAUSE_S)[0]:
                break
            data += os.read(terminal, FILE_BYTES_MAX) or CTRL_D
    finally:
        termios.tcsetattr(terminal, termios.TCSAFLUSH, settings)
        print(file=sys.stderr)
    return data


def _needs_writing(options: argparse.Namespace, path: str, new: WitnessFile) -> bool:
    """Return whether `path` differs from `new`. If it may name another record, raise Refused unless confirmed."""
    if not os.path.exists(path):
        return True
    try:
        old = read_witness_file(path, may_be_ambiguous=True, hint="it may be another witness's")
    except KeyUnusable as error:
        warn(str(error))
    else:
        if old.id == new.id:
            return bool(old.ambiguity) or old.format() != new.format()
        warn(f"{path} is the file of another witness or cluster: {old.id} at {old.address}")
    confirm(options, f"Replace it with the file of the witness {new.id} at {new.address}?")
    return True
