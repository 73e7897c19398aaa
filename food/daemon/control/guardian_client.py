"""The daemon's requests to the guardian, which reads and updates Pacemaker's state on its behalf.

The daemon publishes its promotion score and node attributes when they change, and reports a failure if Pacemaker leaves
the Promoted role on a deposed primary. A member of a two-node cluster also requests peer checks
(food/core/two_nodes/peer_checks.py), and a backup requests cluster status polls (cluster_status.py).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from food.conditions.catalog import Code, Condition
from food.conditions.timeline import ATTRIBUTE, VISIBLE_ATTRIBUTE
from food.core.environment import Promotability
from food.core.failover.promotion_score import DesiredScore
from food.core.raft import quorum
from food.core.raft.messages import MemberList
from food.core.replica import Replica
from food.core.state.commands import AUDIT_VERSION
from food.core.two_nodes.proof import Moment, PeerCheck, ProcessId
from food.daemon.control.cluster_status import ClusterStatusPoller
from food.daemon.control.guardian_pipe import GuardianPipe
from food.daemon.health import food_state
from food.daemon.health.condition_log import ConditionLog
from food.daemon.health.failover import is_bypassable, is_indispensable
from food.daemon.health.food_state import NodeHealth
from food.daemon.health.health_summary import HealthSummary
from food.daemon.health.query_watch import QueryWatch
from food.daemon.health.status import store_text
from food.shared.wire import guardian_packets
from food.shared.wire.roles import Role

ATTRIBUTE_QUIET_MS = 1_500  # debounce: an attribute change during a transition makes Pacemaker compute a new one
ATTRIBUTE_DELAY_MS_MAX = 10_000  # an attribute that keeps changing is written after this long anyway
ROLE_MOVE_MS = 3_000  # within this time Pacemaker must have moved the role away from a node without a score
FAIL_AGAIN_MS = 30_000
RESTART_MS = 30_000  # how long a restart is expected after a failure; after a resource cleanup, none may come


class GuardianClient:
    """Keeps this node's promotion score and node attributes in Pacemaker up to date.

    It sends requests to the guardian (the daemon's supervisor), which runs Pacemaker's tools. It also requests
    Pacemaker's view of the peer and of the cluster. `name` is the resource's name.
    """

    def __init__(
        self,
        replica: Replica,
        health: NodeHealth,
        pipe: GuardianPipe,
        name: str,
        log: Callable[[str, str], None],
        now_ms: int,
        *,
        external: bool,
    ):
        self.keys_text = ""  # the text of the attribute food-keys: which encryption keys are in use
        self.health = health
        self.is_adopted = not external  # whether a Pacemaker resource manages the daemon
        self.synced_role = ""  # the core's role at the last call of `sync_with_pacemaker`
        self._reported_role = ""  # as last sent to the guardian
        self._external = external  # started outside Pacemaker
        self._replica = replica
        self._pipe = pipe
        self._resource_name = name
        self._log = log
        self._condition_log = ConditionLog(log)
        self._members: MemberList | None = None  # as last sent to the guardian
        self._witness_in_use: str | None = None  # as last sent to the guardian
        self._is_indispensable = False  # as last sent to the guardian
        self._is_bypassable = False  # as last sent to the guardian
        self._score: DesiredScore | None = None  # as last requested
        self._score_request_number = 0  # of the latest request to write the score
        self._conditions: list[Condition] = []
        self.summary = HealthSummary(replica, health, now_ms)
        # Since when Pacemaker's copy of the attributes has been out of date, at least intermittently.
        self._outdated_since_ms: int | None = None
        self._attributes = dict[str, str]()  # food-state, food-health and food-keys, as last requested
        self._exit_attributes = dict[str, str]()  # what the guardian writes after this daemon has exited
        self._deposed_since_ms: int | None = None  # since when this node has been deposed but still promoted
        self.status_poller = ClusterStatusPoller(replica, health, now_ms)
        self.queries = QueryWatch(pipe.is_pending)
        self._now_ms = self._restart_expected_until_ms = now_ms  # a restart follows a reported failure

    def start_publishing(self, name: str) -> None:
        """Start publishing the promotion score and node attributes for resource `name`, which now manages the daemon.

        All values are sent again, because an earlier stop of the resource deleted them.
        """
        self.is_adopted = True
        self._resource_name, self._score, self._attributes, self._exit_attributes = name, None, {}, {}

    def note_restart_expected(self) -> None:
        """Record that a failure was reported to Pacemaker, so a restart is expected.

        Otherwise this node would look healthy between the demote and the stop.
        """
        self._restart_expected_until_ms = self._now_ms + RESTART_MS

    def schedule_score_resend(self) -> None:
        self._score = None

    @property
    def score_request_finished(self) -> bool:
        """Whether the latest request to write the promotion score to Pacemaker has finished, even with an error.

        The guardian retries a failed write by itself. Callers must not wait for that: a failing Pacemaker CLI would
        hold up a promote or demote until its timeout, and a deposed primary would never be reported.
        """
        return not self._pipe.is_pending(self._score_request_number)

    def sync_with_pacemaker(self, now_ms: int, action_pending: bool) -> None:
        """Send the guardian (the supervisor) any changed role, membership, promotion score and node attributes.

        This also updates the node's health conditions, requests the Pacemaker queries that are due, and reports a
        failure if a deposed primary is not demoted. `action_pending` says whether Pacemaker is waiting for one of the
        agent's actions to finish.
        """
        self._now_ms = now_ms
        self._report_members()
        if (committed := self._replica.local.committed_members) and committed.witness != self._witness_in_use:
            self._witness_in_use = committed.witness
            self._pipe.send(witness_in_use=committed.witness)
        if (is_needed := is_indispensable(self._replica, now_ms)) != self._is_indispensable:
            self._is_indispensable = is_needed
            self._pipe.send(indispensable=is_needed)
        if is_bypassable(self._replica) != self._is_bypassable:
            self._is_bypassable = not self._is_bypassable
            self._pipe.send(bypassable=self._is_bypassable)
        self.synced_role = self._replica.role
        if self._replica.leadership.pacemaker_role != self._reported_role:
            self._reported_role = self._replica.leadership.pacemaker_role
            self._pipe.send(role=self._reported_role)
        self._poll_cluster_status(now_ms)
        self.health.query_problem = self.queries.problem(now_ms)
        self.update_conditions(now_ms)
        if self.is_adopted:
            self._request_score(self._replica.desired_score)
            self._request_attributes(now_ms, action_pending)
            self._report_deposed(now_ms, action_pending)
            if node := self._replica.peer_checks.start_due_check(now_ms):  # two nodes: has the peer terminated?
                began = self._replica.peer_checks.time_and_poll_round(now_ms)
                self.queries.on_request("look", self._pipe.request(look=node, began=began), now_ms)

    def on_peer_check(self, packet: guardian_packets.PeerCheck | None, now_ms: int) -> None:
        """Pass the core the result of a peer check: what Pacemaker and Corosync report about the other node.

        The core uses it to decide whether the peer's daemon has terminated. `packet` is None if the check failed.
        """
        peer_checks = self._replica.peer_checks
        if packet is None:
            peer_checks.on_result(None, now_ms)
            return
        fields: Mapping[str, Any] = packet
        sent = PeerCheck._make(fields[name] for name in PeerCheck._fields)
        check = sent._replace(  # JSON turned the tuples into lists
            process=ProcessId(*sent.process) if sent.process else None,
            fenced=tuple(sent.fenced),
            pending=tuple(sent.pending),
            operation=(sent.operation[0], sent.operation[1]) if sent.operation else None,
            former=ProcessId(*sent.former) if sent.former else None,
            began=Moment(*sent.began) if sent.began else None,
        )
        self.health.fencing_command = packet["fencing_remedy"]
        peer_checks.on_result(check, now_ms)

    def _poll_cluster_status(self, now_ms: int) -> None:
        poller = self.status_poller
        if poller.start_poll_if_due(now_ms) and self.is_adopted:
            self.queries.on_request("survey", self._pipe.request(survey=True, question=poller.question), now_ms)
        self.health.promotion_blocker = poller.promotion_blocker or self._pending_restart_blocker()
        self.health.unreachable_nodes = poller.unreachable_nodes
        self.health.scheduler_fault = poller.outlook.scheduler_fault
        self.health.follower_fault = poller.outlook.follower_fault(now_ms)
        self.health.stranded_followers = poller.outlook.stranded_followers(now_ms)
        environment = self._replica.environment
        promotability = poller.outlook.promotability(now_ms) if self.is_adopted else Promotability.UNKNOWN
        outdated_ms = poller.outlook.outdated_ms
        if promotability is not environment.promotability or outdated_ms != environment.promotability_outdated_ms:
            self._replica.environment = environment._replace(
                promotability=promotability, promotability_outdated_ms=outdated_ms
            )
        self.health.unpromoted, self.health.unfenced = poller.unpromoted, poller.unfenced

    def _pending_restart_blocker(self) -> Condition | None:
        """Return why this node could not take over if Pacemaker is about to restart it, otherwise None.

        This applies only to a two-node cluster, where a restarted process cannot continue alone until it has been in
        contact with its peer (protocol.md, T1).
        """
        local = self._replica.local
        if self._now_ms >= self._restart_expected_until_ms or len(local.voters) != 2 or self._external:
            return None
        return Code.BLOCKED_RESTART_PENDING(node=local.member.node)

    def _report_members(self) -> None:
        """Tell the guardian (the supervisor) which other nodes vote, if the membership has changed.

        The packet also says how many of them are needed to continue without this node. The guardian must know who could
        take over if this daemon stalled (food/guardian/controllers/stall.py).
        """
        local = self._replica.local
        members = local.log.members
        if members is None or members is self._members:
            return
        self._members = members
        others = [member.node for member in members.members if member.store != local.store]
        one_of_two = len(members.members) == 2 and len(others) == 1
        needed = 1 if one_of_two else quorum.majority(members.stores)
        self._pipe.send(voters=others, needed=needed, away=list(members.away))

    def _request_score(self, score: DesiredScore) -> None:
        last = self._score
        if last and (last.score, last.if_replaceable) == (score.score, score.if_replaceable):
            return
        self._score, why = score, self.health.score_reason.text
        self._score_request_number = self._pipe.request(score=score.score, why=why, if_replaceable=score.if_replaceable)
        self._log("info", f"promotion score {'none' if score.score is None else score.score}: {why}")

    def update_conditions(self, now_ms: int) -> None:
        """Collect this node's role and health conditions, select those for the peers, and log changes.

        This is the only source of the node attributes food-state and food-health.
        """
        conditions = self.health.conditions(now_ms)
        if conditions != self._conditions:
            self._conditions = conditions
            self.health.problems = food_state.conditions_for_peers(conditions)
        self.summary.update(conditions, now_ms)
        self._condition_log.update(self.health.problems, now_ms)

    def _request_attributes(self, now_ms: int, action_pending: bool) -> None:
        """Ask the guardian (the supervisor) to update this node's Pacemaker attributes if they have changed.

        The write waits up to ATTRIBUTE_DELAY_MS_MAX for the state text to stop changing. It never happens during an
        agent action. The exit attributes, which the guardian sets after this daemon exits to tell the peer so, are
        sent without delay.
        """
        local = self._replica.local
        # compat: 0.11. The log version shows that no member runs that release any more.
        timeline_name = ATTRIBUTE if local.state.log_version >= AUDIT_VERSION else VISIBLE_ATTRIBUTE
        shown = {
            "state": self.summary.text,
            "problems": self.summary.codes,
            "health": self.summary.level.name.lower(),
            "writes": self.summary.writes.value,
            "keys": self.keys_text,
        }
        current = {**shown, timeline_name: self.health.timeline.attribute}
        is_quiet = now_ms - self.summary.changed_ms >= ATTRIBUTE_QUIET_MS
        is_outdated = current != self._attributes
        if is_outdated and self._outdated_since_ms is None:
            self._outdated_since_ms = now_ms
        elif is_quiet and not is_outdated:
            self._outdated_since_ms = None
        is_overdue = self._outdated_since_ms is not None and now_ms - self._outdated_since_ms >= ATTRIBUTE_DELAY_MS_MAX
        # A two-member configuration still applies until the membership that replaces it is committed.
        one_of_two = len(local.voters) == 2 or local.extra_quorum_stores
        exit_attributes = {f"{self._resource_name}-store": store_text(local, "ended")} if one_of_two else {}
        if exit_attributes and self._replica.leadership.pacemaker_role == Role.BACKUP:
            # Pacemaker may restart this instance before the primary's next peer check, so this attribute survives the
            # stop. A primary omits it: its peer is promoted first, and each attribute write would delay that.
            exit_attributes[f"{self._resource_name}-ended"] = store_text(local)
        # No debounce: the peer may be waiting for proof that this process exited.
        if exit_attributes != self._exit_attributes:
            self._exit_attributes = exit_attributes
            self._pipe.request(attributes={}, will=exit_attributes)  # `will` is written after the exit
        if is_outdated and (is_quiet or is_overdue) and not action_pending:
            self._attributes, self._outdated_since_ms = current, None
            # `store` shows an operator a store that was copied or rolled back; `keys`, two nodes with different keys.
            store = store_text(local, "external" if self._external else "")
            texts: dict[str, str | None] = {"store": store, **shown}  # first, because a failover needs it
            if one_of_two:
                texts["ended"] = None
            # Nodes with different keys cannot exchange conditions, so the doctor reads this one from Pacemaker.
            texts["secret"] = (
                "changed" if any(condition.code is Code.SECRET_CHANGED for condition in self._conditions) else None
            )
            attributes = {f"{self._resource_name}-{name}": value for name, value in texts.items()}
            for name in sorted({timeline_name, VISIBLE_ATTRIBUTE}):  # the guardian of 0.11 refuses the hidden one
                attributes[name.format(resource=self._resource_name)] = current.get(name) or None
            self._pipe.request(attributes=attributes, will=exit_attributes)

    def _report_deposed(self, now_ms: int, action_pending: bool) -> None:
        """Report a resource failure if Pacemaker has not demoted this deposed primary within ROLE_MOVE_MS.

        A deposed primary clears its score at once, which should normally cause the demote.
        """
        if not self._replica.leadership.deposed or action_pending or not self.score_request_finished:
            self._deposed_since_ms = None
        elif self._deposed_since_ms is None:
            self._deposed_since_ms = now_ms
        elif now_ms - self._deposed_since_ms >= ROLE_MOVE_MS:
            self._deposed_since_ms = now_ms + FAIL_AGAIN_MS  # delays the next report
            reason = self._replica.leadership.failure or "another node is primary"
            self._log("error", f"reporting this instance to Pacemaker as failed: {reason}")
            self._pipe.request(fail=reason)
            self.note_restart_expected()
