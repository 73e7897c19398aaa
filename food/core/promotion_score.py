"""Which promotion score this node should have: a table of cases over a `Situation`, and hysteresis against flapping.

Pacemaker promotes the node with the best score. A score is a hint: a wrong one costs availability, never an
acknowledged write.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from food.core.environment import Environment
from food.core.founding import HAD_STORE
from food.core.membership import admission_command
from food.core.messages import START, Member, MemberList
from food.core.peers import Peer

SCORE_PRIMARY = 1000  # larger than any difference among backups: the role does not wander
SCORE_IN_SYNC = 100
SCORE_ELIGIBLE = 10

ISOLATED = "isolated: no majority answers over food's links"
NO_ANSWER_OF_TWO = "isolated: no answer from {0}, which may have written alone"
NO_DATA = "no node has data"  # how the reason begins that names the ways out
SETTLE_MS = 3_000  # a node that could be a candidate shows a score this long after its start or change of role
HOLD_MS = 1_000  # a better score must be deserved for this long; doubles with every loss, so that nothing flaps
HOLD_MS_MAX = 60_000


class DesiredScore(NamedTuple):
    """The score this node should have, and why. None: Pacemaker must not promote it.

    `if_replaceable`: keep the score until another node shows one, and so can take over.
    """

    score: int | None
    why: str
    if_replaceable: bool = False


class Situation(NamedTuple):
    """Everything that the score depends on, at one moment."""

    role: str
    lost_role: str  # why this node does not lead although Pacemaker believes it promoted; "" if it does not
    leads: bool  # it has sealed an epoch, and is not being demoted
    isolated: bool  # it leads, and has not reached a majority for `isolation_ms`
    indispensable: bool  # no majority is possible without it
    reaches_majority: bool  # enough members answer to elect a primary
    silent: str  # the other one of two members, if it has stopped answering
    fencing: str  # why the end of that one may never be proven: `Pair.fencing`
    take_over_possible: bool  # this one of two may go on alone once the other one's end is proven
    survives: bool  # an operator gave all others up
    waits_for: str  # why a member whose list names no other must not lead yet
    handing_over: bool  # it was demoted a moment ago
    diverged: str  # why its state counts as wrong, or ""
    in_sync: bool
    foreign: str | None  # why its store seems to belong to another cluster
    member: Member
    members: MemberList | None  # None before the founding
    founding_nodes: tuple[str, ...]
    peers: Mapping[str, Peer]  # by store: those that answered recently, if this node does not lead
    environment: Environment
    doubt: str = ""  # why this one of two members gave its pairing up
    refuses_founding: bool = False  # this node had a store, and no operator has asked for a founding
    offers: str = ""  # why this primary offers its role although it is not isolated: food/core/standstill.py
    stands_back: bool = False  # it has given the role up for that, and nobody has taken it yet


def promotion_score(now: Situation) -> DesiredScore | None:
    """The first case that applies decides. None: the score stays as it is."""
    if now.lost_role:  # Pacemaker has to move the role
        return DesiredScore(None, now.lost_role)
    if now.leads and now.offers:
        return DesiredScore(None, now.offers, if_replaceable=True)
    if now.leads and not now.isolated:
        return DesiredScore(SCORE_PRIMARY, "primary")
    if now.leads and now.indispensable:  # giving the score up helps nobody: no other node could lead
        return DesiredScore(
            SCORE_PRIMARY, _waiting_for_proof(now) if now.silent else _waiting_in_doubt(now) or ISOLATED
        )
    if now.leads:  # the others may have a majority without it
        return DesiredScore(None, ISOLATED, if_replaceable=True)
    if now.role == "candidate":  # it keeps the score that it was promoted for
        return None
    backup = _backup_score(now)
    if now.stands_back and backup.score is not None:
        return DesiredScore(None, "its entries reached no majority: another node goes first")
    if now.environment.ineligible_reason:
        return DesiredScore(None, f"{now.environment.ineligible_reason}; {backup.why}")
    if now.handing_over and backup.score is not None:  # the new primary's score comes first: a tie keeps the old one
        return None
    return backup


def _backup_score(now: Situation) -> DesiredScore:
    """Eligible is a voter that knows the newest member list and reaches a majority. Being in sync only adds points:
    after a restart of all nodes somebody must be eligible although there is no primary to be in sync with."""
    if now.diverged:
        return DesiredScore(None, now.diverged)
    if now.survives:
        return DesiredScore(SCORE_ELIGIBLE, "goes on without the others, by command")
    if now.members is None:
        return _founding_score(now)
    store, members = now.member.store, now.members
    if store not in members.stores:
        if now.member.node in members.away:
            if silent := _silent_members(now, members):
                return DesiredScore(None, NO_ANSWER_OF_TWO.format(silent[0]))
            return DesiredScore(None, "catching up: a member again once it holds everything")
        command = admission_command(members, now.member.node)
        return DesiredScore(None, f"learner: this store is not in member list {members.number}; {command}")
    if newer := next((peer for peer in now.peers.values() if _leads_with_newer_list(peer, members)), None):
        return DesiredScore(None, f"catching up: {newer.member.node} knows a newer member list")
    if now.foreign:
        return DesiredScore(None, now.foreign)
    if now.waits_for:
        return DesiredScore(None, now.waits_for)
    if not now.reaches_majority:
        return _isolated_score(now, members)
    return DesiredScore(SCORE_IN_SYNC, "in sync") if now.in_sync else DesiredScore(SCORE_ELIGIBLE, "catching up")


def _isolated_score(now: Situation, members: MemberList) -> DesiredScore:
    """One of two members keeps its score when the other one dies: it holds every acknowledged write, and Pacemaker has
    to find somebody to promote."""
    if now.take_over_possible:
        waiting = _waiting_for_proof(now) if now.fencing else f"{now.silent} is silent"
        return DesiredScore(SCORE_IN_SYNC, f"in sync; {waiting}")
    if now.silent:
        return DesiredScore(None, _waiting_for_proof(now))
    silent = _silent_members(now, members)
    if not silent:  # the store that is missing is one that this list removes
        return DesiredScore(None, f"isolated: member list {members.number} waits for the member that it removes")
    if len(members.members) == 2:
        return DesiredScore(None, _waiting_in_doubt(now) or NO_ANSWER_OF_TWO.format(silent[0]))
    return DesiredScore(None, f"isolated: no answer from {', '.join(silent)}")


def _silent_members(now: Situation, members: MemberList) -> list[str]:
    return [member.node for member in members.members if member.store not in {now.member.store, *now.peers}]


def _waiting_for_proof(now: Situation) -> str:
    remedy = {
        "disabled": f"; fencing is disabled: start {now.silent}",
        "failed": f"; its fencing failed: make sure it is off, then pcs stonith confirm {now.silent}",
        "unproven": f"; its fencing proves nothing: make sure it is off, then pcs stonith confirm {now.silent}",
        "left": f"; Pacemaker does not run there, and will not fence it: pcs stonith fence {now.silent}",
    }
    return f"writes wait: {now.silent} is silent, not known to be down{remedy.get(now.fencing, '')}"


def _waiting_in_doubt(now: Situation) -> str:
    if not now.doubt or now.members is None:
        return ""
    other = ", ".join(member.node for member in now.members.members if member != now.member)
    return f"writes wait: {now.doubt}, and {other} may have written alone: start {other}"


def _leads_with_newer_list(peer: Peer, members: MemberList) -> bool:
    """Whether a peer with a newer list than `members` could be promoted itself, so that this node may wait for it.

    An uncommitted list may be known only to members that it removes. They show no score, and nobody would ever send
    the list to this node.
    """
    answer = peer.answer
    return answer.list_number > members.number and (answer.score is not None or answer.role_age_ms < SETTLE_MS)


def _founding_score(now: Situation) -> DesiredScore:
    """The founding needs every founding node, each with an empty store and the same list of founding nodes.

    An empty node that an operator left out of a founding with fewer still prevents it while it answers: its list is
    the longer one. All nodes are there then, and can found the cluster together.
    """
    peers, nodes = now.peers.values(), now.founding_nodes
    founded = next((peer.member.node for peer in peers if peer.answer.last != START), None)
    if founded:
        return DesiredScore(None, f"empty: waiting for the log from {founded}")
    missing = sorted(set(nodes) - {now.member.node} - {peer.member.node for peer in peers})
    if now.refuses_founding:
        return DesiredScore(None, _after_loss(now, missing))
    if former := next((peer.member.node for peer in peers if peer.answer.nodes == HAD_STORE), None):
        return DesiredScore(None, f"empty, and {former} had a store: not founding; see its food-state")
    if missing:
        waiting = f"waiting for {', '.join(missing)}"
        if nodes == now.environment.nodes:
            text = f"first start needs every node: {waiting}; to start with fewer: foodctl member bootstrap"
        else:
            text = f"first start needs {', '.join(nodes)}: {waiting}"
        return DesiredScore(None, text)
    if other := next((peer for peer in peers if peer.answer.nodes != nodes), None):
        list_ = ", ".join(other.answer.nodes)
        return DesiredScore(None, f"first start: {other.member.node} has another node list ({list_})")
    return DesiredScore(SCORE_ELIGIBLE, "ready for the first start")


def _after_loss(now: Situation, missing: list[str]) -> str:
    """A founding is suggested only once every node has said that it is empty: a silent one may hold all data."""
    if missing:
        return f"empty, but had a store: waiting for {', '.join(missing)}, which may have the data"
    return (
        f"{NO_DATA}, but {now.member.node} had a store: not founding."
        f" To bring the data back from /OLD: {now.environment.way_back}."
        f" To begin empty: `foodctl member bootstrap {' '.join(now.founding_nodes)} --yes`."
        " To restore a backup: begin empty, then `foodctl restore FILE`"
    )


class Hysteresis:
    """The score that is shown: lowered at once, and raised only after a better one was deserved for a while."""

    def __init__(self) -> None:
        self.current = DesiredScore(None, "starting")
        self._better: tuple[DesiredScore, int] | None = None  # and since when it has been deserved
        self._hold_ms = 0  # a process shows its first score at once
        self._raised_ms = 0

    def update(self, desired: DesiredScore, now_ms: int, at_once: bool) -> None:
        """`at_once`: the score follows a change of role, which is no measurement that may flap."""
        current = self.current
        if desired.score == current.score and desired.if_replaceable == current.if_replaceable:
            self.current, self._better = desired, None
        elif at_once or _rank(desired) < _rank(current):
            if current.score is not None and desired.score is None and not at_once:
                flapping = now_ms - self._raised_ms < HOLD_MS_MAX
                self._hold_ms = min(max(self._hold_ms * 2, HOLD_MS), HOLD_MS_MAX) if flapping else HOLD_MS
            self.current, self._better = desired, None
        elif self._better is None:
            self._better = (desired, now_ms)
        elif _rank(desired) <= _rank(self._better[0]):
            self._better = (desired, self._better[1])  # the least of them has been deserved all the time
        if self._better and now_ms - self._better[1] >= self.hold_ms:
            self.current, self._better, self._raised_ms = self._better[0], None, now_ms

    @property
    def hold_ms(self) -> int:
        """For how long a better score must be deserved now."""
        return self._hold_ms if self.current.score is None else HOLD_MS


def _rank(desired: DesiredScore) -> int:
    return -1 if desired.score is None else desired.score
