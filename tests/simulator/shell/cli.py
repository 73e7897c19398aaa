"""Fakes of the CLI tools that the guardian runs, working on an in-memory CIB in virtual time."""

import json
import re
import signal
from dataclasses import dataclass, field
from math import inf

from food.guardian.cli_runner import CliProcess
from food.pacemaker.tools import EXIT_NO_SUCH
from food.shared.cluster.cluster_options import HAD_DATA_NAME, HAD_DATA_VALUE

NAMES = (
    "crm_master",
    "crm_attribute",
    "attrd_updater",
    "cibadmin",
    "stonith_admin",
    "corosync-cmapctl",
    "crm_resource",
)
EXIT_USAGE = 64
SCORE = "master-food"


@dataclass
class NodeState:
    """What Pacemaker knows of a node."""

    attributes: dict = field(default_factory=dict)  # in the CIB
    attrd: dict = field(default_factory=dict, repr=False)  # in attrd, where a deleted attribute is None
    default_score: str = ""
    clone_had_data: bool = False  # the clone's meta attribute, in this node's copy of the CIB
    role: str = "stopped"  # or "backup", "promoted"
    failed: int = 0  # how often the current failure was reported to Pacemaker
    lost: bool = False
    fenced: bool = False
    fencings: int = 0
    last: tuple = ("monitor", 7, 1)  # food's last operation, its exit status, and its number
    updates: int = field(default=0, repr=False)  # how often a command has found this state changed
    last_seen: str = field(default="", repr=False)

    @property
    def score(self):
        return int(self.attributes.get(SCORE, -1))

    def set_attribute(self, name, value):
        """Update an attribute as attrd does, which writes to the CIB only what has changed. None deletes it."""
        if self.attrd.setdefault(name, None) != value:
            self.attrd[name] = value
            self.write_to_cib(name)

    def write_to_cib(self, name):
        self.attributes.pop(name, None)
        if self.attrd[name] is not None:
            self.attributes[name] = self.attrd[name]

    def record(self, operation, status):
        self.last = operation, status, self.last[2] + 1


def run_command(cib, own, argv):
    """Apply a command line to the CIB, and return (exit status, output)."""
    if argv[0].startswith(("attrd_updater", "crm_")) and not "".join(argv).isascii():
        return EXIT_USAGE, ""
    options = dict(zip(argv, [*argv[1:], ""], strict=True))
    node = cib[options.get("-N", own)]
    for state in cib.values():
        state.updates += repr(state) != state.last_seen
        state.last_seen = repr(state)
    match argv[0]:
        case "crm_attribute" if options["-l"] == "forever":
            node.default_score = "-INFINITY" if "--update=-INFINITY" in options else node.default_score
            return (0, node.default_score) if node.default_score else (EXIT_NO_SUCH, "")
        case "attrd_updater" if "--refresh" in options:
            for state in cib.values():
                for name in () if state.lost or state.fenced else state.attrd:
                    state.write_to_cib(name)
        case "crm_master" | "crm_attribute" | "attrd_updater":
            name = options.get("-n", SCORE)
            if "-G" in options:
                return (0, node.attributes[name]) if name in node.attributes else (EXIT_NO_SUCH, "")
            node.set_attribute(name, None if "-D" in options else options.get("-v") or options["-U"])
        case "crm_resource" if "--meta" in options:
            for state in cib.values():
                state.clone_had_data = True
        case "cibadmin" if "self::clone" in argv[-1]:
            record = f'<nvpair name="{HAD_DATA_NAME}" value="{HAD_DATA_VALUE}"/>' if node.clone_had_data else ""
            return 0, f'<clone id="food-clone"><meta_attributes>{record}</meta_attributes></clone>'
        case "crm_resource":
            node.failed += node.role != "stopped"
        case "cibadmin" if argv[-1] == "/cib":
            return 0, f'<cib epoch="1" num_updates="{sum(state.updates for state in cib.values())}"/>'
        case "cibadmin" if "--no-children" in options:
            return 0, _node_state(cib, re.search(r"@uname='(\w+)'", argv[-1])[1])
        case "cibadmin":
            return (EXIT_NO_SUCH if node.failed or node.role == "stopped" else 0), ""
        case "stonith_admin":
            event = '<fence_event action="off" target="{}" status="success" completed="2026-01-01 00:00:{:02} +00:00"/>'
            events = (event.format(name, n) for name, state in cib.items() for n in range(state.fencings))
            return 0, f"<history>{''.join(events)}</history>"
        case "corosync-cmapctl" if "nodelist" in options:
            entry = "nodelist.node.{0}.name (str) = {1}\nnodelist.node.{0}.ring0_addr (str) = 10.0.0.{0}\n"
            return 0, "".join(entry.format(number, name) for number, name in enumerate(cib, 1))
        case "corosync-cmapctl":
            entry = "runtime.members.{0}.status (str) = {1}\nruntime.members.{0}.join_count (u32) = {2}\n"
            return 0, "".join(entry.format(n, "left" if s.lost else "joined", s.fencings) for n, s in cib.items())
        case "crm_mon":
            return 0, "<pacemaker-result/>"
    return 0, ""


def run_scheduler_command(cib, own, argv):
    """Answer crm_mon and the scheduler for a clone without constraints, and any other tool as `run_command` does."""
    running = {name: state for name, state in cib.items() if state.role != "stopped" and not state.lost}
    if argv[0] == "crm_mon":
        entry = '<resource id="food" role="{}"><node name="{}"/></resource>'
        roles = {"backup": "Unpromoted", "promoted": "Promoted"}
        instances = "".join(entry.format(roles[state.role], name) for name, state in running.items())
        clone = f'<resources><clone id="food-clone" multi_state="true">{instances}</clone></resources>'
        return 0, f'<pacemaker-result><current_dc present="true" with_quorum="true"/>{clone}</pacemaker-result>'
    if not any("food.pacemaker.promotion" in word for word in argv):
        return run_command(cib, own, argv)
    scenario = json.loads(argv[-1])
    scores = {name: scenario["scores"].get(name, state.score) for name, state in running.items()}
    eligible = [name for name, score in scores.items() if score >= 0 and name not in scenario.get("lost", ())]
    return 0, json.dumps({"promoted": sorted(eligible, key=scores.get)[-1:], "stopped": []})


def _node_state(cib, name):
    node = cib[name]
    if node.fenced:
        return f'<node_state id="{name}" in_ccm="false" crmd="offline" expected="down"/>'
    operation, status, call = node.last
    pairs = [f'<nvpair name="{key}" value="{node.attributes.get(key, "")}"/>' for key in ("food-store", "food-ended")]
    return (
        f'<node_state id="{name}" in_ccm="{str(not node.lost).lower()}" crmd="online" join="member" expected="member">'
        f'{"" if node.lost else "".join(pairs)}<lrm/><lrm_rsc_op id="food_last_0" operation="{operation}"'
        f' rc-code="{status}" op-status="0" call-id="{call}" last-rc-change="{call}"/></node_state>'
    )


class VirtualCliProcess(CliProcess):
    """A fake subprocess that takes effect at a random moment while it runs, so its output may be stale."""

    def __init__(self, sim, node, argv, now, limit_s):
        self.name, self.limit_s, self.deadline, self.status = argv[0], limit_s, now + limit_s, None
        self.pid, self.overflowed, self._error_tail = id(self), False, b"no connection"
        self._sim, self._node, self.argv = sim, node, argv
        fault = sim.cli_faults.get((node, self.name))
        self.is_hung = fault == "hangs"
        took_s = inf if self.is_hung else sim.cli_s(self.name)
        self._acts_at, self._ends_at = now + took_s * sim.rng.uniform(0.1, 1), now + took_s
        self._result = (1, "") if fault == "fails" else None
        self._killed = False

    def wait_status(self, now):
        """Return the wait status, or None while the process is running."""
        if self._killed:
            return signal.SIGKILL
        if self._result is None and now >= self._acts_at:
            run = run_scheduler_command if self._sim.has_scheduler else run_command
            self._result = run(self._sim.cib, self._node, self.argv)
        return self._result[0] << 8 if now >= self._ends_at else None

    def kill(self):
        self._killed = True

    def stdout_text(self):
        return "" if self._killed else self._result[1]

    def read(self):
        pass

    def close(self):
        pass
