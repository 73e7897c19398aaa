"""Extracts the remedies from a text that food prints, and checks how commands that can lose writes are presented.

Pure. A command that this module does not know is a violation, so that no advice goes untested.
"""

from __future__ import annotations

import re
from enum import Enum, auto
from typing import NamedTuple

from cluster.impatience.machines import NODE_NAME
from cluster.impatience.oracle import Violated


class Action(Enum):
    INSPECT = auto()  # a command that changes nothing
    RUN = auto()  # a command that loses nothing
    START_NODES = auto()
    RETURN_DISKS = auto()
    MOVE_ROLE = auto()
    SET_UP = auto()  # repairs the fence gate, and needs a cluster that serves
    RESTORE_FILES = auto()  # a step of bringing back the stores of all nodes
    FORCE_QUORUM = auto()
    CONFIRM_FENCING = auto()
    SURVIVE = auto()
    START_EMPTY = auto()


NAME = r"[\w-]+(?:\.[\w-]+)*"
FOODCTL = rf"foodctl(?: --id {NAME})?"
FLAGS = r"(?: --[\w-]+)*"
PATTERNS = {
    Action.INSPECT: rf"crm_mon(?: -\w+)*|pcs (?:quorum status|status|constraint)|corosync-(?:quorum|cfg)tool -s"
    rf"|crm_simulate(?: --[\w-]+| {NODE_NAME}| \S+@\S+)*"
    rf"|{FOODCTL} (?:status|doctor|check|member list)",
    Action.RUN: rf"{FOODCTL} member (?:add|remove|replace) {NAME}"
    rf"|crm_resource --wait && crm_resource --cleanup --resource {NAME}(?: --node {NAME})?",
    Action.START_NODES: rf"\b[Ss]tart (?:food (?:on|there)|them|it\b|the (?:other|missing|cluster there)|{NODE_NAME})",
    Action.RETURN_DISKS: r"\b[Pp]ut the old (?:data directory|disk) back",
    Action.MOVE_ROLE: r"move the role away",
    Action.SET_UP: rf"{FOODCTL} setup",
    Action.RESTORE_FILES: rf"pcs resource (?:disable {NAME} && crm_resource --wait|enable {NAME})"
    r"|(?<=`)cd [^`]*/OLD[^`]*",
    Action.FORCE_QUORUM: rf"pcs quorum (?:unblock|expected-votes \d+){FLAGS}",
    Action.CONFIRM_FENCING: rf"pcs stonith confirm {NAME}{FLAGS}",
    Action.SURVIVE: rf"{FOODCTL} member survive{FLAGS}",
    Action.START_EMPTY: rf"{FOODCTL} (?:member bootstrap(?: {NAME})*|restore FILE){FLAGS}",
}
REMEDY = re.compile(
    "|".join(f"(?P<{action.name}>{pattern})" for action, pattern in PATTERNS.items())
    + r"|(?P<unknown>\b(?:foodctl|pcs|crm|crm_\w+|corosync-\w+|cibadmin|stonith_admin|systemctl) .{0,40})"
)
NODES_ARE_OFF, LOST_FOR_GOOD = r"\boff\b", r"\bfor good\b"
# The actions that can lose writes, each with the precondition that its text must state.
PRECONDITIONS = {
    Action.FORCE_QUORUM: NODES_ARE_OFF,
    Action.CONFIRM_FENCING: NODES_ARE_OFF,
    Action.SURVIVE: LOST_FOR_GOOD,
    Action.START_EMPTY: LOST_FOR_GOOD,
}
LOSS = r"\blos(?:es?|ing)\b[^.;]*\bwrites?\b|\b[Ww]rites?\b[^.;]*\blost\b(?! for good)|\bbegin empty\b"
WITNESSED_LOSS = r"\bresources can run twice\b"  # a witness protects the writes from a node that is not really off
LOSSLESS = (Action.START_NODES, Action.RETURN_DISKS, Action.RESTORE_FILES)


class Remedy(NamedTuple):
    action: Action
    text: str  # as printed; for most actions, a shell command
    node: str = ""  # where to run it, if the text says so


def remedies(text: str) -> list[Remedy]:
    """Return the remedies of one message, in the order in which it names them."""
    found = []
    for match in REMEDY.finditer(text):
        if match.lastgroup in (None, "unknown"):
            raise Violated("advice", f"the generator does not know the command {match[0]!r}: {text}")
        place = re.match(rf"`? on ({NODE_NAME})", text[match.end() :])
        found.append(Remedy(Action[match.lastgroup], match[0], place[1] if place else ""))
    return found


def check_risky_commands(text: str, *, has_witness: bool = False) -> None:
    """Raise Violated unless each command that can lose writes is presented as a last resort."""
    found = remedies(text)
    for position, (action, command, _) in enumerate(found):
        if action not in PRECONDITIONS:
            continue
        loss = f"{LOSS}|{WITNESSED_LOSS}" if has_witness and PRECONDITIONS[action] == NODES_ARE_OFF else LOSS
        faults = {
            "with a flag that skips its confirmation": re.search(r"--yes|--force", command),
            "without its precondition": not re.search(PRECONDITIONS[action], text),
            "without its loss": not re.search(loss, text),
            "before any remedy that loses nothing": not any(one.action in LOSSLESS for one in found[:position]),
        }
        if fault := next((fault for fault, applies in faults.items() if applies), None):
            raise Violated("risky", f"{command!r} is printed {fault}: {text}")
