"""Append a row to the log for each promotion, each pause or refusal of writes, and each time on one disk.

Only the primary writes rows. It revises those of its epoch when it learns more, and ends any node's time on one disk.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from food.conditions.timeline import (
    FAILURE_LAG_S,
    ONGOING_MS,
    PAUSE_MS_MIN,
    UNKNOWN_MS,
    Cause,
    Event,
    EventKind,
    format_attribute,
    merge_events,
)
from food.core.raft.peers import Peer
from food.core.raft.promotions import pack_event
from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.core.roles.transitions import Phase
from food.core.state.commands import AUDIT_VERSION, TIMELINE_VERSION
from food.daemon.timeline import causes
from food.daemon.timeline.causes import Reason
from food.daemon.timeline.refusals import RefusalTracker, Span
from food.daemon.timeline.service import Service, ServiceTracker
from food.shared.wire.roles import DEMOTED

# On a slow disk, saving a row is itself a pause. So until a client writes, a series of similar pauses that are this
# close together gets only a few rows.
IDLE_PAUSES_APART_MS = 60_000
IDLE_ROWS_MAX = 3
ANSWER_MS_MAX = 10_000  # what Pacemaker shows this long before or after a row does not explain that row
# A later answer can still show a failure that preceded the row, because Pacemaker records the time of each failure.
LATE_ANSWER_MS_MAX = 30_000
ASK_AGAIN_MS = 3_500  # on a busy node, a question to Pacemaker can time out
DEMOTIONS = (Cause.MOVED, Cause.REQUESTED, Cause.UNFIT)
REVISABLE = (*DEMOTIONS, Cause.SILENT, Cause.STOPPED, Cause.CRASHED)

Reasons = Mapping[str, Mapping[str, Sequence[object]]]  # demotion.py's `Explanation`, by Pacemaker's action and by node


class Inquiry(NamedTuple):
    """A row whose cause may still become clearer."""

    key: tuple[int, int]
    reason: Reason
    peer: Peer | None  # the process that the cause speaks of, until it has answered again or its end is known
    since_ms: int
    is_inherited: bool = False  # from a former primary, so every answer is late


def _needs_pacemaker(reason: Reason) -> bool:
    """Return whether only the CIB can say more. What it suggests must never replace what a part of food knew."""
    return reason.cause in (Cause.MOVED, Cause.STOPPED) and not reason.detail


class TimelineRecorder:
    def __init__(self, replica: Replica):
        self.services = ServiceTracker(replica)
        self.refusals = RefusalTracker(replica)
        self.alone_count = 0  # how often this process has begun to write to one disk
        self._replica = replica
        self._local = replica.local
        self._members = replica.local.committed_members
        self._removed: list[Peer] | None = None  # set from a change to one member until that has its row
        self._rejoined_at_ms = 0  # the Unix time at which this process last saw a second member committed
        self._alone_since: Service | None = None  # if this process has written the row of the current such time
        self._must_check_alone = False
        self._number = 0  # of this epoch's last row
        self._unwritten: dict[tuple[int, int], Event] = {}
        self._unapplied: list[Event] = []
        self._written_index = 0  # of the last row's entry
        self._repeated_for_index = 0  # the log index of the last snapshot after which the rows were appended again
        self._idle_index = 0  # while the log ends here, it has only rows since the last pause
        self._paused_ms = 0  # when that pause ended
        self._idle_pauses_ms: list[int] = []  # the pauses of the current series that have a row
        self._inquiries: list[Inquiry] = []
        self._is_question_due = False
        self._asked_ms = 0
        self._answer: tuple[int, Reasons] | None = None  # with its time
        self._attribute: tuple[object, str] = (None, "")  # the history, and its text

    @property
    def attribute(self) -> str:
        """The value of the node attribute from which the alert learns the newest rows; empty on a backup node."""
        history = self._local.promotion_history
        if history is not self._attribute[0]:
            self._attribute = (history, format_attribute(history))
        return self._attribute[1] if self._replica.serves_clients else ""

    def tick(self, now_ms: int, real_ms: int) -> None:
        """Observe the replica after its tick at `now_ms`. Unlike that time, `real_ms` includes this daemon's stalls."""
        self._observe(now_ms, real_ms)
        primary = self._replica.primary
        if primary is None:
            self._unwritten.clear()
            self._unapplied.clear()
            self._inquiries.clear()
            return
        if self._inquiries:
            self._inquiries = [pending for one in self._inquiries if (pending := self._pursue(one))]
        self._repeat_rows_after_snapshot()
        if self._unwritten:
            self._append_rows(primary)

    def note_commit(self, now_ms: int, real_ms: int) -> None:
        """Time the commit, if any, of an iteration without a tick. This does not change the replica.

        A slow save may come before the next tick, which would take the commit for a sign that writes are served then.
        """
        if self.services.must_time_commit(real_ms):
            self._observe(now_ms, real_ms)

    def _observe(self, now_ms: int, real_ms: int) -> None:
        self.services.advance(now_ms, real_ms)
        self._track_members()
        service = self.services.find_newer()
        if service and self._replica.primary:
            self._on_own_service(service)
        if service:
            for reason, span in self.refusals.on_service(service).items():
                self._add_refusal(service, reason, span)
        self.services.record(service)

    def _track_members(self) -> None:
        former = self._members
        members = self._members = self._local.committed_members
        if members is former or not members or not former:
            return
        self._must_check_alone = True
        if len(members.members) > 1:
            self._removed = None
            if len(former.members) == 1:
                self._rejoined_at_ms = self.services.unix_ms
                if since := self._alone_since:  # the wall clock may have been set since
                    self._rejoined_at_ms = since.unix_ms + self.services.real_ms - since.real_ms
            self._alone_since = None
        elif len(former.members) > 1 and members.stores == (self._local.store,):
            self.alone_count += 1
            self._removed = [peer for peer in self._replica.peers.known.values() if peer.member in former.members]

    # --- New rows ---

    def _on_own_service(self, service: Service) -> None:
        """Write the row for whatever has happened since the last service."""
        last = self.services.last
        is_new_epoch = last is None or last.epoch != service.epoch
        pause_ms = max(0, service.real_ms - last.real_ms) if last else UNKNOWN_MS
        is_newly_alone = (is_new_epoch or self._must_check_alone) and self._update_time_alone()
        if is_newly_alone:
            self._alone_since = service
        if is_new_epoch:
            self._number = 0
            self._inherit_inquiries(service)
            self._complete_promotion(service, pause_ms, is_newly_alone)
        elif is_newly_alone:
            reason, peer = self._reason_for_being_alone(pause_ms)
            self._add_row(service, EventKind.ALONE, reason, peer, pause_ms)
        elif pause_ms >= PAUSE_MS_MIN and self._deserves_row(pause_ms):
            reason = self.services.wait.reason(self._replica, pause_ms)
            self._add_row(service, EventKind.PAUSE, reason, None, pause_ms)

    def _deserves_row(self, pause_ms: int) -> bool:
        """Note a pause, and return False if it continues a series that saving the rows may keep going."""
        last_index = self._local.log.last.index
        if last_index != self._idle_index or self.services.real_ms - self._paused_ms >= IDLE_PAUSES_APART_MS:
            self._idle_pauses_ms.clear()
        self._idle_index = last_index
        self._paused_ms = self.services.real_ms
        if len(self._idle_pauses_ms) >= IDLE_ROWS_MAX and pause_ms < 2 * max(self._idle_pauses_ms):
            return False
        self._idle_pauses_ms.append(pause_ms)
        return True

    def _update_time_alone(self) -> bool:
        """End the rows whose time on one disk is over, and return whether a new such time needs a row."""
        self._must_check_alone = False
        members = self._members
        assert members is not None
        is_alone = len(members.members) == 1
        needs_row = is_alone and (bool(members.away) or self._removed is not None)
        rows = [row for row in self._rows() if row.alone_ms]
        for row in rows:
            if row.alone_ms != ONGOING_MS:
                continue
            has_seen_end = row is rows[-1] and self._rejoined_at_ms > row.began_ms
            if is_alone and row is rows[-1] and row.node == self._local.member.node and self._removed is None:
                needs_row = False  # it goes on after a restart or a new election
            else:
                self._revise(
                    row, alone_ms=max(1, self._rejoined_at_ms - row.resumed_ms) if has_seen_end else UNKNOWN_MS
                )
        return needs_row

    def _complete_promotion(self, service: Service, pause_ms: int, is_alone: bool) -> None:
        row = self.services.promotion(service.epoch)
        self._removed = None
        if row is None:  # a new cluster's first primary
            return
        last = self.services.last
        resumptions = [one for one in self._local.promotion_history if one.revision and one.kind != EventKind.REFUSAL]
        last_row = resumptions[-1] if resumptions else None
        peer = last.primary if last else None
        is_upper_bound = False
        if last and last_row and last_row.epoch > last.epoch:  # this node has missed a primary that served
            peer = None
            reason = Reason()
            pause_ms = min(pause_ms, max(UNKNOWN_MS, service.unix_ms - last_row.resumed_ms))
            is_upper_bound = True
        elif peer:
            reason = causes.of_former_primary(
                self._replica, peer, row.why, self.services.unfit_code, self.services.now_ms
            )
            is_upper_bound = self.services.wait.was_cut_off
        elif resignation := self.services.own_resignation:
            reason = Reason(resignation, row.node)
        elif last:
            reason = self.services.wait.reason(self._replica, pause_ms)
        else:
            reason, served_at_ms = causes.of_restart(
                self._replica, self.services.last_run, self.services.exit_reason, last_row
            )
            # After a boot, the wall clock may be behind.
            pause_ms = service.unix_ms - served_at_ms if 0 < served_at_ms <= service.unix_ms else UNKNOWN_MS
            is_upper_bound = reason.cause != Cause.STOPPED
        if abandoned := self._abandoned_nodes(service.epoch):
            reason = Reason(Cause.ABANDONED, abandoned)
            is_upper_bound = True  # they may have served without this node
        reason = self._with_notice(reason, service, pause_ms)
        self._revise(
            row,
            **reason._asdict(),
            pause_ms=pause_ms,
            is_upper_bound=is_upper_bound and pause_ms != UNKNOWN_MS,
            alone_ms=ONGOING_MS if is_alone else 0,
            resumed_after_ms=max(0, service.unix_ms - row.at_ms),
        )
        self._inquire(row.key, reason, None if row.why == DEMOTED and reason.cause != Cause.CRASHED else peer)

    def _with_notice(self, reason: Reason, service: Service, pause_ms: int) -> Reason:
        return causes.with_notice(reason, self._local.state.trail.notice, service.unix_ms - pause_ms, self._rows())

    def _abandoned_nodes(self, epoch: int) -> str:
        """Return the nodes that `foodctl member survive` has given up for this epoch."""
        log = self._local.log
        members = log.members
        assert members is not None
        if log.members_index <= log.base.index or log.entry(log.members_index).epoch.number != epoch:
            return ""
        former = log.members_at(log.members_index - 1)
        return " ".join(members.away) if former and former.cluster != members.cluster else ""

    def _reason_for_being_alone(self, pause_ms: int) -> tuple[Reason, Peer | None]:
        """Return why this primary has become the only member, and the process that has left."""
        assert self._members is not None
        peer = self._removed[0] if self._removed else None
        self._removed = None
        node = peer.member.node if peer else " ".join(self._members.away)
        if not self._members.away:
            return Reason(Cause.REMOVED, node), None
        # The wait has the last reply of the process that was dropped, even if another has started since.
        peer = self.services.wait.awaited[0] if self.services.wait.awaited else peer
        if peer and (end := causes.end_of(self._replica, peer)):
            return Reason(end, node, causes.exit_reason_of(self._replica, peer)), peer
        reason = self.services.wait.reason(self._replica, pause_ms)
        return reason if reason.subject else Reason(Cause.SILENT, node), peer

    def _add_row(self, service: Service, kind: EventKind, reason: Reason, peer: Peer | None, pause_ms: int) -> None:
        self._number += 1
        reason = self._with_notice(reason, service, pause_ms)
        node = self._local.member.node
        row = Event(service.epoch, node, "", "", service.unix_ms, UNKNOWN_MS, self._number, kind=kind)
        self._revise(row, **reason._asdict(), pause_ms=pause_ms, alone_ms=ONGOING_MS if kind is EventKind.ALONE else 0)
        if peer:
            self._inquire(row.key, reason, peer)

    def _add_refusal(self, service: Service, reason: Reason, span: Span) -> None:
        length_ms = span.seen_ms - span.began_ms
        if length_ms < PAUSE_MS_MIN or self._local.state.log_version < AUDIT_VERSION:
            return
        ended = service._replace(unix_ms=service.unix_ms - (service.real_ms - span.seen_ms))
        # The former primary may have written the row, and was lost before a poll reply showed the end.
        inherited = (row for row in self._rows() if row.epoch < service.epoch and row.cause == reason.cause)
        if not any(abs(row.began_ms - (ended.unix_ms - length_ms)) < PAUSE_MS_MIN for row in inherited):
            self._add_row(ended, EventKind.REFUSAL, reason, None, length_ms)

    # --- Causes that become clear later ---

    def _inquire(self, key: tuple[int, int], reason: Reason, peer: Peer | None) -> None:
        if reason.cause in REVISABLE:
            self._inquiries.append(Inquiry(key, reason, peer, self.services.now_ms))
            self._is_question_due |= _needs_pacemaker(reason)

    def _inherit_inquiries(self, service: Service) -> None:
        """Inquire about the recent stops and demotes, whose writer may have lost its role before Pacemaker answered."""
        for row in self._local.promotion_history:
            reason = Reason(row.cause, row.subject, row.detail)
            if _needs_pacemaker(reason) and service.unix_ms - row.resumed_ms < LATE_ANSWER_MS_MAX:
                self._inquiries.append(Inquiry(row.key, reason, None, service.core_ms, is_inherited=True))
                self._is_question_due = True

    def _pursue(self, inquiry: Inquiry) -> Inquiry | None:
        """Revise the row's cause if more is known by now. Return what remains to be learned, if anything."""
        reason = inquiry.reason
        waited_ms = self.services.now_ms - inquiry.since_ms
        if peer := inquiry.peer:
            end = causes.end_of(self._replica, peer)
            if reason.cause == Cause.CRASHED:  # whatever has followed, such as a fencing, is not the cause
                end = Cause.CRASHED
            if end and end != Cause.STOPPED:
                exit_reason = causes.exit_reason_of(self._replica, peer)
                inquiry = self._set_reason(inquiry, Reason(end, reason.subject, exit_reason))
                may_learn_more = end == Cause.CRASHED and not causes.has_restarted(self._replica, peer)
                return inquiry if may_learn_more and not exit_reason else None
            if causes.latest_from_node(self._replica, peer).polled_ms > inquiry.since_ms:
                return inquiry._replace(peer=None)  # whatever happens to that node from now on is another event
            if reason.cause in DEMOTIONS and not end:  # that assumed a node that still answers
                if waited_ms < PAUSE_MS_MIN:
                    return inquiry
                return self._set_reason(inquiry, Reason(Cause.SILENT, reason.subject))
        if not _needs_pacemaker(reason):
            return inquiry if peer and (reason.cause == Cause.SILENT or waited_ms < ANSWER_MS_MAX) else None
        if shown := self._pacemakers_reason(inquiry):
            self._set_reason(inquiry, shown)
            return None
        is_answered = self._answer is not None and self._answer[0] >= inquiry.since_ms
        if not is_answered and self.services.now_ms - self._asked_ms >= ASK_AGAIN_MS:
            self._is_question_due = True
        return inquiry if waited_ms < (ANSWER_MS_MAX if is_answered else LATE_ANSWER_MS_MAX) else None

    def _pacemakers_reason(self, inquiry: Inquiry) -> Reason | None:
        """Return why Pacemaker has demoted or stopped a node that a row speaks of, if its last answer shows that."""
        if self._answer is None:
            return None
        answered_ms, reasons = self._answer
        nodes = inquiry.reason.subject.split()
        is_late = inquiry.is_inherited or abs(answered_ms - inquiry.since_ms) >= ANSWER_MS_MAX
        needs_failure = is_late or len(nodes) > 1  # one node's standby does not explain the stop of several
        action = Cause.STOPPED if inquiry.reason.cause == Cause.STOPPED else Cause.MOVED
        began_s = next((row.began_ms // 1000 for row in self._rows() if row.key == inquiry.key), 0)
        for node in nodes:
            match reasons.get(action, {}).get(node.lower()):
                case [str(cause), str(detail), int(from_s), int(until_s)] if from_s < began_s < until_s:
                    # Both times are whole seconds, so the failure may seem to be one second later than it was.
                    is_earlier_failure = cause == Cause.RESOURCE_FAILED and from_s + FAILURE_LAG_S <= began_s + 1
                    if is_earlier_failure or not needs_failure:
                        return Reason(cause, node, detail)
        return None

    def _set_reason(self, inquiry: Inquiry, reason: Reason) -> Inquiry:
        for row in self._rows():
            if row.key == inquiry.key and reason != inquiry.reason:
                self._revise(row, **reason._asdict())
        return inquiry._replace(reason=reason)

    def start_due_question(self) -> bool:
        """Return whether to ask why Pacemaker has demoted or stopped a node. The answer goes to `on_reasons`."""
        is_due = self._is_question_due and bool(self._inquiries)
        self._is_question_due = False
        if is_due:
            self._asked_ms = self.services.now_ms
        return is_due

    def on_reasons(self, reasons: Reasons, now_ms: int) -> None:
        """Record what the CIB shows against each node (food/pacemaker/demotion.py)."""
        self._answer = (now_ms, reasons)

    # --- The log ---

    def _rows(self) -> list[Event]:
        return merge_events([*self._local.promotion_history, *self._unapplied, *self._unwritten.values()])

    def _revise(self, row: Event, **changes: Any) -> None:
        self._unwritten[row.key] = row._replace(revision=row.revision + 1, **changes)

    def _repeat_rows_after_snapshot(self) -> None:
        """Append all rows again once a peer was sent a snapshot, which has none. The other nodes skip known rows."""
        snapshot_index = self._replica.raft.donor.sent_snapshot_index
        if snapshot_index != self._repeated_for_index:
            self._repeated_for_index = snapshot_index
            self._unwritten = {row.key: row for row in self._rows() if row.revision}

    def _append_rows(self, primary: Primary) -> None:
        # A successor should not have to fetch another entry. But only this node knows of a row that is still new.
        phase = self._replica.leadership.state.phase
        has_new_row = any(row.revision == 1 for row in self._unwritten.values())
        if not (phase is Phase.LEADING or (phase is Phase.OFFERING and has_new_row)):
            return
        if self._local.commit >= self._written_index:
            self._unapplied.clear()
        if primary.log_version >= TIMELINE_VERSION:
            is_idle = self._local.log.last.index == self._idle_index
            for row in self._unwritten.values():
                self._written_index = primary.append_no_op(pack_event(row))
                self._unapplied.append(row)
            if is_idle:
                self._idle_index = self._written_index
        self._unwritten.clear()
