"""Finds out whether Pacemaker would promote this backup, and why it promotes nobody if that is so. Both for operators.

The daemon alone cannot tell a constraint from a slow failover, or from a fencing that takes its time. So a backup that
has a score has the guardian ask Pacemaker now and then (food/guardian/controllers/cluster_status.py), and more often
while it could lead and nobody does.

Pure: the time is passed in, and the core is only read.
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.core.membership import RESPONSIVE_MS
from food.core.replica import Replica
from food.shared.deliberate_bans import is_deliberate_ban
from food.shared.roles import Role

IDLE_INTERVAL_MS = 10_000  # from the end of a survey to the next one, so that a slow tool does not run all the time
# While the role is vacant, and before the first survey then: an ordinary failover costs none. Also while this node is
# barred, so that the warning ends soon after a move or a short maintenance.
INTERVAL_MS = 2_000
LONG_MS = 60_000  # after this, IDLE_INTERVAL_MS holds again


class ClusterStatus(NamedTuple):
    """What Pacemaker shows at one moment."""

    clone: str  # the promotable clone that has an instance of food on this node; "" if there is none
    managed: bool  # neither that instance nor the promoted one is unmanaged or in maintenance
    busy: bool  # an action or a fencing is awaited, a node joins, or the nodes have no coordinator yet
    quorum: bool
    promoted: bool  # an instance counts as promoted, on any node
    ban: str  # the id of a constraint that forbids the role on this node


class ClusterStatusPoller:
    def __init__(self, replica: Replica, now_ms: int):
        self.promotion_blocker: Condition | None = (
            None  # why Pacemaker would not promote this node if the primary were lost
        )
        self.unpromoted: Condition | None = None  # why Pacemaker promotes nobody although this node is ready
        self._replica = replica
        self._asked_ms = now_ms
        self._vacant_ms: int | None = None  # since when this node has been ready, and nobody has led
        self._barred_ms: int | None = None  # since when something has barred it that an operator may lift
        self._found: Condition | None = None  # what `unpromoted` would be by the last survey alone

    def due(self, now_ms: int) -> bool:
        """Call this at every tick. If it returns True, order a survey, and pass its result to `on_result`."""
        replica = self._replica
        if not _eligible(replica) or not _could_lead(replica, now_ms) or _somebody_leads(replica, now_ms):
            self.unpromoted, self._found, self._vacant_ms = None, None, None
        elif self._vacant_ms is None:
            self._vacant_ms = self._asked_ms = now_ms
        if not _eligible(replica):
            self.promotion_blocker, self._barred_ms, self._asked_ms = None, None, now_ms
        urgent = any(since is not None and now_ms - since < LONG_MS for since in (self._vacant_ms, self._barred_ms))
        if now_ms - self._asked_ms < (INTERVAL_MS if urgent else IDLE_INTERVAL_MS):
            return False
        self._asked_ms = now_ms
        return True

    def on_result(self, survey: ClusterStatus | None, now_ms: int) -> None:
        """None: Pacemaker's tool failed, so what it said before may no longer be true."""
        node = self._replica.local.member.node
        self._asked_ms = now_ms
        self.promotion_blocker = _why_barred(survey, node) if survey else None
        if survey:  # a failure must not begin the quick surveys anew: they may be what overloads the machine
            if not self.promotion_blocker or (survey.managed and is_deliberate_ban(survey.ban)):
                self._barred_ms = None
            elif self._barred_ms is None:
                self._barred_ms = now_ms
        if self._vacant_ms is not None:
            found = _why_unpromoted(survey, node) if survey else None
            if found == self._found:  # twice in a row: between two steps of a failover Pacemaker looks idle, too
                self.unpromoted = found
            self._found = found


def _eligible(replica: Replica) -> bool:
    """Whether Pacemaker knows this node as a backup with a score."""
    backup = replica.role == Role.BACKUP and not replica.promoted
    return backup and replica.desired_score.score is not None and not replica.environment.cib_update_error


def _could_lead(replica: Replica, now_ms: int) -> bool:
    """A score says so, but for one of two members, which keeps its score while it waits for the other one's end."""
    silent = replica.pair.silent_peer(now_ms)
    return silent is None or bool(replica.pair.termination_cause(silent)) or replica.pair.forced_membership is not None


def _somebody_leads(replica: Replica, now_ms: int) -> bool:
    if replica.backup and now_ms - replica.backup.received_ms <= RESPONSIVE_MS:
        return True
    return any(peer.reply.role != Role.BACKUP for peer in replica.peers.recent(now_ms, RESPONSIVE_MS).values())


def _why_barred(survey: ClusterStatus, node: str) -> Condition | None:
    if not survey.clone:  # the agent says what is wrong with such a resource
        return None
    if not survey.managed:
        return Code.BLOCKED_UNMANAGED(clone=survey.clone)
    if not survey.ban:
        return None
    if is_deliberate_ban(survey.ban):
        return Code.BLOCKED_NEVER_LEADS(node=node)
    left_by_move = survey.ban.startswith("cli-")
    command = f"pcs resource clear {survey.clone}" if left_by_move else f"pcs constraint delete {survey.ban}"
    return Code.BLOCKED_BANNED(constraint=survey.ban, node=node, command=command)


def _why_unpromoted(survey: ClusterStatus, node: str) -> Condition | None:
    """Pacemaker neither fences for an unmanaged clone nor notices that its promoted instance has died."""
    if not survey.clone or (survey.managed and (survey.busy or survey.promoted)):
        return None
    if survey.managed and not survey.quorum:
        return Code.UNPROMOTED_NO_QUORUM()
    if survey.managed and is_deliberate_ban(survey.ban):  # the nodes that may lead say why they do not
        return None
    cause = _why_barred(survey, node)
    return Code.UNPROMOTED_BLOCKED(cause=cause) if cause else Code.UNPROMOTED(clone=survey.clone)
