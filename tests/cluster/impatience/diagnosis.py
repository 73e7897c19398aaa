"""Collects what `foodctl status`, `check` and `doctor` print during an outage, and checks it against the truth."""

from __future__ import annotations

import json
import re
from typing import NamedTuple

from cluster.doctor import DOCTOR_S
from cluster.impatience.machines import NODE_NAME, Machines
from cluster.impatience.oracle import CRITICAL, Violated

from food.pacemaker.checks.finding import DANGER, Finding

FOODCTL = ("foodctl", "--timeout", "2")  # by default, `check` and the doctor wait much longer for a failover to end
JSON = ("--output", "json")

# Condition codes, by the truth that they state. They are spelled out because scripts rely on them.
NO_QUORUM = {"no_quorum", "no_quorum_of_two", "unpromoted_no_quorum"}
NODE_OFF = {
    "isolated",
    "peer_not_seen",
    "peer_may_be_newer",
    "pairing_lost",
    "node_offline",
    "last_running_store",
    "witness_refuses",
}
DISK_REPLACED = {"store_missing", "last_store"}
ALL_DISKS_REPLACED = {"all_stores_lost", "cluster_had_data"}
CAUSES = NO_QUORUM | NODE_OFF | DISK_REPLACED | ALL_DISKS_REPLACED


def true_causes(machines: Machines) -> set[str]:
    """Return the codes of the conditions that would be a true reason for an outage now."""
    if not machines.has_quorum():
        return NO_QUORUM if machines.off else set()  # otherwise the nodes are still booting
    if len(machines.replaced) == len(machines.names):
        return ALL_DISKS_REPLACED
    if 2 * len(machines.off | machines.replaced) < len(machines.names):
        return set()
    return (NODE_OFF if machines.off else set()) | (DISK_REPLACED if machines.replaced else set())


class Status(NamedTuple):
    """The summary in the JSON of `foodctl status`."""

    healthy: bool
    text: str
    conditions: list[tuple[str, str]]  # code and text

    @property
    def causes(self) -> set[str]:
        return {code for code, _ in self.conditions} & CAUSES


def read_status(machines: Machines, node: str) -> Status:
    done = machines.lab.run(node, [*FOODCTL, *JSON, "status"], check=False)
    found = json.loads(done.stdout or "{}")
    conditions = [(one["code"], one["text"]) for one in found.get("conditions", ())]
    return Status(found.get("healthy", False), found.get("text", done.stderr.strip()), conditions)


def read_findings(machines: Machines, node: str) -> tuple[bool, list[Finding]]:
    """Return whether the doctor says "safe", by its JSON or by its exit code, and its findings."""
    done = machines.lab.run(node, [*FOODCTL, *JSON, "doctor"], check=False, timeout_s=DOCTOR_S)
    if not done.stdout:
        raise Violated("doctor", f"no findings, but exit code {done.returncode}: {done.stderr.strip()}")
    found = json.loads(done.stdout)
    return found["safe"] or done.returncode == 0, [Finding(**fields) for fields in found["findings"]]


class Diagnosis(NamedTuple):
    """Everything that food tells the operator on one node."""

    status: Status
    causes: set[str]  # the codes that the daemons report, and those that `check` has derived from Pacemaker
    check_level: int
    check_text: str
    status_text: str
    safe: bool
    findings: list[Finding]

    @classmethod
    def read(cls, machines: Machines, node: str, truth: set[str]) -> Diagnosis | None:
        """Return the diagnosis, or None unless it names a true cause and no false one."""
        status = read_status(machines, node)
        if not status.causes <= truth or not (status.causes or truth == NO_QUORUM):  # without quorum, no daemon runs
            return None
        check = machines.lab.run(node, [*FOODCTL, *JSON, "check"], check=False)
        checked = json.loads(check.stdout)
        causes = status.causes | {*checked.get("causes", ())}
        machines.timeline.log(f"{node}: check names {sorted(causes)}: {checked['text']}")
        if not causes or not causes <= truth:
            return None
        shown = machines.lab.run(node, [*FOODCTL, "status"], check=False)
        safe, findings = read_findings(machines, node)
        found = cls(status, causes, check.returncode, checked["text"], shown.stdout + shown.stderr, safe, findings)
        machines.timeline.log("\n    ".join(["status and doctor:", *found.messages[1:]]))
        # The commands ran one after the other. They count only if they all saw the same outage.
        return found if read_status(machines, node) == status and true_causes(machines) == truth else None

    @property
    def messages(self) -> list[str]:
        """Return the texts that may hold advice."""
        lines = [self.check_text, *self.status_text.splitlines(), *(finding.line() for finding in self.findings)]
        return [line for line in lines if line]

    def verify(self, off: set[str]) -> None:
        """Raise Violated unless `check` and the doctor both report an outage, and name the same cause.

        `off` holds the present names of the nodes that are off.
        """
        for code, text in self.status.conditions:
            named = re.findall(NODE_NAME, text)
            if code == "witness_refuses":  # it begins with the node that is refused
                named = named[1:]
            if code in NODE_OFF and not {*named} <= off:
                raise Violated("cause", f"only {sorted(off)} are off: {text}")
        if self.causes & (NO_QUORUM | NODE_OFF) and not off <= {*re.findall(NODE_NAME, self.check_text)}:
            raise Violated("cause", f"check does not name all of {sorted(off)}: {self.check_text}")
        texts = [text for code, text in self.status.conditions if code in CAUSES]
        if self.check_level != CRITICAL or not all(text in self.check_text for text in texts):
            raise Violated("cause", f"check exits with {self.check_level}, and should name {texts}: {self.check_text}")
        if self.safe:
            raise Violated("safe", f"the doctor says safe during an outage: {self.findings}")
        dangers = {finding.name: finding.text for finding in self.findings if finding.level == DANGER}
        if self.causes & NO_QUORUM:
            is_named = "no-quorum" in dangers
        else:
            is_named = "no-quorum" not in dangers and all(text in dangers.get("outage", "") for text in texts)
        if not is_named:
            raise Violated("cause", f"the doctor should name {sorted(self.causes)}: {self.findings}")
