"""Decide what a drill does from the freeze on. This module does no I/O: it acts through a `Machine`.

The machine can lose power, and the worker can be killed, between any two of these calls.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple, Protocol

from food.pacemaker.facts.drill_result import Verdict

REJOIN_S = 30.0  # for Corosync to form a membership with all nodes after it continues


class Group(Enum):
    """A group of this node's processes, in the order in which they are frozen."""

    COROSYNC = auto()
    PACEMAKER = auto()
    FOOD = auto()


class Observation(NamedTuple):
    elapsed_s: float  # since the freeze
    cluster_continued: bool = False  # Pacemaker has promoted a peer; a takeover does not count
    fencing_abandoned: bool = False  # a peer confirms that no fencing of this node is pending or reported
    terminating: bool = False  # the worker or a frozen process has received SIGTERM
    corosync_runs: bool = False
    silent_peers: tuple[str, ...] = ()


class Machine(Protocol):
    def freeze(self, group: Group) -> None: ...

    def resume(self, group: Group) -> None: ...

    def start_heartbeat(self) -> None:
        """Record on disk, from now on, that this machine is still running."""

    def record(self, verdict: Verdict) -> None:
        """Record a verdict on disk, in place of any earlier one."""

    def warn_of_silence(self, peer: str) -> None:
        """Tell the operator that a peer no longer answers, and may have been turned off in place of this node."""

    def warn_of_delay(self) -> None:
        """Tell the operator that the fencing is overdue, and how to end the pause before Pacemaker gives up."""

    def observe(self) -> Observation:
        """Wait a moment, and return the state of the peers and of this node's processes."""

    def has_rejoined(self) -> bool:
        """Return whether Corosync, which runs again, has formed a new membership with all of the former nodes."""


class Limits(NamedTuple):
    """How long the drill waits, in seconds since the freeze."""

    overdue_s: float  # Pacemaker's first attempt to fence the node has ended, so the drill can no longer pass
    watch_s: float  # its last attempt has ended, too


class Outcome(NamedTuple):
    verdict: Verdict
    is_frozen: bool = True


def run(machine: Machine, limits: Limits) -> Outcome:
    """Freeze the node, and wait for it to be fenced. This returns only if the drill fails."""
    for group in Group:
        machine.freeze(group)
    machine.start_heartbeat()
    is_shutdown = is_overdue = False
    warned: set[str] = set()
    while True:
        seen = machine.observe()
        if seen.cluster_continued:
            return _end(machine, Verdict.LIED)
        for peer in sorted({*seen.silent_peers} - warned):
            warned.add(peer)
            machine.warn_of_silence(peer)
        if seen.terminating and not is_shutdown:
            is_shutdown = True
            machine.record(Verdict.SHUTDOWN)  # keep watching: the device may report success before the machine is off
        if is_shutdown:
            if seen.elapsed_s > limits.overdue_s:
                return Outcome(Verdict.SHUTDOWN)
        elif seen.corosync_runs:  # somebody has let it continue, so a promotion would no longer prove a lie
            return _end(machine, Verdict.NOT_FENCED if is_overdue else Verdict.INTERRUPTED)
        elif seen.fencing_abandoned:
            return _resume(machine, seen.elapsed_s + REJOIN_S)
        elif seen.elapsed_s > limits.watch_s:
            return _end(machine, Verdict.NOT_FENCED)
        elif seen.elapsed_s > limits.overdue_s and not is_overdue:
            is_overdue = True
            machine.record(Verdict.NOT_FENCED)  # first, or the drill could pass when the operator cuts the power
            machine.warn_of_delay()


def _end(machine: Machine, verdict: Verdict) -> Outcome:
    machine.record(verdict)
    return Outcome(verdict)


def _resume(machine: Machine, limit_s: float) -> Outcome:
    """Let the processes continue, or leave them all frozen if Corosync does not find its peers again.

    Corosync may first form a membership of its own, in which this node's Pacemaker would fence the healthy peers. So
    Pacemaker continues only once all nodes are members again.
    """
    machine.record(Verdict.NOT_FENCED)
    machine.resume(Group.COROSYNC)
    while True:
        has_rejoined, seen = machine.has_rejoined(), machine.observe()
        if seen.cluster_continued or seen.elapsed_s > limit_s:
            machine.freeze(Group.COROSYNC)
            return _end(machine, Verdict.LIED if seen.cluster_continued else Verdict.NOT_FENCED)
        if has_rejoined:
            machine.resume(Group.PACEMAKER)
            machine.resume(Group.FOOD)
            return Outcome(Verdict.NOT_FENCED, is_frozen=False)
