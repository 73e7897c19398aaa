"""The role of a replica as one state, and the table of its legal transitions.

A state says how far the node is on the way to leading, and by what right. Only `Replica` applies events.
"""

from __future__ import annotations

from enum import Enum, auto


class Phase(Enum):
    """What the node does in the protocol."""

    FOLLOWING = auto()
    PRE_VOTING = auto()  # a takeover's `Candidate` polls, and has promised nothing yet
    CAMPAIGNING = auto()  # a `Candidate` collects votes, and fetches the best log
    LEADING = auto()  # a `Primary` commits its barrier, and then serves
    DRAINING = auto()  # the `Primary` takes no new writes, and steps down once those in flight have ended


class Mandate(Enum):
    """The right by which the node leads, or would try to."""

    NONE = auto()  # it waits for Pacemaker
    ARMED = auto()  # it takes over if a fault leaves the cluster without a primary (protocol.md, O2)
    INTERIM = auto()  # it is taking over, and Pacemaker considers it unpromoted (O4)
    PROMOTED = auto()
    LENT = auto()  # Pacemaker considers it promoted, but a takeover may have superseded it (O6)


class RoleState(Enum):
    BACKUP = Mandate.NONE, Phase.FOLLOWING
    CANDIDATE = Mandate.PROMOTED, Phase.CAMPAIGNING
    PRIMARY = Mandate.PROMOTED, Phase.LEADING
    DRAINING = Mandate.NONE, Phase.DRAINING
    DEPOSED = Mandate.PROMOTED, Phase.FOLLOWING  # its monitor action fails
    ARMED_BACKUP = Mandate.ARMED, Phase.FOLLOWING
    INTERIM_PRE_CANDIDATE = Mandate.INTERIM, Phase.PRE_VOTING
    INTERIM_CANDIDATE = Mandate.INTERIM, Phase.CAMPAIGNING
    INTERIM_PRIMARY = Mandate.INTERIM, Phase.LEADING
    INTERIM_DRAINING = Mandate.INTERIM, Phase.DRAINING
    LENT_BACKUP = Mandate.LENT, Phase.FOLLOWING
    LENT_CANDIDATE = Mandate.LENT, Phase.CAMPAIGNING
    LENT_PRIMARY = Mandate.LENT, Phase.LEADING  # until its barrier is committed

    def __init__(self, mandate: Mandate, phase: Phase):
        self.mandate, self.phase = mandate, phase
        self.is_promoted = mandate in (Mandate.PROMOTED, Mandate.LENT)
        self.has_candidate = phase in (Phase.PRE_VOTING, Phase.CAMPAIGNING)
        self.has_primary = phase in (Phase.LEADING, Phase.DRAINING)


class Event(Enum):
    PROMOTE = auto()
    DEMOTE = auto()
    ARM = auto()  # the node has heard a primary
    DISARM = auto()  # Pacemaker has ended that primary's role (O2), or would not promote this node (O5)
    CAMPAIGN = auto()  # the node starts an election by itself
    OPEN_EPOCH = auto()
    WIN = auto()
    STEP_DOWN = auto()  # an election or a leadership has ended
    LEND = auto()
    END_LOAN = auto()  # a lent role is back, or is lost


TRANSITIONS: dict[Event, dict[RoleState, RoleState]] = {
    Event.PROMOTE: {  # a draining primary steps down first, because it needs a new epoch
        **{state: RoleState.CANDIDATE for state in RoleState if not state.has_primary},
        **{state: RoleState.PRIMARY for state in RoleState if state.phase is Phase.LEADING},
    },
    Event.DEMOTE: {state: RoleState.DRAINING if state.has_primary else RoleState.BACKUP for state in RoleState},
    Event.ARM: {RoleState.BACKUP: RoleState.ARMED_BACKUP},
    Event.DISARM: {
        RoleState.ARMED_BACKUP: RoleState.BACKUP,
        RoleState.INTERIM_PRE_CANDIDATE: RoleState.BACKUP,
        RoleState.INTERIM_CANDIDATE: RoleState.BACKUP,
        RoleState.INTERIM_PRIMARY: RoleState.INTERIM_DRAINING,
    },
    Event.CAMPAIGN: {
        RoleState.ARMED_BACKUP: RoleState.INTERIM_PRE_CANDIDATE,
        RoleState.LENT_BACKUP: RoleState.LENT_CANDIDATE,
        # A primary replaces its own epoch (P7).
        RoleState.PRIMARY: RoleState.CANDIDATE,
        RoleState.INTERIM_PRIMARY: RoleState.INTERIM_CANDIDATE,
        RoleState.LENT_PRIMARY: RoleState.LENT_CANDIDATE,
    },
    Event.OPEN_EPOCH: {RoleState.INTERIM_PRE_CANDIDATE: RoleState.INTERIM_CANDIDATE},
    Event.WIN: {
        RoleState.CANDIDATE: RoleState.PRIMARY,
        RoleState.INTERIM_CANDIDATE: RoleState.INTERIM_PRIMARY,
        RoleState.LENT_CANDIDATE: RoleState.LENT_PRIMARY,
    },
    Event.STEP_DOWN: {
        RoleState.CANDIDATE: RoleState.DEPOSED,
        RoleState.PRIMARY: RoleState.DEPOSED,
        RoleState.DRAINING: RoleState.BACKUP,
        RoleState.INTERIM_DRAINING: RoleState.BACKUP,
        # Pacemaker has not asked for the following, and may be unable to act. So the node will try again.
        RoleState.INTERIM_PRE_CANDIDATE: RoleState.ARMED_BACKUP,
        RoleState.INTERIM_CANDIDATE: RoleState.ARMED_BACKUP,
        RoleState.INTERIM_PRIMARY: RoleState.ARMED_BACKUP,
        RoleState.LENT_CANDIDATE: RoleState.LENT_BACKUP,
        RoleState.LENT_PRIMARY: RoleState.LENT_BACKUP,
    },
    Event.LEND: {RoleState.CANDIDATE: RoleState.LENT_CANDIDATE, RoleState.PRIMARY: RoleState.LENT_PRIMARY},
    Event.END_LOAN: {RoleState.LENT_PRIMARY: RoleState.PRIMARY, RoleState.LENT_BACKUP: RoleState.DEPOSED},
}


class RoleMachine:
    """The current state of one replica. Every process starts as a backup node (protocol.md, E4)."""

    def __init__(self) -> None:
        self.state = RoleState.BACKUP

    def apply(self, event: Event) -> None:
        assert self.state in TRANSITIONS[event], f"illegal change of role: {event.name} in state {self.state.name}"
        self.state = TRANSITIONS[event][self.state]
