"""Tell Raft when to campaign and when to resign, and track by what right this node leads.

Pacemaker chooses the leader by calling `promote` and `demote`. With the parameter takeover_ms, a backup starts an
election by itself if the primary is silent (takeover.py), or offers its role (handover.py). Even without it, the only
member does so to readmit its peer (rejoin.py).

This module gathers the facts, policy.py decides, and this module carries the decision out. roles/transitions.py has the
states of the role, and their transitions.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.core.environment import Promotability
from food.core.failover import policy
from food.core.failover.commit_stall import CommitStall
from food.core.failover.former_primary import PrimaryTracker
from food.core.failover.handover import Handover
from food.core.failover.lent_role import LentRole
from food.core.failover.policy import Decision, RoleView
from food.core.failover.promotion_score import ScoreKeeper
from food.core.failover.rejoin import Rejoin
from food.core.failover.silence import Silence
from food.core.failover.takeover import Takeover
from food.core.failover.turn import Turn
from food.core.raft.membership import RESPONSIVE_MS
from food.core.raft.messages import Epoch, Member, PollReply
from food.core.raft.peers import Peers
from food.core.raft.promotions import Promotion
from food.core.raft_node import RaftNode
from food.core.requests.hold import RequestHold
from food.core.roles.candidate import ProofSource
from food.core.roles.primary import Primary
from food.core.roles.transitions import Event, Mandate, Phase, RoleMachine, RoleState
from food.shared.wire.roles import Role

REELECTION_TIMEOUT_MS = 2_000  # without progress, for an election that a node starts by itself
GIVE_WAY_DRAIN_MS = 500  # for the writes in flight when an interim primary steps down
GIVE_WAY_OFFER_MS = 2_000  # for its offers before that


class Leadership:
    """The only object that changes the state of the role. It is `RaftNode`'s observer."""

    def __init__(
        self,
        raft: RaftNode,
        role: RoleMachine,
        *,
        peers: Peers,
        proofs: ProofSource,
        silence: Silence,
        takeover: Takeover,
        turn: Turn,
        lent_role: LentRole,
        rejoin: Rejoin,
        handover: Handover,
        score: ScoreKeeper,
        commit_stall: CommitStall,
        hold: RequestHold,
        primary_tracker: PrimaryTracker,
    ):
        self._raft = raft
        self._local = raft.local
        self._role = role
        self._peers = peers
        self._proofs = proofs
        self._silence = silence
        self._takeover = takeover
        self._turn = turn
        self._lent_role = lent_role
        self._rejoin = rejoin
        self._handover = handover
        self._score = score
        self._commit_stall = commit_stall
        self._hold = hold
        self._primary_tracker = primary_tracker
        self.failure: str | None = None  # why the last promote failed, or why the leadership was lost
        self._election_deadline_ms = 0  # by then, the new epoch's first entry must be committed
        # A primary that steps down may first offer its role to its peers. If none takes it, it *drains*: it refuses new
        # writes, and gives those in flight this long to commit.
        self._drain_ms = 0
        self._drain_until_ms = 0
        raft.set_observer(self)

    # --- What Pacemaker sees ---

    @property
    def state(self) -> RoleState:
        return self._role.state

    @property
    def promoted(self) -> bool:
        """Whether Pacemaker has requested a promote, and no demote since."""
        return self.state.is_promoted

    @property
    def deposed(self) -> bool:
        """Whether Pacemaker considers this node promoted although it has lost that role for good."""
        return self.state is RoleState.DEPOSED

    @property
    def pacemaker_role(self) -> Role:
        """The role to report to Pacemaker, which does not learn of a takeover (protocol.md, O4 and O6)."""
        if self.state.is_interim:
            return Role.BACKUP
        return Role.PRIMARY if self.state.mandate is Mandate.LENT else self._raft.role

    @property
    def lost_role(self) -> Condition | None:
        """Why this node does not lead although Pacemaker considers it promoted, or None."""
        if not self.deposed:
            return None
        return Code.PROMOTION_LOST(epoch=self._local.promise.number, cause=self.failure or "superseded")

    # --- Pacemaker's actions ---

    def promote(self, now_ms: int, deadline_ms: int) -> None:
        """Try to become primary by `deadline_ms`; the outcome appears in the role, or in `failure`."""
        if self.state.is_leaving:
            self._step_down(None)  # a demote ends a leadership for good: this promote needs a new epoch
        self.failure = None
        self._set_election_deadline(deadline_ms)
        if self.state.mandate in (Mandate.INTERIM, Mandate.SUSPENDED):
            self._primary_tracker.on_interim_confirmed(now_ms)
        self._role.apply(Event.PROMOTE)
        self.lend_role_if_dropped(now_ms)
        # An election or a leadership that this node began by itself simply continues.
        if self.state is RoleState.CANDIDATE and not self._raft.candidate:
            self._start_election(now_ms)

    def lend_role_if_dropped(self, now_ms: int) -> None:
        """Let a promote wait, instead of failing, while an interim primary has yet to readmit this node."""
        if self.state is not RoleState.CANDIDATE:
            return
        if decision := policy.while_being_promoted(self._view_for_event(now_ms)):
            self._lend_role(decision)
            self._step_down(None)

    def demote(self, now_ms: int, drain_ms: int, offer_ms: int = 0) -> None:
        """Stop leading, or cancel an election; the demote is complete once the role is backup.

        A healthy primary first offers its role to its peers, for at most `offer_ms`. If none takes it, writes in flight
        get `drain_ms` to commit, unless this primary has lost contact with a majority.
        """
        self.failure = None
        self._begin_leaving(Event.DEMOTE, now_ms, drain_ms, offer_ms)

    def offer_role_before_exit(self, now_ms: int, offer_ms: int) -> None:
        """Let an interim primary offer its role for at most `offer_ms`, because Pacemaker stops it without a demote."""
        if self.state.is_interim and policy.on_request_to_leave(self._view_for_event(now_ms)):
            self._begin_leaving(Event.DISARM, now_ms, 0, offer_ms)

    def accepts_pre_vote(self, sender: Member, reply: PollReply) -> bool:
        """Return whether a poll reply counts for this candidate."""
        state = self.state
        if state is RoleState.PLANNED_PRE_CANDIDATE:  # it must not outbid the node that Pacemaker promotes
            return reply.promise == self._local.promise and reply.role != Role.CANDIDATE
        if state.phase is Phase.PRE_VOTING:
            return self._turn.accepts_pre_vote(sender, reply)
        if state.mandate is Mandate.LENT:
            return self._lent_role.accepts_pre_vote(reply)
        return True

    # --- Time ---

    def tick(self, now_ms: int) -> None:
        """Begin or end an interim leadership, or take a lent role back, if that is due."""
        view = self._view(now_ms)
        decision = policy.on_tick(view)
        if decision is Decision.ARM:  # an armed node may act in the same tick
            self._role.apply(decision.event)
            view = self._view(now_ms)
            decision = policy.on_tick(view)
        if decision not in (Decision.STAND_BACK, Decision.ACCEPT_OFFER):
            self._track_waits(now_ms)
        if decision:
            self._carry_out(decision, view, now_ms)
        else:
            self._extend_own_election()

    def _track_waits(self, now_ms: int) -> None:
        """Decline an offer that cannot be accepted, and track an armed backup node's wait for its turn."""
        score = self._score.desired.score
        self._handover.decline_offer_if_due(self._raft.backup, score is not None, now_ms)
        if self.state is RoleState.ARMED_BACKUP:
            self._turn.track_turn(score, now_ms)

    def _extend_own_election(self) -> None:
        """Postpone the deadline of an election that this node began by itself, while it or a voter catches up.

        A new epoch would restart the transfer of a snapshot, so a large one would never arrive.
        """
        state = self.state
        is_own = state.mandate is Mandate.LENT or (state.is_interim and not state.is_leaving)
        if is_own and self._raft.role == Role.CANDIDATE:
            candidate = self._raft.candidate
            progress_ms = candidate.progress_ms if candidate else self._commit_stall.progress_ms
            self._set_election_deadline(max(self._election_deadline_ms, progress_ms + REELECTION_TIMEOUT_MS))

    def tick_primary(self, primary: Primary, now_ms: int) -> None:
        """Step down after a timed-out promotion or a finished demote, or offer the role to the next peer."""
        view = self._view(now_ms)
        if decision := policy.on_primary_tick(view):
            self._carry_out(decision, view, now_ms)
        elif view.state.phase is Phase.OFFERING:
            self._score.on_demote(now_ms)  # a successor may end this phase at any moment
            if not self._handover.advance_offers(primary, now_ms):
                self._role.apply(Event.END_OFFERS)
                self._drain(primary, now_ms)

    def assert_state_matches_raft(self) -> None:
        state = self.state
        primary = self._raft.primary
        expected = (state.has_candidate, state.has_primary, state.phase is Phase.DRAINING)
        actual = (bool(self._raft.candidate), bool(primary), bool(primary and primary.draining))
        assert actual == expected, f"in state {state.name}, (candidate, primary, draining) is {actual}"

    # --- The policy's view ---

    def _view(self, now_ms: int) -> RoleView:
        """Return the facts from which policy.py decides on a change of role.

        This runs in every tick, so it gathers only those that can matter in the current state.
        """
        state = self.state
        raft = self._raft
        if raft.primary and not state.is_interim:
            return self._view_of_primary(raft.primary, now_ms)
        if state is RoleState.ARMED_BACKUP:  # it may start an election without Pacemaker
            score = self._score.desired.score
            return RoleView(
                state,
                is_pacemaker_at_work=self._silence.is_pacemaker_at_work(now_ms),
                has_acceptable_offer=self._handover.can_accept_offer(raft.backup, score is not None, now_ms),
                is_own_turn=self._turn.is_own_turn(score, now_ms),
                must_readmit=self._must_readmit(now_ms),
            )
        if state is RoleState.LENT_BACKUP:  # it is still promoted, but a peer has taken over
            may_try = now_ms >= self._turn.next_attempt_ms
            return RoleView(
                state,
                is_role_lost=self._lent_role.is_lost(now_ms),
                may_take_role_back=may_try and self._lent_role.may_take_back(raft.backup, raft.caught_up_ms, now_ms),
            )
        if state.is_interim:  # it leads or campaigns without being promoted
            return self._view_of_interim(now_ms)
        return RoleView(
            state, has_reason_to_arm=self._silence.has_reason_to_arm(now_ms), must_readmit=self._must_readmit(now_ms)
        )

    def _must_readmit(self, now_ms: int) -> bool:
        return self._rejoin.is_overdue(now_ms) and self._score.could_lead_as_member(now_ms)

    def _view_of_primary(self, primary: Primary, now_ms: int) -> RoleView:
        return RoleView(
            self.state,
            is_serving=primary.serving,
            is_past_deadline=now_ms >= self._election_deadline_ms,
            is_drained=primary.draining and (not primary.pending or now_ms >= self._drain_until_ms),
            has_lost_quorum=self.state.is_leaving and self._silence.has_lost_quorum(now_ms),
        )

    def _view_of_interim(self, now_ms: int) -> RoleView:
        primary = self._raft.primary
        view = self._view_of_primary(primary, now_ms) if primary else RoleView(self.state)
        yield_reason = self._score.yield_reason(now_ms) if view.is_serving else None
        would_peer_take_over = yield_reason and self._score.has_peer_with_space(now_ms) and self._turn.may_yield(now_ms)
        promotability = self._local.environment.promotability
        return view._replace(
            is_pacemaker_at_work=self._silence.is_pacemaker_at_work(now_ms),
            is_former_primary_back=self._silence.is_former_primary_back(now_ms),
            is_refused_by_pacemaker=promotability is Promotability.REFUSED,
            is_allowed_by_pacemaker=promotability is Promotability.ALLOWED,
            is_needed_for_rejoin=self._rejoin.needs_this_node(now_ms),
            is_rejoin_in_progress=self._rejoin.is_in_progress(now_ms),
            yield_reason=yield_reason if would_peer_take_over else None,
        )

    def _view_for_event(self, now_ms: int) -> RoleView:
        """Return the facts for a tick, and those that only a rare event needs."""
        view = self._view(now_ms)._replace(
            is_takeover_enabled=self._takeover.is_enabled_anywhere,
            is_dropped_by_interim=self._lent_role.is_dropped_by_interim(now_ms),
        )
        primary = self._raft.primary
        if primary is None:
            return view
        has_bad_data = self._local.damage or self._raft.divergence.reason
        return view._replace(
            is_unopposed=self._is_unopposed(now_ms),
            is_healthy=not (primary.is_isolated(now_ms) or self._commit_stall.why or has_bad_data),
            has_offer_target=bool(self._handover.successors(primary, now_ms)),
        )

    def _is_unopposed(self, now_ms: int) -> bool:
        """Return whether a quorum is responsive and no responsive peer is a candidate."""
        if self._hold.is_active:  # a candidate has announced itself, which no poll reply may show yet
            return False
        responsive = self._peers.recent(now_ms, RESPONSIVE_MS)
        has_rival = any(peer.reply.role == Role.CANDIDATE for peer in responsive.values())
        return not has_rival and self._local.is_quorum({self._local.store, *responsive})

    # --- Carrying out decisions ---

    def _carry_out(self, decision: Decision, view: RoleView, now_ms: int) -> None:
        """Make the change of role that the policy has chosen in a tick, from the facts in `view`.

        An *interim* primary leads without being promoted. The promoted node that it supersedes has *lent* its role.

        `_step_down` ends an election or a leadership at once. With `_begin_leaving`, a primary may first offer its
        role to a peer and let its writes in flight commit.
        """
        log_change = self._local.outbox.log_change
        deadline_ms = now_ms + REELECTION_TIMEOUT_MS
        match decision:
            case Decision.ACCEPT_OFFER:  # the primary is leaving, and offers its role to this node
                self._handover.accept_offer(now_ms)
                self._campaign(decision.event, now_ms, deadline_ms)
            case Decision.TAKE_OVER:
                silence = self._silence.describe(now_ms)
                log_change("warning", f"takeover: {silence}, so this node tries to become the interim primary")
                self._campaign(decision.event, now_ms, deadline_ms)
            case Decision.TAKE_ROLE_BACK:
                log_change("notice", "takeover: this node is still promoted, and takes its role back")
                # A promote action may still be waiting, and its later deadline must not be shortened.
                self._campaign(decision.event, now_ms, max(self._election_deadline_ms, deadline_ms))
            case Decision.READMIT:
                log_change("notice", "readmission: this node is not promoted, and leads only to let its peer rejoin")
                self._campaign(decision.event, now_ms, deadline_ms)
            case Decision.END_READMISSION:
                log_change("notice", "readmission ended: this node steps down, and waits for Pacemaker")
                self._begin_leaving(decision.event, now_ms, drain_ms=0)
            case Decision.SUSPEND:
                cause = "Pacemaker would not promote this node"
                log_change("warning", f"takeover suspended: {cause}, so it serves no client")
                self._role.apply(decision.event)
            case Decision.RESUME:
                log_change("notice", "takeover resumed: Pacemaker would promote this node again")
                self._role.apply(decision.event)
            case Decision.STAND_BACK:  # Pacemaker is moving the role, and an election would compete with its choice
                self._begin_leaving(decision.event, now_ms, drain_ms=0)
            case Decision.GIVE_WAY:
                log_change("notice", "takeover ended: Pacemaker would not promote this node")
                self._begin_leaving(decision.event, now_ms, GIVE_WAY_DRAIN_MS, GIVE_WAY_OFFER_MS)
            case Decision.STEP_DOWN:  # for example, a demote has finished, or the silent primary is back
                self._step_down(None)  # this is no failure, so it has no reason to report
            case Decision.TIME_OUT:
                self._step_down("promotion timed out: no majority acknowledged the epoch's first entry")
                self._turn.let_peers_try_first()
            case Decision.YIELD:  # this interim primary cannot write, and a peer could
                assert view.yield_reason is not None
                self._turn.on_yield()
                self._commit_stall.on_demote(now_ms)
                self._step_down(f"{view.yield_reason.text}; another node takes over")
            case Decision.KEEP_RETURNED_ROLE:  # it has won its lent role back
                self.failure = None
                self._role.apply(decision.event)
            case _:  # it has not won its lent role back in time, or Pacemaker has promoted another node
                assert decision is Decision.GIVE_UP_LENT_ROLE, decision
                self._role.apply(decision.event)

    def _campaign(self, event: Event, now_ms: int, deadline_ms: int) -> None:
        self._role.apply(event)
        self._set_election_deadline(deadline_ms)
        self._start_election(now_ms)

    def _start_election(self, now_ms: int) -> None:
        if blocker := self._raft.why_not_lead(now_ms):  # Raft would refuse too, but only after the announcement below
            self._step_down(blocker.text)
            if self.state is RoleState.LENT_BACKUP:  # another attempt would fail too
                self._role.apply(Event.END_LOAN)
            return
        if self._handover.announce_election(self._raft.backup, now_ms):
            self._hold.begin(self._local.promise, now_ms)
        self._raft.campaign(self._proofs, now_ms, self._election_deadline_ms)

    def replace_epoch(self, now_ms: int) -> None:
        """Let a primary step down and campaign for a newer epoch, without a promote. Pending client requests fail."""
        self._role.apply(Decision.REPLACE_EPOCH.event)
        self._raft.resign()
        self._set_election_deadline(now_ms + REELECTION_TIMEOUT_MS)
        self._raft.campaign(self._proofs, now_ms, self._election_deadline_ms)

    def _set_election_deadline(self, deadline_ms: int) -> None:
        self._election_deadline_ms = deadline_ms
        if self._raft.candidate:
            self._raft.candidate.set_deadline(deadline_ms)

    def _begin_leaving(self, event: Event, now_ms: int, drain_ms: int, offer_ms: int = 0) -> None:
        """Cancel an election, or begin to end the leadership, because Pacemaker does not want this node to lead."""
        offer = policy.on_request_to_leave(self._view_for_event(now_ms)) if offer_ms > 0 else None
        self._role.apply(event)
        self._drain_ms = drain_ms
        if offer:
            self._role.apply(offer.event)
            self._handover.begin_offers(now_ms + offer_ms)
        elif self._raft.primary:
            self._drain(self._raft.primary, now_ms)
        else:
            self._raft.resign()

    def _drain(self, primary: Primary, now_ms: int) -> None:
        """Refuse new writes, and give those in flight time to commit, unless no majority could commit them."""
        self._commit_stall.on_demote(now_ms)
        self._score.on_demote(now_ms)
        primary.begin_drain()
        self._drain_until_ms = now_ms if primary.is_isolated(now_ms) else now_ms + self._drain_ms

    def _lend_role(self, decision: Decision) -> None:
        self._role.apply(decision.event)
        self._lent_role.on_lent(has_served=self._raft.is_serving)

    def _lend_role_if_due(self, now_ms: int) -> None:
        if decision := policy.on_newer_epoch(self._view_for_event(now_ms)):
            self._lend_role(decision)

    def _step_down(self, why: str | None) -> None:
        """End the candidacy or leadership; `why` is the reason, or None if that is no failure."""
        self.on_step_down(why)
        self._raft.resign()

    # --- Raft's `Observer` ---

    def on_epoch_opened(self) -> None:
        if self.state.phase is Phase.PRE_VOTING:
            self._role.apply(Event.OPEN_EPOCH)

    def on_elected(self, epoch: Epoch, started_ms: int, now_ms: int) -> Promotion:
        self._role.apply(Event.WIN)
        is_takeover = self.state.mandate is Mandate.INTERIM
        return self._primary_tracker.promotion(epoch.number, started_ms, now_ms, is_takeover=is_takeover)

    def on_step_down(self, why: str | None) -> None:
        if self._raft.primary and self.state.is_leaving:
            self._silence.on_resign(self._raft.primary.epoch)
        if why:
            former_role = Role.PRIMARY if self._raft.is_serving else Role.CANDIDATE
            self._local.outbox.log_change("warning", f"no longer {former_role}: {why}")
        self._role.apply(Event.STEP_DOWN)
        self._turn.on_step_down()
        self.failure = why

    def on_superseded(self, why: str, now_ms: int) -> None:
        if self.state.phase is Phase.LEADING:
            self._lent_role.on_superseded()
        is_expected = self.state.phase is Phase.OFFERING or self.state.mandate in (Mandate.PLANNED, Mandate.READMITTING)
        self._lend_role_if_due(now_ms)
        self.on_step_down(None if is_expected else why)

    def on_outbid(self, peer: Member, now_ms: int) -> None:
        decision = policy.on_outbid(self._view_for_event(now_ms))
        if decision is Decision.STEP_DOWN:
            self._step_down(None)
        elif decision is Decision.REPLACE_EPOCH:
            number = self._local.promise.number
            cause = f"{peer.node} voted for a failed candidate, so the primary must replace epoch {number}"
            self._local.outbox.log_change("notice", f"new election: {cause}")
            self._lend_role_if_due(now_ms)  # if a takeover wins this race, the role is not lost for good
            self.replace_epoch(now_ms)
