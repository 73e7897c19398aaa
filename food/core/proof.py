"""Whether another node's process has ended: the evidence, and when it is void (PROTOCOL.md, T2 and T8).

Pacemaker's word alone is no proof. Fence agents report a suspended machine as off, and an operator can push a status
section of yesterday. So only what is new counts: new since Pacemaker showed the process running, and new since the
process last answered.

A look takes time, and nobody knows at which moment of it something was seen. So it has two dates (T12).

Invariants:
- No proof of a process's end rests on a look that began before a question which that process answered.
- What a look saw is erased only by the answer to a question that was asked after the look had ended.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

PROCESSES_MAX = 16  # that are remembered. To forget one can only cost a proof
UNANSWERED_MAX = 16  # differing looks since a process last answered; older ones count as answered
FENCINGS_MAX = 10_000  # remembered of one node; Pacemaker's own history has 500


class ProcessId(NamedTuple):
    """One process of a store: the store's id, and the number of its start."""

    store: str
    start: int


class Moment(NamedTuple):
    """A time of this process, and the round of the last question that it had asked by then."""

    ms: int
    round: int


class PeerCheck(NamedTuple):
    """What Pacemaker and Corosync show of another node. The fencing history was read first."""

    node: str
    process: ProcessId | None  # the process that the node's attributes name
    ended: bool  # that process has ended: its guardian, the parent, says so
    stopped: bool  # Pacemaker has stopped food there, or has looked for it since and found none
    off: bool  # Pacemaker does not run there, and the node's operations were erased, as after a fencing
    absent: bool  # food does not run there: `stopped` or `off`, or Pacemaker has looked and found none
    fenced: tuple[int, ...] = ()  # a checksum of each successful fencing of the node: they have no ids
    fencing_failed: str = ""  # when the last attempt to fence it failed; "" if it succeeded, or there was none
    fencing_disabled: bool = False
    operation: tuple[int, int] | None = None  # food's last one there: when it ended by that node's clock, and its call
    lost: bool = False  # the node is not in Corosync's membership
    joins: int | None = None  # how often it has joined that membership; None if that is unknown
    left: bool = False  # Pacemaker was stopped there in order, so nobody will fence the node
    maintenance: bool = False  # the cluster is in maintenance mode
    former: ProcessId | None = None  # a process whose death its guardian has noted. Another one may run there by now
    began: Moment | None = None  # when the look was ordered; None if it took no time


class Baseline(NamedTuple):
    """What has happened to a node while its process still ran. It proves nothing."""

    fenced: Counter[int]
    operation: tuple[int, int]
    joins: int | None

    @classmethod
    def of(cls, look: PeerCheck) -> Baseline:
        return cls(Counter(look.fenced), look.operation or (0, 0), look.joins)

    def including(self, later: Baseline) -> Baseline:
        """It only grows: a history that was cleaned up, and a status section that jumped back, may return."""
        joins = self.joins if later.joins is None else later.joins
        return Baseline(self.fenced | later.fenced, max(self.operation, later.operation), joins)

    def has_later_operation(self, look: PeerCheck) -> bool:
        """Calls alone do not tell: their numbers begin anew with Pacemaker."""
        return look.operation is not None and look.operation > self.operation

    def has_new_fencing(self, look: PeerCheck) -> bool:
        """Times do not tell: they are of whichever node did the fencing, and may have whole seconds only."""
        return bool(Counter(look.fenced) - self.fenced)

    def was_lost_since(self, look: PeerCheck) -> bool:
        """A node that never left Corosync was not switched off. One that boots fast is back before any look."""
        return look.lost or (None not in (look.joins, self.joins) and look.joins != self.joins)


class Termination(NamedTuple):
    """What was told of a process's end."""

    how: str  # "stopped" or "fenced"
    began_round: int  # the last round of questions before the look began
    ended_round: int  # and before it ended
    own_word: bool  # the process itself or its guardian has told it, so no fence agent can have lied


@dataclass
class ProcessRecord:
    """What is known of one process."""

    past: Baseline | None = None  # None until Pacemaker has shown the process running
    fencing_failed: str = ""  # as it was then
    unanswered: list[tuple[int, Baseline]] = field(
        default_factory=list
    )  # seen since, each after which round of questions
    end: Termination | None = None
    answered_round: int = 0  # of the last question that it has answered

    @property
    def proof(self) -> Termination | None:
        return self.end if self.end and self.answered_round <= self.end.began_round else None


class TerminationProofs:
    """`round_` is always the number of the last question that this process has asked (food/core/peers.py)."""

    def __init__(self) -> None:
        # With the node, because a copy of a store may run elsewhere under the same number. The oldest comes first.
        self._records: dict[tuple[str, ProcessId], ProcessRecord] = {}

    def seen_running(self, node: str, process: ProcessId) -> bool:
        return self._known(node, process).past is not None

    def termination_cause(self, node: str, process: ProcessId) -> str:
        proof = self._known(node, process).proof
        return proof.how if proof else ""

    def has_said_goodbye(self, node: str, process: ProcessId) -> bool:
        proof = self._known(node, process).proof
        return proof is not None and proof.own_word

    def has_fencing_failed(self, process: ProcessId, look: PeerCheck) -> bool:
        """Whether the last attempt to fence the node has failed, and was made after this process was shown."""
        record = self._known(look.node, process)
        return record.past is not None and look.fencing_failed not in ("", record.fencing_failed)

    def on_peer_check(self, look: PeerCheck, round_: int) -> None:
        began_round = look.began.round if look.began else round_
        if look.former:
            self.prove(look.node, look.former, Termination("stopped", began_round, round_, own_word=True))
        if look.process and look.ended:
            self.prove(look.node, look.process, Termination("stopped", began_round, round_, own_word=True))
        elif look.process and look.operation and not look.stopped:  # after a stop, somebody started it by hand
            record = self._record(look.node, look.process)
            if record.past is None:  # once: a later look may already hold the fencing that ends this process
                record.past, record.fencing_failed = Baseline.of(look), look.fencing_failed
        for (node, process), record in list(self._records.items()):
            if node == look.node and record.past is not None:
                if how := _how_ended(record.past, look):
                    self.prove(node, process, Termination(how, began_round, round_, own_word=False))
                self._note(record, Baseline.of(look), round_)

    def prove(self, node: str, process: ProcessId, end: Termination) -> None:
        """The first proof stays."""
        record = self._record(node, process)
        first = record.proof or end
        record.end = first._replace(own_word=first.own_word or end.own_word)

    def on_poll_reply(self, node: str, process: ProcessId, answered_round: int) -> str:
        """Erases all evidence that is older than the question. Returns how the process was falsely said to have ended,
        or "". One that has only answered while the look ran may have ended since."""
        record = self._known(node, process)
        record.answered_round = max(record.answered_round, answered_round)
        while record.unanswered and record.unanswered[0][0] < answered_round:
            _erase_oldest(record)
        if record.end is None or record.end.ended_round >= answered_round:
            return ""
        false_report, record.end = record.end.how, None
        return false_report

    def _note(self, record: ProcessRecord, seen: Baseline, round_: int) -> None:
        if not record.unanswered or record.unanswered[-1][1] != seen:
            record.unanswered.append((round_, seen))
        if len(record.unanswered) > UNANSWERED_MAX:
            _erase_oldest(record)

    def _known(self, node: str, process: ProcessId) -> ProcessRecord:
        return self._records.get((node, process)) or ProcessRecord()

    def _record(self, node: str, process: ProcessId) -> ProcessRecord:
        record = self._records.setdefault((node, process), ProcessRecord())
        if len(self._records) > PROCESSES_MAX:
            del self._records[next(iter(self._records))]
        return record


def _how_ended(past: Baseline, look: PeerCheck) -> str:
    if look.process:
        return ""
    if look.stopped and past.has_later_operation(look):
        return "stopped"
    # Never the history alone: a fencer that restarts learns old events from the others, and they look new.
    return "fenced" if look.off and past.has_new_fencing(look) and past.was_lost_since(look) else ""


def _erase_oldest(record: ProcessRecord) -> None:
    _, seen = record.unanswered.pop(0)
    past = record.past.including(seen) if record.past else None
    record.past = past if past and len(past.fenced) <= FENCINGS_MAX else None  # then it has to be shown again
