"""Handles the OCF resource agent's requests: monitor, promote, demote, notify, reload, adopt and release.

The fence gate sends its requests over the same socket.

Most requests get an immediate reply. The others span several loop iterations and are tracked as a `PendingAction`. For
a promote, `handle` parses the request, `_promote` starts the promotion in the core, and `Promote.outcome` is polled
until it has finished.

A daemon started outside Pacemaker (`external`) replicates from the start, but reports "not running" to the agent until
the guardian confirms that a resource has adopted it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from food.conditions.catalog import Code
from food.core.failover.promotion_score import SCORE_IN_SYNC
from food.core.replica import Replica
from food.daemon.control import fence_gate
from food.daemon.control.guardian_client import GuardianClient
from food.daemon.control.guardian_pipe import GuardianPipe
from food.daemon.control.successor_wait import SuccessorWait
from food.shared.wire.codec import REQUEST_ITEMS_MAX, InvalidFrame, pack, short_repr, unpack
from food.shared.wire.roles import Role

OCF_SUCCESS, OCF_ERR_GENERIC, OCF_ERR_ARGS = 0, 1, 2
OCF_NOT_RUNNING, OCF_RUNNING_PROMOTED, OCF_FAILED_PROMOTED = 7, 8, 9
OCF_DEGRADED, OCF_DEGRADED_PROMOTED = 190, 191

VERSION = 1
FRAME_BYTES_MAX = 8 * 1024
TIMEOUT_MS_MAX = 24 * 3600 * 1000
REINSTALL = "the agent and the daemon are of different versions: install food again on this node, and restart it"
PENDING_MAX = 16  # Pacemaker runs one action at a time
# Fractions of an action's timeout:
PROMOTE_SHARE = 0.8  # for the promotion; the rest is for writing the score or aborting cleanly
HANDOVER_SHARE = 0.6  # for letting a peer rejoin and take the role over during a demote; writes continue
DRAIN_SHARE = 0.2  # for writes in flight when a primary is demoted
REPLY_SHARE = 0.95  # the agent always gets a reply by then, before Pacemaker kills it
DRAIN_MS_MAX = 2_000

Reply = Callable[[bytes], None]
Outcome = tuple[int, str]  # an OCF exit code, and the reason for an operator


class Request(NamedTuple):
    fields: dict[str, Any]
    timeout_ms: int
    reply: Reply

    @property
    def origin_text(self) -> str:
        """A phrase for the log that says who sent the request."""
        if self.fields.get("standalone"):  # `food dev` or a witness
            return "requested at startup, as the only node"
        return "requested manually, not by Pacemaker" if self.fields.get("by_hand") else "requested by Pacemaker"


class AgentRequests:
    """Dispatches the resource agent's requests and tracks the actions that are still in progress."""

    def __init__(
        self,
        replica: Replica,
        pipe: GuardianPipe,
        guardian: GuardianClient,
        log: Callable[[str, str], None],
        *,
        external: bool = False,
    ):
        self.replica = replica
        self.pipe = pipe
        self.guardian = guardian
        self.use_degraded = False  # the parameter `degraded`: whether monitor returns the OCF degraded codes
        self._external = external  # started outside Pacemaker: "not running" until a resource adopts it
        self._log = log
        self._pending: list[PendingAction] = []
        self._resource_parameters: dict[str, str | None] | None = None  # from the last request that included them
        self._handlers: dict[str, Callable[[Request, int], None]] = {
            "monitor": self._monitor,
            "promote": self._promote,
            "demote": self._demote,
            "adopt": self._adopt,
            "release": self._release,
            "notify": self._notify,
            "reload": self._reload,
            "status": self._status,
            "fence-gate": self._fence_gate,
            "fence-gate-wait": self._fence_gate_wait,
        }
        replica.environment = replica.environment._replace(adopted=not external)

    @property
    def has_pending_action(self) -> bool:
        """Whether the agent is waiting for a promote, demote, adopt or release to finish."""
        return bool(self._pending)

    def handle(self, frame: bytes, reply: Reply, now_ms: int) -> None:
        """Dispatch one agent request, and record the problems that it reports. `reply` is called now or later."""
        try:
            request = _parse_request(frame, reply)
        except InvalidFrame as error:
            send_reply(reply, OCF_ERR_GENERIC, f"the daemon refused the agent's request: {error}")
            return
        action = request.fields.get("action")
        handler = self._handlers.get(action) if isinstance(action, str) else None
        if handler is None:
            send_reply(reply, OCF_ERR_GENERIC, f"the daemon does not support action {short_repr(action)}; {REINSTALL}")
            return
        if action in ("promote", "demote", "adopt", "release") and len(self._pending) >= PENDING_MAX:
            send_reply(reply, OCF_ERR_GENERIC, f"too many agent actions: {PENDING_MAX} are already waiting")
            return
        if "trouble" in request.fields:
            self._record_misconfiguration(request.fields["trouble"])
        if action in ("monitor", "promote", "demote") and not request.fields.get("by_hand"):
            self._record_agent_fault(request.fields.get("agent_fault"))
        if action in ("adopt", "release") and not self._external:
            send_reply(reply, OCF_ERR_ARGS, "cannot adopt or release a daemon that Pacemaker itself started")
            return
        handler(request, now_ms)

    def _record_agent_fault(self, detail: object) -> None:
        """Raise a health condition if the agent reports that it cannot use its libraries, or else clear it.

        `detail` is the agent's error text, if any. Pass only reports from runs by Pacemaker: a manual run may use
        another Python.
        """
        is_broken = isinstance(detail, str)
        self.guardian.health.agent_fault = Code.AGENT_BROKEN(detail=detail) if is_broken else None
        self.replica.environment = self.replica.environment._replace(agent_broken=is_broken)

    def _record_misconfiguration(self, detail: object) -> None:
        """Record or clear the resource misconfiguration that the agent reports.

        Only the agent sees the resource's configuration, for example whether it is a promotable clone.
        """
        is_reported = isinstance(detail, str) and detail
        self.guardian.health.misconfigured = Code.RESOURCE_MISCONFIGURED(detail=detail) if is_reported else None

    # --- Requests that span several loop iterations ---

    def _promote(self, request: Request, now_ms: int) -> None:
        if not self.replica.environment.adopted:
            send_reply(request.reply, OCF_NOT_RUNNING, Code.NOT_ADOPTED().text)
            return
        self._log("notice", f"promote {request.origin_text}")
        for action in self._pending:
            if isinstance(action, Demote):  # this promote supersedes a demote that is still waiting
                action.successor_wait = None
        self.replica.leadership.promote(now_ms, now_ms + int(request.timeout_ms * PROMOTE_SHARE))
        self._pending.append(Promote(request, now_ms))

    def _demote(self, request: Request, now_ms: int) -> None:
        self._log("notice", f"demote {request.origin_text}")
        demote = Demote(request, now_ms, SuccessorWait(self.replica, now_ms))
        self._pending.append(demote)
        if node := self._step_down_if_due(demote, now_ms):
            self._log("notice", f"demote: this node keeps serving as primary until {node} can take over")

    def _step_down_if_due(self, demote: Demote, now_ms: int) -> str:
        """Continue a pending demote: step down once the peer can take over, or the wait for it has timed out.

        Return the name of the node that the demote is still waiting for, or "".
        """
        if demote.successor_wait is None:
            return ""
        node = demote.successor_wait.awaited_node(now_ms)
        if node and now_ms < demote.step_down_ms:
            return node
        if node:
            self._log(
                "warning",
                f"demote: {node} cannot take over yet, but the wait timed out: this node steps down as primary anyway",
            )
        demote.successor_wait = None
        self._step_down(demote.request, now_ms, demote.step_down_ms)
        return ""

    def _step_down(self, request: Request, now_ms: int, offer_until_ms: int) -> None:
        # No promote follows a manual demote. After a parameter change, all instances stop (protocol.md, H1).
        may_offer = not request.fields.get("by_hand") and not request.fields.get("outdated")
        drain_ms = min(int(request.timeout_ms * DRAIN_SHARE), DRAIN_MS_MAX)
        self.replica.leadership.demote(now_ms, drain_ms, offer_until_ms - now_ms if may_offer else 0)

    def _adopt(self, request: Request, now_ms: int) -> None:
        if any(isinstance(action, Release) for action in self._pending):
            send_reply(request.reply, OCF_ERR_GENERIC, "cannot start: the previous stop action is still running")
            return
        request_number = self.pipe.request(adopt=request.fields["settings"])
        self._pending.append(Adopt(request, now_ms, request_number))

    def _release(self, request: Request, now_ms: int) -> None:
        """Begin a release: the stop action for a daemon that was started outside Pacemaker.

        The daemon keeps running, but steps down if it is primary and no longer updates node attributes.
        """
        self._log("notice", f"release {request.origin_text}")
        self.guardian.is_adopted = False  # the guardian deletes this node's attributes, so write no more of them
        self._step_down(request, now_ms, now_ms + int(request.timeout_ms * HANDOVER_SHARE))
        self._pending.append(Release(request, now_ms))

    def on_adopted(self, name: str | None) -> None:
        """Record that Pacemaker resource `name` now manages this externally started daemon; None if none does.

        Promotion and updates of the score and node attributes are enabled only while a resource manages it.
        """
        self.replica.environment = self.replica.environment._replace(adopted=name is not None)
        self._log("notice", f"adopted by resource {name}" if name else "released: continuing without Pacemaker")
        if name is None:
            self.guardian.is_adopted = False
        else:
            self.guardian.start_publishing(name)

    # --- Requests with an immediate reply ---

    def _monitor(self, request: Request, now_ms: int) -> None:
        """Reply with this node's OCF status, and pass changed resource parameters on to the guardian."""
        if request.fields.get("probe") is True:
            # A probe may find a running primary that Pacemaker did not know. Without a score it would be demoted.
            self.guardian.schedule_score_resend()
        settings = request.fields.get("settings")
        if settings is not None:
            # Changed values mean that Pacemaker dropped a reload because it computed a new transition. That may have
            # happened before the first monitor, and only the guardian knows the values used at startup.
            if self._resource_parameters is None:
                self.pipe.send(monitored=settings)
            elif self._resource_parameters != settings:
                self.pipe.send(reload=settings)
            self._resource_parameters = settings
        send_reply(request.reply, *self.monitor(now_ms), role=self.replica.leadership.pacemaker_role)

    def monitor(self, now_ms: int) -> Outcome:
        """Return the OCF exit code and reason for a monitor action.

        A primary that lost its role without a demote is reported as failed. That also records that Pacemaker is
        expected to restart this node.
        """
        replica, health = self.replica, self.guardian.health
        if not self.replica.environment.adopted:
            return OCF_NOT_RUNNING, Code.NOT_ADOPTED().text
        if replica.leadership.deposed:
            self.guardian.note_restart_expected()
            return OCF_FAILED_PROMOTED, replica.leadership.failure or "another node is primary"
        if replica.leadership.pacemaker_role != replica.role:  # during a takeover
            return (OCF_RUNNING_PROMOTED if replica.leadership.promoted else OCF_SUCCESS), ""
        # A primary that renews its epoch is a candidate for a moment, and still promoted for Pacemaker.
        is_promoting = any(isinstance(action, Promote) for action in self._pending)
        renewing = replica.role == Role.CANDIDATE and replica.leadership.promoted and not is_promoting
        if replica.role == Role.PRIMARY or renewing:
            if self.use_degraded and replica.primary:
                in_sync = replica.primary.in_sync(now_ms - replica.environment.isolation_ms)
                if len(in_sync) < len(replica.local.voters):
                    return OCF_DEGRADED_PROMOTED, health.state_summary(now_ms)
            return OCF_RUNNING_PROMOTED, ""
        healthy = replica.desired_score.score == SCORE_IN_SYNC or replica.role == Role.CANDIDATE
        return (OCF_DEGRADED, health.state_summary(now_ms)) if self.use_degraded and not healthy else (OCF_SUCCESS, "")

    def _notify(self, request: Request, now_ms: int) -> None:
        """Log a clone notification, so that the daemon's log shows what Pacemaker was doing."""
        match request.fields:
            case {"type": str(kind), "operation": str(operation)}:
                nodes = request.fields.get(operation)
                if isinstance(nodes, list) and nodes and all(type(node) is str for node in nodes):
                    self._log("debug", f"notify: {kind:.20}-{operation:.20} of {', '.join(nodes):.400}")
        send_reply(request.reply, OCF_SUCCESS)

    def _reload(self, request: Request, now_ms: int) -> None:
        """Forward new resource parameters to the guardian (the supervisor), and reply with success at once.

        The guardian validates them and later sends back the resulting settings.
        """
        self._resource_parameters = request.fields["settings"]
        self.pipe.send(reload=self._resource_parameters)
        send_reply(request.reply, OCF_SUCCESS)

    def _fence_gate(self, request: Request, now_ms: int) -> None:
        """Reply with success if this node may fence `node` at once. A quorum device's heuristic names no node."""
        node = request.fields.get("node", fence_gate.peer_node(self.replica))
        hold_ms = request.fields.get("hold_ms", 0)
        if type(node) is not str or type(hold_ms) is not int or not 0 <= hold_ms <= TIMEOUT_MS_MAX:
            send_reply(request.reply, OCF_ERR_ARGS, f"node must be a name, and hold_ms from 0 to {TIMEOUT_MS_MAX}")
            return
        if "node" in request.fields:
            is_permitted = fence_gate.may_fence(self.replica, node, hold_ms, now_ms)
        else:
            is_permitted = fence_gate.deserves_vote(self.replica, now_ms)
        if is_permitted:
            send_reply(request.reply, OCF_SUCCESS)
        else:
            send_reply(request.reply, OCF_ERR_GENERIC, peer_silent=fence_gate.is_silent(self.replica, node, now_ms))

    def _fence_gate_wait(self, request: Request, now_ms: int) -> None:
        """Tell a gate without permission what the witness's record shows. A gate in its long wait also reports that."""
        match request.fields:
            case {"pid": int(pid), "limit_s": int(limit_s)}:
                fence_gate.report_wait(self.replica, self.guardian.health, pid, limit_s, now_ms)
        is_due = bool(request.fields.get("is_due"))
        if activity := fence_gate.observe_wait(self.replica, now_ms, is_due=is_due):
            send_reply(request.reply, OCF_SUCCESS, **activity._asdict())
        else:
            send_reply(request.reply, OCF_ERR_GENERIC, "this node's store is empty, so it does not read the witness")

    def _status(self, request: Request, now_ms: int) -> None:
        """Reply with the node's one-line state summary. Only tests send this request."""
        send_reply(request.reply, OCF_SUCCESS, status=self.guardian.health.state_summary(now_ms))

    # --- Completing pending actions ---

    def reply_to_finished(self, now_ms: int) -> None:
        """Reply to the agent for each pending action that has finished or timed out."""
        self._pending = [action for action in self._pending if not self._reply_if_finished(action, now_ms)]

    def _reply_if_finished(self, action: PendingAction, now_ms: int) -> bool:
        if isinstance(action, Demote) and self._step_down_if_due(action, now_ms):
            return False
        outcome = action.outcome(self, is_overdue=now_ms >= action.deadline_ms)
        if outcome is None:
            return False
        send_reply(action.request.reply, *outcome)
        return True


class PendingAction:
    """An agent action that is in progress and has not been replied to yet."""

    def __init__(self, request: Request, now_ms: int):
        self.request = request
        self.deadline_ms = now_ms + int(request.timeout_ms * REPLY_SHARE)

    def outcome(self, agent: AgentRequests, is_overdue: bool) -> Outcome | None:
        """Return the action's OCF result, or None if it is still running. `is_overdue` refers to its deadline."""
        raise NotImplementedError


class Promote(PendingAction):
    """A pending promote action, which finishes once the outcome is known and the score update has ended.

    If the agent got its reply before the promotion score was written, the role would move back as soon as
    `pcs resource move` removed its constraint. A failed update, or the action's deadline, also ends the wait.
    """

    def outcome(self, agent: AgentRequests, is_overdue: bool) -> Outcome | None:
        role, score_is_settled = agent.replica.role, is_overdue or agent.guardian.score_request_finished
        if role == Role.PRIMARY and score_is_settled:
            return OCF_SUCCESS, ""
        if is_overdue or (agent.replica.leadership.pacemaker_role == Role.BACKUP and score_is_settled):
            agent.guardian.note_restart_expected()
            return OCF_ERR_GENERIC, agent.replica.leadership.failure or "not promoted within the timeout"
        return None


class Demote(PendingAction):
    """A pending demote action, which finishes once the node is a backup and its score update has ended.

    In a two-node cluster, the primary may first wait for the peer to become able to take over. Pacemaker considers a
    node ready as soon as its start action returns, but the node can be promoted only after it has rejoined the
    membership, a few seconds later. If the peer needs more than `HANDOVER_SHARE` of the timeout, or is still starting,
    the cluster has no primary until the operator undoes the move or the standby.

    At its deadline, the action reports success even if it is unfinished.
    """

    def __init__(self, request: Request, now_ms: int, successor_wait: SuccessorWait):
        super().__init__(request, now_ms)
        self.successor_wait: SuccessorWait | None = successor_wait  # None once that wait is over
        self.step_down_ms = now_ms + int(request.timeout_ms * HANDOVER_SHARE)

    def outcome(self, agent: AgentRequests, is_overdue: bool) -> Outcome | None:
        demoted = agent.replica.leadership.pacemaker_role == Role.BACKUP and agent.guardian.score_request_finished
        return (OCF_SUCCESS, "") if demoted or is_overdue else None


class Adopt(PendingAction):
    """A pending adopt: the start action by which a resource takes over a daemon started outside Pacemaker.

    It finishes when the guardian (the daemon's supervisor) confirms or refuses, or at the timeout.
    """

    def __init__(self, request: Request, now_ms: int, request_number: int):
        super().__init__(request, now_ms)
        self._request_number = request_number

    def outcome(self, agent: AgentRequests, is_overdue: bool) -> Outcome | None:
        if agent.pipe.is_pending(self._request_number) and not is_overdue:
            return None
        if agent.replica.environment.adopted:
            return OCF_SUCCESS, ""
        why = agent.pipe.error(self._request_number) or "timed out"
        return OCF_ERR_GENERIC, f"cannot adopt the externally started daemon: {why}"


class Release(PendingAction):
    """A pending release: the stop action that detaches an externally started daemon and leaves it running.

    Once the node has become a backup, it asks the guardian (the daemon's supervisor) to detach from the resource.
    """

    _request_number = 0  # until the guardian has been asked

    def outcome(self, agent: AgentRequests, is_overdue: bool) -> Outcome | None:
        if not self._request_number and agent.replica.role == Role.BACKUP:
            self._request_number = agent.pipe.request(release=True)
        if not is_overdue and (not self._request_number or agent.pipe.is_pending(self._request_number)):
            return None
        if not agent.replica.environment.adopted:
            return OCF_SUCCESS, ""
        why = agent.pipe.error(self._request_number) or "timed out"
        return OCF_ERR_GENERIC, f"cannot release the externally started daemon: {why}"


def send_reply(reply: Reply, code: int, reason: str = "", **more: Any) -> None:
    reply(pack({"v": VERSION, "rc": code, "reason": reason, **more}))


def _parse_request(frame: bytes, reply: Reply) -> Request:
    """Decode and validate an agent request. Raise InvalidFrame if it is malformed."""
    fields = unpack(frame, FRAME_BYTES_MAX, REQUEST_ITEMS_MAX)
    if not isinstance(fields, dict) or fields.get("v") != VERSION:
        raise InvalidFrame(f"it is not in protocol version {VERSION}; {REINSTALL}")
    timeout_ms = fields.get("timeout_ms")
    if type(timeout_ms) is not int or not 0 < timeout_ms <= TIMEOUT_MS_MAX:
        raise InvalidFrame(f"timeout_ms must be a whole number from 1 to {TIMEOUT_MS_MAX}")
    if fields.get("action") in ("reload", "adopt") or fields.get("settings") is not None:
        settings = fields.get("settings")
        if not isinstance(settings, dict) or not all(
            type(name) is str and (value is None or type(value) is str) for name, value in settings.items()
        ):
            raise InvalidFrame("settings must be a map of strings")
    return Request(fields, timeout_ms, reply)
