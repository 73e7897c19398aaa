"""Conclude why writes paused or a node left. Each conclusion names only what was observed."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from food.conditions.entry import Kind
from food.conditions.timeline import PAUSE_MS_MIN, Cause, Event, EventKind, Purpose, as_detail
from food.core.raft.messages import LastRun, PollReply, TakeoverFlag
from food.core.raft.peers import POLL_INTERVAL_MS, Peer
from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.core.state.audit import Notice
from food.shared.wire.roles import DEMOTED, TAKEN_OVER, Role

STALL_MS = 2 * POLL_INTERVAL_MS  # even an idle daemon ticks more often
TOGETHER_MS = 10_000  # daemons that last saw a primary within this time count as having ended together


class Reason(NamedTuple):
    """The fields of a row that say why."""

    cause: str = Cause.UNKNOWN
    subject: str = ""
    detail: str = ""


def has_restarted(replica: Replica, peer: Peer) -> bool:
    """Return whether another process has replied from the peer's node since the reply in `peer`."""
    latest = latest_from_node(replica, peer)
    is_identified = bool(peer.reply.own_incarnation)  # a process's first replies do not name it
    return latest.member != peer.member or (
        is_identified and latest.reply.own_incarnation != peer.reply.own_incarnation
    )


def latest_from_node(replica: Replica, peer: Peer) -> Peer:
    known = replica.peers.known.values()
    return next((one for one in known if one.member.node == peer.member.node), peer)


def end_of(replica: Replica, peer: Peer) -> str:
    """Return how the process that sent the reply in `peer` has ended, or "" if that is not known."""
    if exit_reason_of(replica, peer):
        return Cause.CRASHED
    if replica.pair.termination_cause(peer) == "fenced":
        return Cause.FENCED
    if has_restarted(replica, peer):
        return latest_from_node(replica, peer).reply.last_run.end
    if replica.silence.has_said_goodbye(peer.member):
        return Cause.STOPPED
    # Without a goodbye, the report is the guardian's, which makes none after a stop.
    return Cause.CRASHED if replica.pair.is_exit_reported(peer) else ""


def exit_reason_of(replica: Replica, peer: Peer) -> str:
    """Return why the process that sent the reply in `peer` has crashed, as it or its successor has said, or ""."""
    message = replica.peers.exit_reasons.get(peer.member.node)
    if message and message.incarnation == peer.reply.own_incarnation:
        return as_detail(message.text)
    return as_detail(latest_from_node(replica, peer).reply.exit_reason) if has_restarted(replica, peer) else ""


def with_notice(reason: Reason, notice: Notice | None, began_ms: int, rows: Iterable[Event]) -> Reason:
    """Return the reason for a new row, with the purpose that foodctl has announced for it, if any.

    A notice explains no crash, and only the next change of the primary or the members. `rows` are the earlier ones.
    """
    if notice is None or notice.node != reason.subject or began_ms >= notice.expires_ms:
        return reason
    changes = (row for row in rows if row.revision and row.kind in (EventKind.PROMOTION, EventKind.ALONE))
    if any((row.epoch, row.resumed_ms) > (notice.epoch, notice.at_ms) for row in changes):  # one epoch has one clock
        return reason
    if notice.purpose == Purpose.FREEZE:
        is_silence = reason.cause in (Cause.SILENT, Cause.FENCED, Cause.NODE_DOWN)
        return Reason(Cause.DRILL, notice.node) if is_silence else reason
    if reason.cause == Cause.MOVED:
        return Reason(Cause.REQUESTED, notice.node, notice.purpose)
    if reason.cause == Cause.STOPPED and notice.purpose in (Purpose.RESTART, Purpose.REINIT):
        return Reason(Cause.STOPPED, notice.node, notice.purpose)
    return reason


def of_former_primary(replica: Replica, former: Peer, why: str, unfit_code: str, now_ms: int) -> Reason:
    """Return why the node whose last reply as a serving primary is in `former` has lost its role.

    `why` is what the election has shown of it, and `unfit_code` what it had last reported against its own role.
    """
    node = former.member.node
    if has_restarted(replica, former) and (resignation := latest_from_node(replica, former).reply.last_run.resignation):
        return Reason(resignation, node)
    if end := end_of(replica, former):
        return Reason(end, node, exit_reason_of(replica, former))
    # A majority can elect a node before the former primary's reply arrives.
    is_answering = why == DEMOTED or now_ms - latest_from_node(replica, former).polled_ms < STALL_MS
    if has_restarted(replica, former) or not is_answering:
        return Reason(Cause.SILENT, node)
    if unfit_code:
        return Reason(Cause.UNFIT, node, unfit_code)
    if why == TAKEN_OVER:
        return Reason(Cause.SILENT, node)
    if former.reply.takeover & TakeoverFlag.INTERIM:
        return Reason(Cause.INTERIM_ENDED, node)
    if former.reply.role == Role.BACKUP:  # no reply has shown by what right it led
        return Reason()
    return Reason(Cause.MOVED, node)  # it was promoted, and has given its role up although it is running


def unfit_code_of(reply: PollReply) -> str:
    """Return the code of a reported condition for which a primary gives its role away, or ""."""
    conditions = zip(reply.conditions, reply.condition_codes, strict=False)
    # A slow or full disk is the reason only if the primary has withdrawn its promotion score.
    kinds = (Kind.WRITES,) if reply.score else (Kind.WRITES, Kind.SPACE, Kind.SLOW_DISK)
    return next((code for (kind, _), code in conditions if kind in kinds), "")


def of_restart(replica: Replica, own_run: LastRun, own_exit_reason: str, last_row: Event | None) -> tuple[Reason, int]:
    """Return why no primary has served since this daemon's start, and the last Unix time at which one did, or 0.

    The daemons that ended last are the reason, unless the primary may have gone on without them. `last_row` is the
    newest row that shows writes resuming.
    """
    local = replica.local
    runs = {peer.member: peer.reply.last_run for peer in replica.peers.known.values()} | {local.member: own_run}
    resumed_ms = last_row.resumed_ms if last_row else 0
    writer = last_row.node if last_row else ""
    # What ended before that row is not the cause of this one. After a power loss, the writer's own time can be older.
    later = {member: run for member, run in runs.items() if run.served_at_ms >= resumed_ms or member.node == writer}
    last = max(later.values(), key=lambda run: run.served_at_ms, default=LastRun())
    ended_ms = max(last.served_at_ms, resumed_ms)
    # A daemon that has run all along may have seen a primary serve after those had ended.
    seen = [(peer.reply.last_service, peer.member.node) for peer in replica.peers.known.values()]
    for service, node in seen:
        if service.end and service.served_at_ms > ended_ms:
            return Reason(service.end, node), service.served_at_ms
    served_at_ms = max([ended_ms, *(service.served_at_ms for service, _ in seen)])
    if not last.end or not last.served_at_ms:
        return Reason(), served_at_ms
    together = [member for member, run in runs.items() if last.served_at_ms - run.served_at_ms < TOGETHER_MS]
    others = {*local.voters} - {member.store for member in together}
    former_starts = local.log.epoch_starts(local.log.last.index)[:-1]
    if local.is_quorum(others) and former_starts and former_starts[-1].epoch.candidate in others:
        return Reason(), served_at_ms
    nodes = sorted(member.node for member in together if member in later and runs[member].end == last.end)
    if last.resignation and len(nodes) == 1:  # the pause had begun before the stop, which left the others running
        return Reason(last.resignation, nodes[0]), served_at_ms
    exit_reasons = {peer.member.node: peer.reply.exit_reason for peer in replica.peers.known.values()}
    exit_reasons[local.member.node] = own_exit_reason
    detail = as_detail(exit_reasons[nodes[0]]) if len(nodes) == 1 else ""
    return Reason(last.end, " ".join(nodes), detail), served_at_ms


class Wait:
    """What a primary has observed since it could last acknowledge a write."""

    def __init__(self, began_ms: int):
        self._began_ms = began_ms  # by the core's clock, which skips this daemon's stalls
        self._stalled_ms = 0
        self._was_suspended = False
        self._silent_ms = 0  # the longest time without a reply from any of `awaited`
        self.awaited: list[Peer] = []  # the voters that lagged, as of the last tick in which any did
        self.had_no_role = False  # at some point, this node was neither promoted nor an interim primary
        self.was_cut_off = False  # from a majority, which may have served meanwhile

    def on_tick_gap(self, gap_ms: int, *, is_applying: bool) -> None:
        if gap_ms >= STALL_MS or is_applying:  # one large command can take many iterations
            self._stalled_ms += gap_ms

    def observe(self, replica: Replica, now_ms: int) -> None:
        state = replica.leadership.state
        self._was_suspended |= state.is_suspended
        self.had_no_role |= not state.is_promoted and not state.is_interim
        answering = {replica.local.store, *replica.peers.recent(now_ms, PAUSE_MS_MIN)}
        self.was_cut_off |= replica.local.is_quorum({*replica.local.voters} - answering)
        if replica.primary and (lagging := _lagging_voters(replica, replica.primary)):
            first = {peer.member: peer for peer in self.awaited}  # a later reply may be from another process
            self.awaited = [first.get(peer.member, peer) for peer in lagging]
            replied_ms = max(self._began_ms, *(peer.polled_ms for peer in lagging))
            self._silent_ms = max(self._silent_ms, now_ms - replied_ms)

    def reason(self, replica: Replica, pause_ms: int) -> Reason:
        """Return why the writes have waited for `pause_ms`."""
        own_node = replica.local.member.node
        if self._was_suspended:
            return Reason(Cause.NOT_PROMOTED, own_node)
        if self._stalled_ms > pause_ms // 2:
            return Reason(Cause.STALLED, own_node)
        if not self.awaited:
            return Reason()
        nodes = " ".join(sorted(peer.member.node for peer in self.awaited))
        ends = {end_of(replica, peer) for peer in self.awaited}
        if len(ends) == 1 and (end := ends.pop()):
            return Reason(end, nodes, exit_reason_of(replica, self.awaited[0]) if len(self.awaited) == 1 else "")
        answering = [peer for peer in self.awaited if latest_from_node(replica, peer).polled_ms > self._began_ms]
        if not answering or self._silent_ms >= (pause_ms - self._stalled_ms) * 0.6:
            return Reason(Cause.SILENT, nodes)
        return Reason(Cause.SLOW, " ".join(sorted(peer.member.node for peer in answering)))


def _lagging_voters(replica: Replica, primary: Primary) -> list[Peer]:
    """Return the other voters that lack an uncommitted entry, or all of them if there is no such entry."""
    local = replica.local
    stores = {*local.voters, *local.extra_quorum_stores}
    peers = (peer for store, peer in replica.peers.known.items() if store in stores)
    return [peer for peer in peers if primary.matched(peer.member.store) <= local.commit]
