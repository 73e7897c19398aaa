"""Determine the effective quota and whether the store is full. Every node computes it; the primary enforces it.

Rule Q5. Each node reports in every poll reply how much data its memory allows. Unless `quota_mib` is set, the quota is
the smallest value among the voters and the nodes that are away. The values are saved on disk. Otherwise, the store
could outgrow a member while that member is down.

A member in low-memory mode lowers the quota further for as long as it reports that. Learners do not count.
"""

from __future__ import annotations

from typing import NamedTuple

from food.conditions.quota import QuotaLimit, describe_undersized_member
from food.core.memory_budget import MIB
from food.core.raft.membership import RESPONSIVE_MS, MembershipChange
from food.core.raft.messages import Member, PollReply
from food.core.raft.replica_state import ReplicaState
from food.core.state import growth
from food.core.state.machine import Result

RESERVE_BYTES_MAX, QUOTA_RESERVE_DIVISOR = 16 * MIB, 8  # beyond the quota, for failovers of applications: admission.py
# The "full" condition clears only below this share of the quota, because each change of the food-state node
# attribute makes Pacemaker recompute its transition.
RELIEVED_PERCENT = 90


class PeerQuota(NamedTuple):
    store: str
    reply: PollReply
    at_ms: int


class Quota:
    def __init__(self, local: ReplicaState):
        self._local = local
        self._reported: dict[str, PeerQuota] = {}  # by node
        self._refused_bytes = 0
        self.reached = False  # the store is full, or was full and is still nearly so
        self._update_limit(0)

    @property
    def refused_bytes(self) -> int:
        """The bytes that the last write refused for the quota would have added, or 0 if it would fit by now.

        It is also 0 if that write exceeds the whole quota, because no deletion could free that much. Backups learn the
        value from the primary's poll replies.
        """
        fits = growth.size(self._local.state) + self._refused_bytes <= self.limit.bytes
        return 0 if fits or self._refused_bytes > self.limit.bytes else self._refused_bytes

    @property
    def full(self) -> bool:
        """Whether the store has reached its quota, or the last refused write still does not fit."""
        return bool(self.refused_bytes) or growth.size(self._local.state) >= self.limit.bytes

    def describe(self) -> str:
        return self.limit.describe_usage(growth.size(self._local.state))

    def refuse(self, growth_bytes: int) -> Result:
        self._refused_bytes = growth_bytes
        return Result("no_space", {"text": f"no space for {growth_bytes} more bytes: {self.describe()}"})

    def on_poll_reply(self, sender: Member, reply: PollReply, now_ms: int) -> None:
        local = self._local
        self._reported[sender.node] = PeerQuota(sender.store, reply, now_ms)
        # Persist it, because this node may restart while the peer is down.
        quota = reply.quota if reply.quota < local.budget.default_quota else 0
        if quota != self._quota_of(sender.node):
            local.save_metadata(local.metadata._replace(peer_quotas={**local.metadata.peer_quotas, sender.node: quota}))

    def _quota_of(self, node: str) -> int:
        """Return the quota in bytes that another node's memory allows, or 0 if it is unknown or not below ours."""
        return self._local.metadata.peer_quotas.get(node, 0)

    def on_primary_reply(self, reply: PollReply) -> None:
        """Copy the size of the last write refused for the quota from the primary, so that backups report "full" too."""
        self._refused_bytes = reply.refused_bytes

    def tick(self, now_ms: int) -> None:
        self._update_limit(now_ms)
        self._refused_bytes = self.refused_bytes
        if self.full:
            if not self.reached:
                self._local.outbox.log_change(
                    "warning", f"quota reached, writes that need space are refused: {self.describe()}"
                )
            self.reached = True
        elif self.reached and growth.size(self._local.state) * 100 < self.limit.bytes * RELIEVED_PERCENT:
            self._local.outbox.log_change("notice", "the store is well below its quota again")
            self.reached = False

    def _update_limit(self, now_ms: int) -> None:
        """Recompute the effective quota from quota_mib and the members' memory limits.

        Every node does this. Also recompute the reserve, the extra space above the quota that small writes may use.
        """
        local = self._local
        budget = local.budget
        own_node = local.member.node
        # Every member must be able to hold the store, so the one with the least memory decides, even while it is down.
        # Start with the quota that this node's memory allows.
        smallest = QuotaLimit(budget.default_quota, own_node)
        # A node that is short of memory right now asks for a lower, temporary quota. Otherwise, this is None.
        low_memory_quotas = {own_node: local.environment.low_memory_quota}
        for node in self._member_nodes():
            quota = self._quota_of(node)  # 0 if it is unknown
            if 0 < quota < smallest.bytes:
                smallest = QuotaLimit(quota, node)
            # A peer asks for that temporary quota in its replies to polls. Only a recent reply counts.
            report = self._reported.get(node)
            if report and now_ms - report.at_ms <= RESPONSIVE_MS:
                low_memory_quotas[node] = report.reply.low_memory_quota
        self._smallest_member = smallest
        self.limit = smallest if budget.configured_quota is None else QuotaLimit(budget.configured_quota)
        # The reserve is a fraction of the quota. If the configured quota is more than the smallest member can hold,
        # take the fraction of what that member can hold.
        self.reserve = min(RESERVE_BYTES_MAX, min(smallest.bytes, self.limit.bytes) // QUOTA_RESERVE_DIVISOR)
        # A shortage of memory lowers even a configured quota, for as long as the node reports it.
        for node, low_quota in low_memory_quotas.items():
            if low_quota is not None and low_quota < self.limit.bytes:
                self.limit = QuotaLimit(low_quota, node, low_memory=True)

    def _member_nodes(self) -> list[str]:
        """Return the current node names of the voters, and of the dropped members that will rejoin automatically."""
        members = self._local.log.members
        if members is None:
            return []
        names = {report.store: node for node, report in self._reported.items()}
        return [*(names.get(store, node) for node, store in members.members), *members.away]

    def check_new_member(self, change: MembershipChange) -> Result | None:
        """Return a refusal if a node to be added has too little memory for the stored data, else None.

        The node is accepted with `force`, or if a current member has no more memory than it.
        """
        node, size = change.member.node, growth.size(self._local.state)
        quota = self._quota_of(node)
        if change.op != "add" or change.force or not 0 < quota < min(size, self._smallest_member.bytes):
            return None
        return Result("refused", {"text": describe_undersized_member(node, quota, size)})
