"""A correct Pacemaker that follows an operator's configuration, and the daemons' real code for talking to it.

It demotes, stops, starts and promotes, and its scheduler answers the daemons' questions. It fences no node until an
action says so, and promotes none before that.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from food.core.failover.promotion_score import SCORE_PRIMARY
from food.daemon.control.cluster_status import ClusterStatusPoller
from food.daemon.control.successor_wait import SuccessorWait
from food.daemon.health.food_state import NodeHealth
from food.shared.cluster.cluster_options import INFINITY
from food.shared.wire.guardian_packets import ClusterStatus, Plan, Question

if TYPE_CHECKING:
    from search.actions import Action
    from search.node import Node
    from search.world import World

HANDOVER_MS = 18_000  # of a demote with the default timeout


class Manager:
    def __init__(self, world: World, action_ms: int, poll_ms: int) -> None:
        """`action_ms` passes before each start and promote, and `poll_ms` before each answer of the scheduler."""
        self._world, self._action_ms, self._poll_ms = world, action_ms, poll_ms
        self.now_ms = 0
        # The configuration
        self.standby: set[str] = set()
        self.banned: set[str] = set()
        self.preferred = ""
        self.pinned = ""  # the node of a resource with which the Promoted role is colocated
        self.has_ticket = True
        self.is_sticky = False  # a resource that follows the Promoted role keeps it on any node that has a score
        self.lost = ""  # the node that has lost its power or its link, and is not fenced yet
        self.cut = ""  # the node whose daemon reaches no peer, although Corosync does
        self.without_witness = ""  # the node that does not reach the witness
        self.stall = "", 0  # a node whose machine pauses, and until when
        self.refused: set[str] = set()  # the nodes that the configuration rules out, and that have got such an answer
        self._pollers: dict[str, tuple[object, ClusterStatusPoller]] = {}  # by node, with its process
        self._polls: dict[str, list[tuple[int, ClusterStatus]]] = {name: [] for name in world.nodes}  # with their ends
        self._successor_waits: dict[
            str, tuple[SuccessorWait, int]
        ] = {}  # by node: of its demote or stop, with the deadline
        self._due_ms: dict[tuple[str, str], int] = {}  # by start or promote
        self._failed: set[str] = set()  # the nodes that have lost their role, and that Pacemaker has yet to restart

    @property
    def stalled(self) -> str:
        name, until_ms = self.stall
        return name if self.now_ms < until_ms else ""

    @property
    def acts_at_once(self) -> bool:
        return not self._action_ms

    # --- The scheduler ---

    def would_promote(self, name: str, *, ignores_bans: bool = False) -> bool:
        """Return whether the configuration allows this node to be promoted."""
        if not self.has_ticket or name in self.standby or self.pinned not in ("", name):
            return False
        return ignores_bans or name not in self.banned

    def _scores(self) -> dict[str, int]:
        """Return the promotion scores in the CIB. A replaceable primary keeps its score while it has no rival."""
        desired = {name: node.core.desired_score for name, node in self._world.nodes.items()}
        scores = {name: each.score for name, each in desired.items() if each.score is not None}
        return scores or {name: SCORE_PRIMARY for name, each in desired.items() if each.if_replaceable}

    def _choice(self, scores: dict[str, int], unbanned: str = "") -> str:
        """Return the node that would be promoted if `scores` replaced the real ones, or ""."""
        ranked = []
        for name, score in (self._scores() | scores).items():
            is_promoted = self._world.nodes[name].core.leadership.promoted
            if score > 0 and self.would_promote(name, ignores_bans=name == unbanned):
                ranked.append((name == self.preferred, self.is_sticky and is_promoted, score, is_promoted, name))
        return max(ranked)[-1] if ranked else ""

    def _status(self, name: str, question: Question | None) -> ClusterStatus:
        is_promoted = any(node.core.leadership.promoted for node in self._world.nodes.values())
        ban = "ban" if name in self.banned else ""
        status = ClusterStatus(
            clone="c", managed=True, busy=not self.is_idle, quorum=True, promoted=is_promoted, ban=ban
        )
        if question:
            scenario = question["scenario"]
            scores = scenario["scores"] | dict.fromkeys(scenario.get("lost", ()), -INFINITY)
            choice = self._choice(scores, name if question["ignores_bans"] else "")
            plan = Plan(promoted=[choice] * bool(choice), stopped=sorted(self.standby), scores=self._scores())
            status.update(question=question, plan=plan)
        return status

    def poll(self, node: Node) -> None:
        """Do what a daemon does at each tick to learn whether Pacemaker would promote its node."""
        process, poller = self._pollers.get(node.name, (None, None))
        polls = self._polls[node.name]
        if process != node.process:
            poller = ClusterStatusPoller(node.core, NodeHealth(node.core), node.now_ms)
            self._pollers[node.name] = node.process, poller
            polls.clear()
        if poller.start_poll_if_due(node.now_ms):
            polls.append((node.now_ms + self._poll_ms, self._status(node.name, poller.question)))
        while polls and polls[0][0] <= node.now_ms:
            _, status = polls.pop(0)
            poller.on_result(status, node.now_ms)
            if "plan" in status and node.name not in status["plan"]["promoted"]:
                self.refused.add(node.name)
        if self.would_promote(node.name):
            self.refused.discard(node.name)
        promotability = poller.outlook.promotability(node.now_ms)
        if promotability is not node.core.environment.promotability:
            node.override(promotability=promotability)

    # --- The actions ---

    @property
    def _has_running_action(self) -> bool:
        """Whether a demote or a stop has not returned yet. An action on a stalled node would not, either."""
        is_demoting = any(_is_demoting(node) for node in self._world.nodes.values())
        return is_demoting or bool(self._successor_waits or self.stalled)

    @property
    def is_idle(self) -> bool:
        return not self._has_running_action and not self._due_ms

    def due_actions(self) -> Iterator[Action]:
        """Yield what Pacemaker and the agents do now. The caller must perform each action before it takes the next."""
        nodes, due_ms = self._world.nodes, self._due_ms
        self._due_ms = {}
        self.refused = {name for name in self.refused if not self.would_promote(name)}
        for name, node in nodes.items():
            if name == self.stalled:
                continue
            if node.is_up:
                yield from self._demote_or_stop(node)
                continue
            self._successor_waits.pop(name, None)
            self._failed.discard(name)
            if name != self.lost and name not in self.standby and self._is_due(("start", name), due_ms):
                yield from [("report_exit", name, "stopped"), ("start", name)]
        if self.lost or self._has_running_action or any(node.core.leadership.promoted for node in nodes.values()):
            return
        if (choice := self._choice({})) and self._is_due(("promote", choice), due_ms):
            yield "promote", choice

    def _is_due(self, step: tuple[str, str], former_due_ms: dict[Any, int]) -> bool:
        due_ms = former_due_ms.get(step, self.now_ms + self._action_ms)
        if self.now_ms < due_ms:
            self._due_ms[step] = due_ms
        return self.now_ms >= due_ms

    def _must_demote(self, node: Node) -> bool:
        if node.core.leadership.deposed:
            self._failed.add(node.name)
            return True
        if not self.would_promote(node.name):
            return True
        return not node.core.candidate and not self.lost and self._choice({}) != node.name

    def _demote_or_stop(self, node: Node) -> Iterator[Action]:
        name, core = node.name, node.core
        if name not in self._successor_waits:
            must_stop = name in self.standby | self._failed and not _is_demoting(node)
            if not (self._must_demote(node) if core.leadership.promoted else must_stop):
                return
            self._successor_waits[name] = SuccessorWait(core, node.now_ms), node.now_ms + HANDOVER_MS
        wait, deadline_ms = self._successor_waits[name]
        if core.leadership.promoted:
            if not wait.awaited_node(node.now_ms) or node.now_ms >= deadline_ms:
                del self._successor_waits[name]
                yield "demote", name, max(0, deadline_ms - node.now_ms)
        elif not wait.advance_stop(node.now_ms):
            del self._successor_waits[name]
            yield "stop", name


def _is_demoting(node: Node) -> bool:
    return node.core.leadership.state.is_leaving and not node.core.takeover.is_interim
