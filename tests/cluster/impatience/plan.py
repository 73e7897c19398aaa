"""Plans a round of everyday commands. Pure: the seed and the round's number decide everything.

A round undoes each of its commands, but never ends with a cleanup that is meant to help. In commands, {P} is the node
that is primary when the round begins, and {B} a backup.
"""

from __future__ import annotations

import random
import re
from typing import NamedTuple

# Steps that are not shell commands:
SHUT_DOWN, BOOT, CREATE = "shut down", "boot", "create"
INSPECT = "inspect"  # the operator waits until Pacemaker is idle, and runs `foodctl check` if writes are blocked

WAIT = " --wait=180"
CLEANUPS = (
    "pcs resource cleanup",
    "pcs resource cleanup food",
    "crm_resource --cleanup",
    "crm_resource --cleanup -r food",
    "pcs resource refresh food",
    "crm_resource --refresh -r food",
    "crm_resource --refresh",
)
MOVES = (
    "pcs resource move food-clone --promoted",
    "crm_resource --move -r food-clone --promoted -N {B}",
    "pcs resource ban food-clone {P} --promoted",
)
NO_CONSTRAINTS = "cibadmin --delete-all --force --xpath //rsc_location"
AFTER_RESTART = "pcs resource enable food-clone; crm_resource --clear -r food-clone"  # what Ctrl-C leaves behind
HARD, SOFT = "data_dir", "history_mib"  # a parameter that needs a restart, and one that is reloaded
WEIGHTS = {
    "cleanup": 5,
    "restart": 1,
    "disable": 2,
    "standby": 2,
    "rolling": 2,
    "maintenance": 2,
    "unmanage": 2,
    "move": 3,
    "update": 3,
    "reload": 1,
    "reboot": 1,
    "recreate": 1,
}
COMMANDS_MAX = 3
# Probabilities:
TWICE, INTERRUPTED, UNDONE_AT_ONCE, INSPECTED, FAULTY, LOSES_A_NODE = 0.2, 0.12, 0.5, 0.4, 0.5, 0.3


class Step(NamedTuple):
    pause_s: float  # before the command
    command: str
    interrupt_s: float = 0.0  # Ctrl-C after this time, if any


class Fault(NamedTuple):
    step: int
    ahead_s: float  # seconds before that step's command; if negative, after it has begun
    node: str
    part: str


class Round(NamedTuple):
    steps: list[Step]
    fault: Fault | None
    lost: str  # the role of the node that loses its power as soon as food says that it may; "" for none

    def __str__(self) -> str:
        texts = [step.command + " ^C" * bool(step.interrupt_s) for step in self.steps]
        if self.fault:
            texts.insert(self.fault.step, f"KILL the {self.fault.part} on {self.fault.node}")
        return "; ".join(texts + [f"the {self.lost} loses power"] * bool(self.lost))

    def has(self, text: str) -> bool:
        return any(text in step.command for step in self.steps)

    @property
    def stops_two_nodes(self) -> bool:
        """Whether a command stops food on one node before the command that stopped it on another is undone."""
        stopped: set[tuple[str, str]] = set()  # the text of the command that undoes it, and the node
        for _, command, _ in self.steps:
            named = re.findall(r"\{.\}", command) or ["{P}", "{B}"]
            stopped = {(undo, node) for undo, node in stopped if not (undo in command and node in named)}
            if found := re.search(r"(down|node standby|ban|restart)( food-clone)? (\{.\})( --wait.*)?$", command):
                undo = {"down": BOOT, "node standby": "unstandby", "ban": NO_CONSTRAINTS, "restart": AFTER_RESTART}
                stopped.add((undo[found[1]], found[3]))
            if len({node for _, node in stopped}) > 1:
                return True
        return False


def hard_value(number: int) -> str:
    """Return another spelling of the default data directory. To Pacemaker, that is a new value."""
    return f"/var/lib/food/{'./' * number}food"


def plan(seed: int, number: int) -> Round:
    rng = random.Random(f"{seed}/{number}")
    steps: list[Step] = []
    undo: list[str] = []
    for kind in rng.choices([*WEIGHTS], [*WEIGHTS.values()], k=rng.randint(1, COMMANDS_MAX)):
        *commands, back = _commands(kind, rng)
        if back in undo or (kind == "reboot" and any(step.command.startswith(SHUT_DOWN) for step in steps)):
            continue
        for command in commands:
            if undo:
                # Otherwise it might wait for something that an earlier command prevents.
                command = command.removesuffix(WAIT)
            typed = command.startswith(("pcs", "crm"))
            interrupt_s = round(rng.uniform(0.3, 4), 2) if typed and rng.random() < INTERRUPTED else 0.0
            steps += [Step(_pause_s(rng), command, interrupt_s)] * (1 + (typed and rng.random() < TWICE))
        undo += [back] if back else []
        if undo and rng.random() < INSPECTED:
            steps.append(Step(0, INSPECT))
        if undo and rng.random() < UNDONE_AT_ONCE:
            steps.append(Step(_pause_s(rng), undo.pop()))
    steps += [Step(_pause_s(rng), command) for command in reversed(undo)]
    part = rng.choice(["daemon", "daemon", "guardian"])
    fault = Fault(rng.randrange(len(steps)), round(rng.uniform(-1, 2), 2), rng.choice(["{P}", "{B}"]), part)
    lost = rng.choice(["primary", "backup"]) if rng.random() < LOSES_A_NODE else ""
    return Round(steps, fault if rng.random() < FAULTY else None, lost)


def _commands(kind: str, rng: random.Random) -> tuple[str, ...]:
    """Return the commands of one kind. The last item undoes them, or is empty."""
    node, value, wait = rng.choice(["{P}", "{B}"]), rng.randrange(100, 200), rng.choice(["", "", WAIT])
    whole_cluster = "pcs property set maintenance-mode=true", "pcs property set maintenance-mode=false"
    rolling = f"pcs node standby {{B}}{WAIT}", f"pcs node unstandby {{B}}{WAIT}", "pcs node standby {P}"
    return {
        "cleanup": (rng.choice(CLEANUPS), ""),
        "restart": (f"pcs resource restart food-clone{rng.choice(['', f' {node}'])}{WAIT}", AFTER_RESTART),
        "disable": (f"pcs resource disable food-clone{wait}", "pcs resource enable food-clone"),
        "standby": (f"pcs node standby {node}{wait}", f"pcs node unstandby {node}"),
        "rolling": (*rolling, "pcs node unstandby {P} {B}"),
        "maintenance": rng.choice([whole_cluster, (f"pcs node maintenance {node}", f"pcs node unmaintenance {node}")]),
        "unmanage": ("pcs resource unmanage food-clone", "pcs resource manage food-clone"),
        "move": (rng.choice([*MOVES, f"pcs resource ban food-clone {node}"]), NO_CONSTRAINTS),
        "update": (f"pcs resource update food {HARD}={hard_value(value % 10 + 1)}{wait}", ""),
        "reload": (f"pcs resource update food {SOFT}={value}{wait}", ""),
        "reboot": (f"{SHUT_DOWN} {node}", f"{BOOT} {node}"),
        "recreate": ("pcs resource delete food-clone", CREATE),
    }[kind]


def _pause_s(rng: random.Random) -> float:
    return round(rng.choice([0, rng.uniform(0, 0.5), rng.uniform(0, 3)]), 2)
