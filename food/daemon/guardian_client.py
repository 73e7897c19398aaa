"""Orders to the guardian: what Pacemaker is to know of this node, and what this node is to know of another one.

Pacemaker is told its promotion score, the node attributes that operators read, and a failure if the promoted role stays
with a node that lost it. An order is sent when something has changed. One of two members also asks what Pacemaker shows
of the other one (food/core/pair.py), and a backup whether Pacemaker would promote it (cluster_status.py).
"""

from __future__ import annotations

from collections.abc import Callable

from food.conditions.catalog import Code, Condition
from food.core import quorum
from food.core.messages import MemberList
from food.core.promotion_score import DesiredScore
from food.core.proof import Moment, PeerCheck, ProcessId
from food.core.replica import Replica
from food.daemon import food_state
from food.daemon.cluster_status import ClusterStatus, ClusterStatusPoller
from food.daemon.condition_log import ConditionLog
from food.daemon.guardian_pipe import GuardianPipe
from food.daemon.status import store_text
from food.shared import guardian_packets
from food.shared.roles import Role

ATTRIBUTE_QUIET_MS = 1_500  # an attribute that changes during a transition makes Pacemaker compute a new one
ATTRIBUTE_LATE_MS = 10_000  # then one that keeps changing is written all the same
ROLE_MOVE_MS = 3_000  # within this time Pacemaker must have moved the role away from a node without a score
FAIL_AGAIN_MS = 30_000
RESTART_MS = 30_000  # for so long after a failure its restart is expected. After a cleanup, none may come


class GuardianClient:
    """`name` is the resource's, and `keys` says in words which keys are in use."""

    def __init__(
        self,
        replica: Replica,
        pipe: GuardianPipe,
        name: str,
        log: Callable[[str, str], None],
        now_ms: int,
        *,
        external: bool,
    ):
        self.keys = ""
        self.guardian_conditions: list[Condition] = []  # from the guardian: parameters, files, backups and the gateway
        self.low_memory = False  # memory is short, or was lately
        self.misconfigured: Condition | None = None  # what the agent says is wrong with the resource
        self.links: list[Condition] = []  # links that were added, and that the daemon cannot listen on
        self.inodes: Condition | None = None
        self.enabled = not external  # whether a resource owns the daemon
        self.role = ""  # as the guardian knows it
        self._external = external
        self._replica = replica
        self._pipe = pipe
        self._name = name
        self._log = log
        self._condition_log = ConditionLog(log)
        self._members: MemberList | None = None  # as the guardian knows them
        self._score: DesiredScore | None = None  # as ordered last
        self._score_order = 0
        self._conditions: list[Condition] = []
        self._summary, self._summary_since_ms = "", now_ms
        self._outdated_ms: int | None = None  # since when Pacemaker has had another one, at least now and then
        self._attributes = ("", "")  # summary and keys, as ordered last
        self._will = dict[str, str]()  # what the guardian writes once this daemon has died
        self._deposed_ms: int | None = None  # since when the role is here without a right to it
        self._surveys = ClusterStatusPoller(replica, now_ms)
        self._now_ms = self._restart_until_ms = now_ms

    def begin(self, name: str) -> None:
        """The node belongs to this resource now. Everything is ordered again, because a release deleted it."""
        self.enabled = True
        self._name, self._score, self._attributes, self._will = name, None, ("", ""), {}

    def on_failure(self) -> None:
        """Pacemaker is being told of a failure. Between its demote and its stop, this node would look healthy."""
        self._restart_until_ms = self._now_ms + RESTART_MS

    def resend_score(self) -> None:
        self._score = None

    @property
    def score_written(self) -> bool:
        """Whether Pacemaker has the score that was ordered last."""
        return not self._pipe.is_pending(self._score_order)

    def send_changes(self, now_ms: int, acting: bool) -> None:
        """`acting`: whether Pacemaker waits for a promote, a demote, an adopt or a release."""
        self._now_ms = now_ms
        self._report_members()
        if self._replica.role != self.role:
            self.role = self._replica.role
            self._pipe.send(role=self.role)
        self._order_survey(now_ms)
        self._describe(now_ms)
        if self.enabled:
            self._order_score(self._replica.desired_score)
            self._order_attributes(now_ms, acting)
            self._report_deposed(now_ms, acting)
            if node := self._replica.pair.node_to_check(now_ms):
                self._pipe.request(look=node, began=self._replica.pair.moment(now_ms))

    def on_peer_check(self, found: guardian_packets.PeerCheck | None, now_ms: int) -> None:
        """The guardian's answer to an order to look at another node. None: one of Pacemaker's tools failed."""
        pair = self._replica.pair
        if found is None:
            pair.on_peer_check(None, now_ms)
            return
        # JSON has made lists of the tuples.
        process, former, operation, began = found["process"], found["former"], found["operation"], found["began"]
        look = PeerCheck(
            node=found["node"],
            process=ProcessId(*process) if process else None,
            ended=found["ended"],
            stopped=found["stopped"],
            off=found["off"],
            absent=found["absent"],
            fenced=tuple(found["fenced"]),
            fencing_failed=found["fencing_failed"],
            fencing_disabled=found["fencing_disabled"],
            operation=(operation[0], operation[1]) if operation else None,
            lost=found["lost"],
            joins=found["joins"],
            left=found["left"],
            maintenance=found["maintenance"],
            former=ProcessId(*former) if former else None,
            began=Moment(*began) if began else None,
        )
        pair.on_peer_check(look, now_ms)

    def on_cluster_status(self, found: guardian_packets.ClusterStatus | None, now_ms: int) -> None:
        """The guardian's answer to an order for a survey. None: Pacemaker's tool failed."""
        self._surveys.on_result(ClusterStatus(**found) if found else None, now_ms)

    def _order_survey(self, now_ms: int) -> None:
        surveys, environment = self._surveys, self._replica.environment
        if surveys.due(now_ms) and self.enabled:
            self._pipe.request(survey=True)
        barred = surveys.promotion_blocker or self._restart_ahead()
        if (barred, surveys.unpromoted) != (environment.promotion_blocker, environment.unpromoted):
            self._replica.environment = environment._replace(promotion_blocker=barred, unpromoted=surveys.unpromoted)

    def _restart_ahead(self) -> Condition | None:
        """The next process of one of two members cannot go on alone before it has met the other one (T1)."""
        local = self._replica.local
        if self._now_ms >= self._restart_until_ms or len(local.voters) != 2 or self._external:
            return None
        return Code.BLOCKED_RESTART_PENDING(node=local.member.node)

    def _report_members(self) -> None:
        """The guardian must know who could go on if this daemon stood still (food/guardian/controllers/stall.py)."""
        local = self._replica.local
        members = local.log.members
        if members is None or members is self._members:
            return
        self._members = members
        others = [member.node for member in members.members if member.store != local.store]
        one_of_two = len(members.members) == 2 and len(others) == 1
        needed = 1 if one_of_two else quorum.majority(members.stores)
        self._pipe.send(voters=others, needed=needed, away=list(members.away))

    def _order_score(self, score: DesiredScore) -> None:
        last = self._score
        if last and (last.score, last.if_replaceable) == (score.score, score.if_replaceable):
            return
        self._score = score
        self._score_order = self._pipe.request(score=score.score, why=score.why, if_replaceable=score.if_replaceable)
        self._log("info", f"promotion score {'none' if score.score is None else score.score}: {score.why}")

    def _describe(self, now_ms: int) -> None:
        """The only source of food-state, and of the troubles."""
        replica = self._replica
        candidates = [
            *food_state.core_conditions(replica, now_ms),
            replica.pair.false_proof_warning(now_ms),
            self.misconfigured,
            replica.environment.agent_fault,
            *self.links,
            self.inodes,
            Code.LOW_MEMORY() if self.low_memory else None,
            replica.environment.cib_update_error,
            *self.guardian_conditions,
        ]
        conditions = [condition for condition in candidates if condition]
        if conditions != self._conditions:
            self._conditions, self._summary, self._summary_since_ms = (
                conditions,
                food_state.format_food_state(conditions),
                now_ms,
            )
            replica.environment = replica.environment._replace(conditions=food_state.conditions_for_peers(conditions))
        self._condition_log.update(replica.environment.conditions, now_ms)

    def _order_attributes(self, now_ms: int, acting: bool) -> None:
        text, quiet = self._summary, now_ms - self._summary_since_ms >= ATTRIBUTE_QUIET_MS
        outdated = (text, self.keys) != self._attributes
        if outdated and self._outdated_ms is None:
            self._outdated_ms = now_ms
        elif quiet and not outdated:
            self._outdated_ms = None
        late = self._outdated_ms is not None and now_ms - self._outdated_ms >= ATTRIBUTE_LATE_MS
        local = self._replica.local
        # A list of two still counts while the list that follows it is not committed.
        one_of_two = len(local.voters) == 2 or local.extra_quorum_stores
        will = {f"{self._name}-store": store_text(local, "ended")} if one_of_two else {}
        if will and self._replica.role == Role.BACKUP:
            # Pacemaker may stop and start this instance before the primary has looked, so this one outlives the stop.
            # A primary does without it: the other one is promoted first, and each attribute would delay that.
            will[f"{self._name}-ended"] = store_text(local)
        if will != self._will:  # at once: the other one of two may wait for the proof that this process has ended
            self._will = will
            self._pipe.request(attributes={}, will=will)
        if outdated and (quiet or late) and not acting:
            self._attributes, self._outdated_ms = (text, self.keys), None
            # `store` shows an operator a store that was copied or rolled back; `keys`, two nodes with different keys.
            store = store_text(local, "external" if self._external else "")
            texts: dict[str, str | None] = {"state": text, "store": store, "keys": self.keys}
            if one_of_two:
                texts["ended"] = None
            # Nodes with different keys cannot exchange conditions, so the doctor reads this one from Pacemaker.
            texts["secret"] = "changed" if any(one.code is Code.SECRET_CHANGED for one in self._conditions) else None
            attributes = {f"{self._name}-{name}": value for name, value in texts.items()}
            self._pipe.request(attributes=attributes, will=will)

    def _report_deposed(self, now_ms: int, acting: bool) -> None:
        """A deposed primary gives its score up at once, so Pacemaker should demote it. If it does not, the node is
        reported as failed."""
        if not self._replica.deposed or acting or not self.score_written:
            self._deposed_ms = None
        elif self._deposed_ms is None:
            self._deposed_ms = now_ms
        elif now_ms - self._deposed_ms >= ROLE_MOVE_MS:
            self._deposed_ms = now_ms + FAIL_AGAIN_MS
            reason = self._replica.failure or "another node is primary"
            self._log("error", f"reporting a failure to the cluster: {reason}")
            self._pipe.request(fail=reason)
            self.on_failure()
