"""Answers the OCF resource agent: monitor, promote, demote, notify, reload, adopt and release.

Most requests are answered at once. The others take several turns and are pending actions meanwhile, at the end of this
file. A promote, for example: `handle` reads the request, `_promote` starts the promotion in the core, and after every
turn `Promote.outcome` looks whether it is over.

A daemon that was started outside Pacemaker (`external`) replicates from the start. To the agent it is not running until
the guardian says that a resource has adopted it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from food.conditions.catalog import Code
from food.core.promotion_score import SCORE_IN_SYNC
from food.core.replica import Replica
from food.daemon.food_state import summary
from food.daemon.guardian_client import GuardianClient
from food.daemon.guardian_pipe import GuardianPipe
from food.daemon.handover import Handover
from food.shared.codec import REQUEST_ITEMS_MAX, InvalidFrame, pack, short_repr, unpack
from food.shared.roles import Role

OCF_SUCCESS, OCF_ERR_GENERIC, OCF_ERR_ARGS = 0, 1, 2
OCF_NOT_RUNNING, OCF_RUNNING_PROMOTED, OCF_FAILED_PROMOTED = 7, 8, 9
OCF_DEGRADED, OCF_DEGRADED_PROMOTED = 190, 191

VERSION = 1
FRAME_BYTES_MAX = 8 * 1024
TIMEOUT_MS_MAX = 24 * 3600 * 1000
PENDING_MAX = 16  # Pacemaker asks for one action at a time
# Parts of an action's timeout:
PROMOTE_SHARE = 0.8  # for the promotion itself; the rest is for writing the score, or for giving up in good order
HANDOVER_SHARE = 0.6  # for taking the other one of two members back in before a demote; writes go on meanwhile
DRAIN_SHARE = 0.2  # for writes in flight when a primary is demoted
ANSWER_SHARE = 0.95  # after this the agent gets an answer in any case, before Pacemaker kills it
DRAIN_MS_MAX = 2_000

Reply = Callable[[bytes], None]
Outcome = tuple[int, str]  # an OCF exit code, and the reason for an operator


class Request(NamedTuple):
    fields: dict[str, Any]
    timeout_ms: int
    reply: Reply

    @property
    def ordered(self) -> str:
        """By whom, for the log."""
        return "ordered by hand, not by the cluster" if self.fields.get("by_hand") else "ordered by the cluster"


class AgentRequests:
    def __init__(
        self,
        replica: Replica,
        pipe: GuardianPipe,
        orders: GuardianClient,
        log: Callable[[str, str], None],
        *,
        external: bool = False,
    ):
        self.replica = replica
        self.pipe = pipe
        self.guardian = orders
        self.adopted = not external
        self.degraded = False  # the parameter: whether monitors report degraded states
        self._external = external
        self._log = log
        self._pending: list[PendingAction] = []
        self._resource_parameters: dict[str, str | None] | None = None  # from the last request that named them
        self._handlers: dict[str, Callable[[Request, int], None]] = {
            "monitor": self._monitor,
            "promote": self._promote,
            "demote": self._demote,
            "adopt": self._adopt,
            "release": self._release,
            "notify": self._notify,
            "reload": self._reload,
            "status": self._status,
        }
        self._allow_promotion(not external)

    @property
    def busy(self) -> bool:
        """Whether the agent waits for an action that takes several turns."""
        return bool(self._pending)

    def handle(self, frame: bytes, reply: Reply, now_ms: int) -> None:
        """Handles one request. `reply` is called now, or after a later turn."""
        try:
            request = _read(frame, reply)
        except InvalidFrame as error:
            send_reply(reply, OCF_ERR_GENERIC, f"the daemon refused the request: {error}")
            return
        action = request.fields.get("action")
        handler = self._handlers.get(action) if isinstance(action, str) else None
        if handler is None:
            send_reply(reply, OCF_ERR_GENERIC, f"the daemon knows no action {short_repr(action)}")
            return
        if action in ("promote", "demote", "adopt", "release") and len(self._pending) >= PENDING_MAX:
            send_reply(reply, OCF_ERR_GENERIC, f"{PENDING_MAX} promotes and demotes are already waiting")
            return
        if "trouble" in request.fields:
            self._note_trouble(request.fields["trouble"])
        if action in ("monitor", "promote", "demote") and not request.fields.get("by_hand"):
            self._record_agent_fault(request.fields.get("agent_fault"))
        handler(request, now_ms)

    def _record_agent_fault(self, detail: object) -> None:
        """Record whether the agent that Pacemaker runs can use its libraries. A manual run may have another Python."""
        fault = Code.AGENT_BROKEN(detail=detail) if isinstance(detail, str) else None
        self.replica.environment = self.replica.environment._replace(agent_fault=fault)

    def _note_trouble(self, trouble: object) -> None:
        """Only the agent knows how the resource is set up: whether it is a promotable clone, for example."""
        known = isinstance(trouble, str) and trouble
        self.guardian.misconfigured = Code.RESOURCE_MISCONFIGURED(detail=trouble) if known else None

    # --- Requests that take several turns ---

    def _promote(self, request: Request, now_ms: int) -> None:
        if not self.adopted:
            send_reply(request.reply, OCF_NOT_RUNNING, Code.NOT_ADOPTED().text)
            return
        self._log("notice", f"promote {request.ordered}")
        for action in self._pending:
            if isinstance(action, Demote):  # the later order counts
                action.handover = None
        self.replica.promote(now_ms, now_ms + int(request.timeout_ms * PROMOTE_SHARE), time.time_ns() // 1_000_000)
        self._pending.append(Promote(request, now_ms))

    def _demote(self, request: Request, now_ms: int) -> None:
        self._log("notice", f"demote {request.ordered}")
        demote = Demote(request, now_ms, Handover(self.replica, now_ms))
        self._pending.append(demote)
        if node := self._step_down_if_due(demote, now_ms):
            self._log("notice", f"demote: serving until {node} can take over")

    def _step_down_if_due(self, demote: Demote, now_ms: int) -> str:
        """Returns the node that the demote still waits for, or ""."""
        if demote.handover is None:
            return ""
        node = demote.handover.awaited_node(now_ms)
        if node and now_ms < demote.step_down_ms:
            return node
        if node:
            self._log("warning", f"demote: {node} cannot take over yet, and the time is up")
        demote.handover = None
        self._step_down(demote.request, now_ms)
        return ""

    def _step_down(self, request: Request, now_ms: int) -> None:
        self.replica.demote(now_ms, min(int(request.timeout_ms * DRAIN_SHARE), DRAIN_MS_MAX))

    def _adopt(self, request: Request, now_ms: int) -> None:
        if not self._external:
            self._refuse_handover(request)
            return
        if any(isinstance(action, Release) for action in self._pending):
            send_reply(request.reply, OCF_ERR_GENERIC, "a release is under way")
            return
        order = self.pipe.request(adopt=request.fields["settings"])
        self._pending.append(Adopt(request, now_ms, order))

    def _release(self, request: Request, now_ms: int) -> None:
        """Pacemaker forgets this node, which goes on without it. A primary steps down first."""
        if not self._external:
            self._refuse_handover(request)
            return
        self._log("notice", f"release {request.ordered}")
        self.guardian.enabled = False  # the guardian deletes what Pacemaker has: nothing may be written after that
        self._step_down(request, now_ms)
        self._pending.append(Release(request, now_ms))

    @staticmethod
    def _refuse_handover(request: Request) -> None:
        send_reply(request.reply, OCF_ERR_ARGS, "started by Pacemaker, not outside: it cannot be adopted or released")

    def _allow_promotion(self, allowed: bool) -> None:
        self.replica.environment = self.replica.environment._replace(adopted=allowed)

    def on_adopted(self, name: str | None) -> None:
        """The guardian says which resource this daemon belongs to from now on. After a release it is none."""
        self.adopted = name is not None
        self._allow_promotion(self.adopted)
        self._log("notice", f"adopted by resource {name}" if name else "released: goes on without Pacemaker")
        if name is None:
            self.guardian.enabled = False
        else:
            self.guardian.begin(name)

    # --- Requests that are answered at once ---

    def _monitor(self, request: Request, now_ms: int) -> None:
        if request.fields.get("probe") is True:
            # A probe may find a running primary that Pacemaker did not know. Without a score it would be demoted.
            self.guardian.resend_score()
        settings = request.fields.get("settings")
        if settings is not None:
            # New values mean that Pacemaker forgot a reload, because it computed a new transition in between.
            # That may have happened before the first monitor, and only the guardian knows the values of the start.
            if self._resource_parameters is None:
                self.pipe.send(monitored=settings)
            elif self._resource_parameters != settings:
                self.pipe.send(reload=settings)
            self._resource_parameters = settings
        send_reply(request.reply, *self.monitor(now_ms), role=self.replica.role)

    def monitor(self, now_ms: int) -> Outcome:
        replica = self.replica
        if not self.adopted:
            return OCF_NOT_RUNNING, Code.NOT_ADOPTED().text
        if replica.deposed:
            self.guardian.on_failure()
            return OCF_FAILED_PROMOTED, replica.failure or "another node is primary"
        # A primary that renews its epoch is a candidate for a moment, and still promoted for Pacemaker.
        renewing = replica.candidate is not None and not any(isinstance(action, Promote) for action in self._pending)
        if replica.role == Role.PRIMARY or renewing:
            if self.degraded and replica.primary:
                in_sync = replica.primary.in_sync(now_ms - replica.environment.isolation_ms)
                if len(in_sync) < len(replica.local.voters):
                    return OCF_DEGRADED_PROMOTED, summary(replica, now_ms)
            return OCF_RUNNING_PROMOTED, ""
        healthy = replica.desired_score.score == SCORE_IN_SYNC or replica.role == Role.CANDIDATE
        return (OCF_DEGRADED, summary(replica, now_ms)) if self.degraded and not healthy else (OCF_SUCCESS, "")

    def _notify(self, request: Request, now_ms: int) -> None:
        """Only logged, so that the daemon's log shows what Pacemaker was doing."""
        match request.fields:
            case {"type": str(kind), "operation": str(operation)}:
                nodes = request.fields.get(operation)
                if isinstance(nodes, list) and nodes and all(type(node) is str for node in nodes):
                    self._log("debug", f"notify: {kind:.20}-{operation:.20} of {', '.join(nodes):.400}")
        send_reply(request.reply, OCF_SUCCESS)

    def _reload(self, request: Request, now_ms: int) -> None:
        """The guardian checks the parameters, and sends back the settings that follow from them."""
        self._resource_parameters = request.fields["settings"]
        self.pipe.send(reload=self._resource_parameters)
        send_reply(request.reply, OCF_SUCCESS)

    def _status(self, request: Request, now_ms: int) -> None:
        """Only tests ask this."""
        send_reply(request.reply, OCF_SUCCESS, status=summary(self.replica, now_ms))

    # --- After every turn ---

    def reply_to_finished(self, now_ms: int) -> None:
        self._pending = [action for action in self._pending if not self._answered(action, now_ms)]

    def _answered(self, action: PendingAction, now_ms: int) -> bool:
        if isinstance(action, Demote) and self._step_down_if_due(action, now_ms):
            return False
        outcome = action.outcome(self, late=now_ms >= action.deadline_ms)
        if outcome is None:
            return False
        send_reply(action.reply, *outcome)
        return True


class PendingAction:
    """An action that the agent waits for."""

    def __init__(self, request: Request, now_ms: int):
        self.reply = request.reply
        self.deadline_ms = now_ms + int(request.timeout_ms * ANSWER_SHARE)

    def outcome(self, agent: AgentRequests, late: bool) -> Outcome | None:
        """None while the action goes on. `late`: the agent must have an answer now."""
        raise NotImplementedError


class Promote(PendingAction):
    """Over once the node has its new role, and Pacemaker the score that belongs to it.

    If the agent got its answer before the score is written, the role would move back as soon as `pcs resource move`
    removes its constraint.
    """

    def outcome(self, agent: AgentRequests, late: bool) -> Outcome | None:
        role, settled = agent.replica.role, late or agent.guardian.score_written
        if role == Role.PRIMARY and settled:
            return OCF_SUCCESS, ""
        if late or (role == Role.BACKUP and settled):
            agent.guardian.on_failure()
            return OCF_ERR_GENERIC, agent.replica.failure or "not promoted in the time given"
        return None


class Demote(PendingAction):
    """Waits for the score for the same reason. Before that, it may wait for a successor."""

    def __init__(self, request: Request, now_ms: int, hand_over: Handover):
        super().__init__(request, now_ms)
        self.request = request
        self.handover: Handover | None = hand_over  # None once that wait is over
        self.step_down_ms = now_ms + int(request.timeout_ms * HANDOVER_SHARE)

    def outcome(self, agent: AgentRequests, late: bool) -> Outcome | None:
        demoted = agent.replica.role == Role.BACKUP and agent.guardian.score_written
        return (OCF_SUCCESS, "") if demoted or late else None


class Adopt(PendingAction):
    def __init__(self, request: Request, now_ms: int, order: int):
        super().__init__(request, now_ms)
        self._order = order

    def outcome(self, agent: AgentRequests, late: bool) -> Outcome | None:
        if agent.pipe.is_pending(self._order) and not late:
            return None
        if agent.adopted:
            return OCF_SUCCESS, ""
        why = agent.pipe.error(self._order) or "not in the time given"
        return OCF_ERR_GENERIC, f"adopt was not carried out: {why}"


class Release(PendingAction):
    """The guardian gets its order once the node is a backup."""

    def __init__(self, request: Request, now_ms: int):
        super().__init__(request, now_ms)
        self._order = 0

    def outcome(self, agent: AgentRequests, late: bool) -> Outcome | None:
        if not self._order and agent.replica.role == Role.BACKUP:
            self._order = agent.pipe.request(release=True)
        if not late and (not self._order or agent.pipe.is_pending(self._order)):
            return None
        if not agent.adopted:
            return OCF_SUCCESS, ""
        why = agent.pipe.error(self._order) or "not in the time given"
        return OCF_ERR_GENERIC, f"release was not carried out: {why}"


def send_reply(reply: Reply, code: int, reason: str = "", **more: Any) -> None:
    reply(pack({"v": VERSION, "rc": code, "reason": reason, **more}))


def _read(frame: bytes, reply: Reply) -> Request:
    """Raises InvalidFrame."""
    found = unpack(frame, FRAME_BYTES_MAX, REQUEST_ITEMS_MAX)
    if not isinstance(found, dict) or found.get("v") != VERSION:
        raise InvalidFrame(f"a request is a map with v: {VERSION}; agent and daemon are of different versions")
    timeout_ms = found.get("timeout_ms")
    if type(timeout_ms) is not int or not 0 < timeout_ms <= TIMEOUT_MS_MAX:
        raise InvalidFrame(f"timeout_ms must be a whole number from 1 to {TIMEOUT_MS_MAX}")
    if found.get("action") in ("reload", "adopt") or found.get("settings") is not None:
        settings = found.get("settings")
        if not isinstance(settings, dict) or not all(
            type(name) is str and (value is None or type(value) is str) for name, value in settings.items()
        ):
            raise InvalidFrame("settings must be a map of texts")
    return Request(found, timeout_ms, reply)
