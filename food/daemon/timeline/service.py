"""Track when a write could last be acknowledged. Every node does that, because any may become the primary."""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.timeline import PAUSE_MS_MIN, Cause, Event
from food.core.raft.messages import Epoch, LastRun, TakeoverFlag
from food.core.raft.peers import Peer
from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.daemon.timeline import causes
from food.daemon.timeline.causes import Wait
from food.shared.wire.roles import Role

OUTAGE_MS_MIN = 2_000
COMMIT_PRECISION_MS = 50  # a commit this soon after the last service need not be timed


class Service(NamedTuple):
    """The last moment at which this node knew that a write could be acknowledged."""

    core_ms: int
    real_ms: int  # the core's clock skips this daemon's stalls, and this one does not
    unix_ms: int
    epoch: int
    primary: Peer | None  # with its last reply; None if it was this node
    was_promoted: bool  # this node, at some time while it served in this epoch


class Stall(NamedTuple):
    """A time in which this daemon has read no messages."""

    began_core_ms: int = 0
    began_real_ms: int = 0
    ended_core_ms: int = 0


class ServiceTracker:
    """The last service that this node knows of, and what it has observed since. It only reads the replica."""

    def __init__(self, replica: Replica):
        self.last_run = LastRun()  # of the daemon before this one
        self.exit_reason = ""  # of that daemon, if it has crashed
        self.now_ms = self.real_ms = 0  # as of the last `advance`
        self.last: Service | None = None
        self.wait = Wait(0)
        self.unfit_code = ""  # from the last reply of the primary that this node has followed
        self._replica = replica
        self._local = replica.local
        self._commit = replica.local.commit
        self._stall = Stall()  # the latest

    @property
    def unix_ms(self) -> int:
        return self.now_ms + self._replica.primary_tracker.wall_clock_offset_ms

    @property
    def outage_since_ms(self) -> int:
        """The Unix time since which no primary has served, or 0 unless that is known and longer ago than a takeover."""
        if self.last is None:
            return self.last_run.served_at_ms
        return self.last.unix_ms if self.real_ms - self.last.real_ms >= OUTAGE_MS_MIN else 0

    @property
    def last_service(self) -> LastRun:
        """When this process last saw a primary serve, if that is over, for a successor that was away at the time."""
        last = self.last
        if last is None or self.real_ms - last.real_ms < causes.STALL_MS:
            return LastRun()
        return LastRun(self.own_resignation, last.unix_ms)

    @property
    def own_resignation(self) -> str:
        """The cause for which this node has given its role up, if it was the last primary that it saw serve, or ""."""
        last = self.last
        if last is None or last.primary or not self.wait.had_no_role:
            return ""
        return Cause.MOVED if last.was_promoted else Cause.INTERIM_ENDED

    def stopped_run(self) -> LastRun:
        """Return what the next daemon should know of this one, which is being stopped."""
        if self.last is None:  # the outage that it found at its start continues
            return self.last_run._replace(end=self.last_run.end or Cause.STOPPED)
        has_paused = self.real_ms - self.last.real_ms >= PAUSE_MS_MIN  # a demote precedes every planned stop
        return LastRun(Cause.STOPPED, self.last.unix_ms, self.own_resignation if has_paused else "")

    def must_time_commit(self, real_ms: int) -> bool:
        """Return whether this primary has a new commit whose time matters, and skip one whose time does not."""
        if self._local.commit == self._commit or not self._replica.primary:
            return False
        last = self.last
        if last and not last.primary and real_ms - last.real_ms < COMMIT_PRECISION_MS:
            self._commit = self._local.commit
            return False
        return True

    def advance(self, now_ms: int, real_ms: int) -> None:
        """Set the clocks, and note whether this daemon has stalled."""
        if self.last:
            self.wait.on_tick_gap(real_ms - self.real_ms, is_applying=self._local.has_entries_to_apply)
            if real_ms - self.real_ms >= causes.STALL_MS:
                self._stall = Stall(self.now_ms, self.real_ms, now_ms)
        self.now_ms = now_ms
        self.real_ms = real_ms

    def find_newer(self) -> Service | None:
        """Return a service after the last one, if the replica shows one. Pass the result to `record`."""
        primary = self._replica.primary
        service = self._own_service(primary) if primary else self._followed_service()
        self._commit = self._local.commit
        if service and self.last and service.core_ms <= self.last.core_ms:
            return None
        return service

    def record(self, service: Service | None) -> None:
        """Begin a new wait at `service`, or continue the present one if there is none."""
        if service:
            self.last = service
            self.wait = Wait(service.core_ms)
        else:
            self.wait.observe(self._replica, self.now_ms)

    def promotion(self, epoch: int) -> Event | None:
        return next((row for row in reversed(self._local.promotion_history) if row.key == (epoch, 0)), None)

    def _own_service(self, primary: Primary) -> Service | None:
        local = self._local
        if not self._replica.serves_clients or primary.draining:
            return None
        if local.commit == primary.barrier < local.log.last.index and not self.promotion(primary.epoch.number):
            return None  # the epoch began with a membership, and its promotion is not applied yet
        if local.members_pending and len(local.voters) == 1:
            return None  # the pause and the time on one disk share a row
        if local.commit != self._commit:  # on a slow disk, the peers may have acknowledged it long ago
            return self._service_at(self.now_ms, primary.epoch.number, None)
        if primary.pending or local.members_pending:
            return None
        return self._service_at(primary.quorum_contact_ms(self.now_ms), primary.epoch.number, None)

    def _followed_service(self) -> Service | None:
        backup = self._replica.backup
        peer = self._replica.peers.known.get(backup.primary.store) if backup else None
        if backup is None or peer is None:
            return None
        if peer.reply.role == Role.PRIMARY:
            self.unfit_code = causes.unfit_code_of(peer.reply)
            if not peer.accepts_writes:
                return None
            if peer.reply.takeover & TakeoverFlag.INTERIM and not self._has_served(backup.epoch):
                return None  # it may lead only to let this node rejoin, and its conditions do not show that yet
        elif not self._local.is_voter or (peer.reply.role == Role.BACKUP and peer.reply.promise == backup.epoch):
            return None  # it may have stopped serving long ago
        elif self.last and self.last.epoch == backup.epoch.number:
            return None
        elif self._has_served(backup.epoch):  # it may be lost before a reply shows its role
            self.unfit_code = ""
        else:
            return None
        if self._commit == self._local.commit < self._local.log.last.index:
            return None  # a primary that cannot commit still sends heartbeats
        service = self._service_at(backup.received_ms, backup.epoch.number, peer)
        stall = self._stall
        if peer.polled_ms < stall.ended_core_ms <= backup.received_ms:  # the messages may have waited all that time
            unix_ms = self.unix_ms - (self.real_ms - stall.began_real_ms)
            return service._replace(core_ms=stall.began_core_ms, real_ms=stall.began_real_ms, unix_ms=unix_ms)
        return service

    def _has_served(self, epoch: Epoch) -> bool:
        """Return whether the epoch's primary has completed its promotion's row, which it does when it first serves."""
        row = self.promotion(epoch.number)
        return row is not None and row.revision > 0

    def _service_at(self, core_ms: int, epoch: int, primary: Peer | None) -> Service:
        age_ms = self.now_ms - core_ms
        was_promoted = self._replica.leadership.promoted
        if self.last and self.last.epoch == epoch:  # a demoted primary serves on while it offers its role
            was_promoted |= self.last.was_promoted
        return Service(core_ms, self.real_ms - age_ms, self.unix_ms - age_ms, epoch, primary, was_promoted)
