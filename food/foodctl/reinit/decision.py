"""Decide from a view of the cluster what `foodctl reinit` may do. This module does no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from food.client.errors import Refused
from food.client.status import MemberStatus, NodeStatus
from food.conditions.catalog import Code, Condition
from food.conditions.entry import HARMLESS_FOR_A_STOP, Trait
from food.foodctl.cluster.view import ClusterView
from food.foodctl.facts import causes
from food.foodctl.facts.causes import joined
from food.foodctl.health.stop import describe_interim
from food.foodctl.members import MembershipView
from food.pacemaker import instances
from food.pacemaker.instances import Instance
from food.shared.wire.roles import Role

ADD_FLAG = "To take them out of the cluster, add --abandon-writes. The store's files are kept"


@dataclass(frozen=True)
class LocalNode:
    """What a view of the cluster says about the node on which the command runs, and about its store."""

    cluster: ClusterView

    @property
    def node(self) -> str:
        return self.cluster.facts.local

    @property
    def own(self) -> NodeStatus | None:
        """The status of this node's daemon, if it answers."""
        return self.cluster.daemons.get(self.node)

    @property
    def primary(self) -> NodeStatus | None:
        """The status of the primary, if that is another node."""
        primary = self.cluster.status.primary
        return primary if primary and primary.node != self.node else None

    @property
    def row(self) -> MemberStatus | None:
        """What the primary reports about the store with which this node's daemon runs."""
        if not self.own or not self.primary:
            return None
        return next((row for row in self.primary.stores if row.store == self.own.store), None)

    @property
    def instance(self) -> Instance:
        return instances.instance(self.cluster.facts.cib, self.cluster.resource, self.node)

    @property
    def obstacles(self) -> list[Condition]:
        """What keeps Pacemaker from stopping or starting food here until an operator acts, such as a standby."""
        return self.cluster.lasting_obstacles([self.node])

    @property
    def stays_stopped(self) -> bool:
        return self.instance is Instance.STOPPED and not self.own and bool(self.obstacles)

    @property
    def has_lost_member(self) -> bool:
        """Whether the member list names this node with a store other than the one that runs here."""
        listed = MembershipView.of(self.primary).voting.get(self.node) if self.primary else None
        return listed is not None and not (self.own and self.own.store == listed.store)

    @property
    def has_new_store(self) -> bool:
        """Whether this node runs with a store that already replaces another one, and has only the primary's data."""
        if not self.own or not self.row or self.conflict:
            return False
        return not self.own.last or (self.has_lost_member and self.row.is_copy)

    @property
    def conflict(self) -> str:
        """Why this node's store and the primary's have different histories, or "" if nothing says so."""
        for condition in self.cluster.status.conditions.get(self.node, ()):
            if condition.code.has(Trait.INCOMPARABLE_LOG):
                return condition.text.partition(";")[0]  # without the remedy, which is this command
        if self.row and self.row.differs:
            return self.row.state
        return ""

    def why_not_stop(self, *, abandons_writes: bool) -> str:
        """Return why food must not be stopped here yet, or "" if it may. Raise Refused if waiting would not help."""
        if self.own and (self.own is self.cluster.status.primary or self.own.role == Role.PRIMARY):
            raise Refused(f"{self.node} is the primary: move the role first, with foodctl switchover")
        if self.instance is Instance.PROMOTED:
            return f"Pacemaker has not demoted food on {self.node}: see crm_mon -A1"
        if self.instance is not Instance.STOPPED and self.obstacles:
            raise Refused(f"Pacemaker would not stop and start food on {self.node}: {joined(self.obstacles)}")
        if not abandons_writes and (why := self._why_writes_may_be_missing()):
            return why
        if abandons_writes and self._is_peer_in_split_brain:
            return ""
        if not self.primary:
            return "no other node is primary, so this store may be the last copy of the data: see foodctl status"
        if self.primary.interim:
            return describe_interim(self.primary.node or "?")
        blocker = self.primary.blockers_except(HARMLESS_FOR_A_STOP).get(self.node)
        # Go by the primary's report: a daemon that has missed our request for its status may still be voting.
        is_voting = any(row.node == self.node and row.voting and row.answers for row in self.primary.stores)
        if is_voting and not self.conflict and blocker:
            return f"writes would stop without {self.node}: {blocker}"
        return ""

    def _why_writes_may_be_missing(self) -> str:
        """Return "" if the primary is known to have all writes of this store. Raise Refused if that cannot be known."""
        risk = f"the store on {self.node} may hold writes that the primary lacks"
        if self.conflict:
            raise Refused(f"{risk}: {self.conflict}. {ADD_FLAG}")
        if self.stays_stopped:
            raise Refused(f"{risk}, and food does not run here to compare them. {ADD_FLAG}")
        if not self.own:
            return f"food does not answer on {self.node}, so {risk}. {ADD_FLAG}"
        if not self.primary:
            return ""  # the caller says so
        is_following = (self.own.cluster, self.own.promise) == (self.primary.cluster, self.primary.promise)
        if is_following and self.row and (self.row.in_sync or self.row.is_copy):
            return ""
        return f"{self.node} is not in sync, so {risk}. {ADD_FLAG}"

    @property
    def _is_peer_in_split_brain(self) -> bool:
        """Whether the other node runs with its side of a split brain. It serves once this node has a new store."""
        return any(node != self.node and one.why_code is Code.SPLIT_BRAIN for node, one in self.cluster.daemons.items())

    def why_not_move(self, *, abandons_writes: bool) -> str:
        """Return why the store must not be moved yet, or "" if food has stopped and the cluster works without it."""
        if self.own or self.instance is not Instance.STOPPED:
            return f"Pacemaker has not stopped food on {self.node}: see crm_mon -A1"
        if abandons_writes and self._is_peer_in_split_brain:
            return ""
        promoted = causes.promoted_nodes(self.cluster.facts, self.cluster.resource)
        if not self.primary or promoted != [self.primary.node]:
            return "Pacemaker has promoted no other node: see foodctl status"
        voters = [row for row in self.primary.stores if row.voting]
        others = [row for row in voters if row.node != self.node and row.in_sync]
        if self.primary.member_list_pending or self.primary.writes_wait or 2 * len(others) <= len(voters):
            return f"{self.primary.node} does not accept writes without {self.node}: see foodctl status"
        return ""

    def why_not_back(self) -> str:
        """Return why the new store has not caught up, or not rejoined where it does so by itself, or else ""."""
        if not self.own:
            return f"food has not started on {self.node}"
        if not self.primary:
            return "no other node is primary: see foodctl status"
        if not self.row or not self.row.answers:
            return f"{self.primary.node} does not hear from {self.node}"
        if self.row.away or not (self.row.in_sync or self.row.caught_up):
            return f"{self.node} is not in sync ({self.row.state})"
        return ""
