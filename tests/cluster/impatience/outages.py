"""Stages an outage, and ends it as an operator who does nothing but follow food's advice."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator

from cluster.impatience import advice
from cluster.impatience.advice import Action, Remedy
from cluster.impatience.diagnosis import NO_QUORUM, Diagnosis, Status, read_findings, read_status, true_causes
from cluster.impatience.machines import OLD_DATA_DIR, Machines
from cluster.impatience.oracle import Violated
from cluster.impatience.outage_plan import Fate, Outage
from cluster.impatience.timeline import Timeline
from cluster.operations import WAIT_S, Cluster, Load
from lab import LabError

from food.conditions.catalog import Code
from food.foodctl.interface import REFUSED, UNAVAILABLE

REMEDIES_MAX = 8  # in a row, without reaching the goal
DIAGNOSIS_S = 60.0
WHILE_SERVING = Action.RUN, Action.MOVE_ROLE, Action.SET_UP  # the remedies that restore redundancy
# Without a terminal, pcs takes a confirmation only as a flag.
CONFIRMATIONS = {"member survive": "--yes", "quorum unblock": "--force", "stonith confirm": "--force"}
# These commands report the outage through their exit code.
INSPECTION_CODES = {"foodctl": (0, 1, 2, UNAVAILABLE), "pcs quorum status": (0, 2), "corosync-quorumtool": (0, 2)}


class OutageRound:
    def __init__(self, cluster: Cluster, load: Load, timeline: Timeline, outage: Outage, *, has_witness: bool) -> None:
        self._has_witness = has_witness
        self.cluster, self.lab, self.load, self.timeline, self.outage = cluster, cluster.lab, load, timeline, outage
        self.machines = Machines(cluster.lab, timeline)
        self.followed: list[str] = []  # the causes that food named and the remedies that were applied, for the report
        self.survivals = 0  # confirmed `member survive` commands
        self._inspected: set[str] = set()

    @property
    def console(self) -> str:
        running = self.machines.running
        return running[self.outage.console % len(running)]

    def play(self) -> None:
        self._inject()
        self._end_outage()
        self._restore_redundancy()
        if self.outage.renamed:  # the other rounds need the original names
            self.machines.halt(self.lab.nodes, orderly=True)
            self.machines.rename(())
            self.machines.boot(self.lab.nodes)
            self._end_outage()
            self._restore_redundancy()
        # Without this, a doctor that always finds some danger would pass.
        self._wait("unsafe", "a doctor that says safe again", lambda: read_findings(self.machines, self.console)[0])

    def _inject(self) -> None:
        outage, machines = self.outage, self.machines
        nodes = [self.cluster.primary(), *self.cluster.backups()]
        if outage.stale:
            machines.halt([nodes[i] for i in outage.stale], orderly=False)
            since = time.monotonic()
            self._wait("stopped", "a write after the loss of one node", lambda: self.load.acknowledged(since))
        machines.halt([nodes[i] for i in outage.halted], orderly=outage.orderly)
        for i in outage.replaced:
            machines.replace_disk(nodes[i], reinstall=outage.reinstalled)
        if outage.renamed:
            machines.rename([nodes[i] for i in outage.renamed])
        if returning := sorted(machines.off - {nodes[i] for i in outage.absent}):
            machines.boot(returning)

    # --- While nothing can be written ---

    def _end_outage(self) -> None:
        for _ in range(REMEDIES_MAX):
            diagnosis = self._await_write_or_diagnosis()
            if diagnosis is None:
                return
            self.followed.append("+".join(sorted(diagnosis.causes)))
            diagnosis.verify({self.machines.names[node] for node in self.machines.off})
            for message in diagnosis.messages:
                advice.check_risky_commands(message, has_witness=self._has_witness)
            self._follow(diagnosis)
        raise Violated("advice", f"the outage outlasts {REMEDIES_MAX} remedies: {self.followed}")

    def _await_write_or_diagnosis(self) -> Diagnosis | None:
        """Wait until a write is acknowledged, or food names a true cause and no false one. Return None for a write."""
        since = time.monotonic()
        found: list[Diagnosis] = []

        def settled() -> bool:
            if self.load.acknowledged(since):
                return True
            truth = true_causes(self.machines)
            if truth and (diagnosis := Diagnosis.read(self.machines, self.console, truth)):
                found.append(diagnosis)
            return bool(found)

        self._wait("cause", "a write, or the true cause of the outage", settled, DIAGNOSIS_S)
        return None if self.load.acknowledged(since) else found[0]

    def _follow(self, diagnosis: Diagnosis) -> None:
        """Run every harmless command that food has printed, and then the first remedy that the operator can apply."""
        by_message = [advice.remedies(message) for message in diagnosis.messages]
        offered = list(dict.fromkeys(remedy for remedies in by_message for remedy in remedies))
        for remedy in offered:
            if remedy.action is Action.INSPECT:
                self._inspect(remedy.text)
            elif remedy.action is Action.RUN:
                self._run(remedy.text)
            elif remedy.action is Action.SURVIVE:
                self._expect_confirmation_request(remedy)
        has_quorum = not diagnosis.causes & NO_QUORUM
        remedy = next((remedy for remedy in offered if self._is_possible(remedy.action, has_quorum)), None)
        if remedy is None:
            raise Violated("advice", f"no remedy applies if what is missing is {self.outage.fate.value}: {offered}")
        self.followed.append(remedy.action.name.lower())
        if remedy.action is Action.START_NODES:
            self.machines.boot(sorted(self.machines.off))
        elif remedy.action is Action.RETURN_DISKS:
            self.machines.return_disks()
        elif remedy.action is Action.RESTORE_FILES:
            self._restore_files(next(remedies for remedies in by_message if remedy in remedies))
        else:
            flags = [flag for command, flag in CONFIRMATIONS.items() if command in remedy.text]
            self._run(" ".join([remedy.text, *flags]), remedy.node)
            self.survivals += remedy.action is Action.SURVIVE

    def _is_possible(self, action: Action, has_quorum: bool) -> bool:
        """Return whether the operator can apply a remedy and, if it can lose writes, its precondition is true."""
        fate, off, replaced = self.outage.fate, bool(self.machines.off), bool(self.machines.replaced)
        available = fate is Fate.AVAILABLE or (fate is Fate.DELAYED and has_quorum)
        return {
            Action.START_NODES: off and available,
            Action.RETURN_DISKS: replaced and available,
            Action.RESTORE_FILES: replaced and available,
            Action.FORCE_QUORUM: off,
            Action.CONFIRM_FENCING: off,
            Action.SURVIVE: fate is Fate.LOST,
        }.get(action, False)

    def _expect_confirmation_request(self, remedy: Remedy) -> None:
        """Run `member survive` as printed. It must be refused, and only for the lack of --yes."""
        output = self._run(remedy.text, remedy.node, (REFUSED,))
        if "--yes" not in output:
            raise Violated("command", f"{remedy.text} cannot work now: {output}")

    def _restore_files(self, remedies: list[Remedy]) -> None:
        for command in dict.fromkeys(one.text for one in remedies if one.action is Action.RESTORE_FILES):
            for name in self.machines.names.values() if "/OLD" in command else [""]:
                self._run(command.replace("/OLD", OLD_DATA_DIR), name)
        self.machines.replaced.clear()

    # --- Once writes have resumed ---

    def _restore_redundancy(self) -> None:
        """Boot the remaining nodes, and follow food's advice until it reports no problem."""
        machines = self.machines
        if absent := sorted(machines.off):
            for node in absent if self.outage.fate is Fate.LOST else ():
                machines.replace_disk(node, reinstall=True)
            machines.boot(absent)
        followed: set[Remedy] = set()  # the other nodes repeat a condition for a moment after it has ended
        for _ in range(REMEDIES_MAX):
            steps = self._await_health_or_advice(followed)
            if not steps:
                machines.replaced.clear()  # the new stores are members now
                machines.mark_joined()
                return
            followed.update(steps)
            for step in steps:
                self._apply(step)
        raise Violated("advice", f"food is not healthy after {REMEDIES_MAX} remedies: {self.followed}")

    def _apply(self, remedy: Remedy) -> None:
        commands = {Action.MOVE_ROLE: "foodctl switchover", Action.SET_UP: f"{remedy.text} --yes"}
        command = commands.get(remedy.action, remedy.text)
        self.followed.append(command.removeprefix("foodctl "))
        self._run(command)

    def _advice_texts(self, status: Status) -> Iterator[str]:
        """Yield the texts of the conditions, and then what the doctor says about the fence gate after a rename.

        The gate still lists the old names. Its condition refers to the doctor, and appears only after a few seconds.
        """
        yield from (text for _, text in status.conditions)
        refers_to_doctor = any(code == str(Code.FENCE_RACE_UNSAFE) for code, _ in status.conditions)
        if self.outage.renamed and (status.healthy or refers_to_doctor):
            findings = read_findings(self.machines, self.console)[1]
            yield from (finding.line() for finding in findings if finding.name == "fence-gate-broken")

    def _await_health_or_advice(self, followed: set[Remedy]) -> list[Remedy]:
        """Return the steps of the first new remedy that food names, or none once food is healthy."""
        steps: list[Remedy] = []

        def settled() -> bool:
            status = read_status(self.machines, self.console)
            for text in self._advice_texts(status):
                named = [one for one in advice.remedies(text) if one.action in WHILE_SERVING]
                if not {*named} <= followed:
                    self.timeline.log(f"advice: {text}")
                    steps.extend(named)
                    return True
            return status.healthy

        self._wait("unsettled", "a healthy cluster, or advice", settled)
        return steps

    # --- Commands and waiting ---

    def _inspect(self, command: str) -> None:
        if command not in self._inspected:
            self._inspected.add(command)
            codes = (codes for start, codes in INSPECTION_CODES.items() if command.startswith(start))
            self._run(command, exit_codes=next(codes, (0,)))

    def _run(self, command: str, name: str = "", exit_codes: tuple[int, ...] = (0,)) -> str:
        """Run a command on the node with this name, or on the console. Return its output."""
        node = self.machines.node_called(name) if name else self.console
        self.timeline.log(f"{node}# {command}")
        done = self.lab.run(node, ["sh", "-c", command], check=False, timeout_s=WAIT_S)
        output = re.sub(r"\s+", " ", done.stdout + done.stderr).strip()
        self.timeline.log(f"-> {done.returncode} {output[:500]}")
        if done.returncode not in exit_codes:
            raise Violated("command", f"{command} exits with {done.returncode}: {output}")
        return output

    def _wait(self, kind: str, what: str, condition: Callable[[], object], limit_s: float = WAIT_S) -> None:
        def holds() -> object:
            self.machines.check_power()
            try:
                return condition()
            except (LabError, ValueError):  # a command fails, or its JSON is cut short, if its node is fenced
                if all(map(self.lab.on, self.machines.running)):
                    raise
                return False

        try:
            self.lab.wait(holds, limit_s, what)
        except LabError as error:
            status = read_status(self.machines, self.console)
            truth = sorted(true_causes(self.machines))
            raise Violated(kind, f"{error}; true causes: {truth}; food says: {status.text}") from None
