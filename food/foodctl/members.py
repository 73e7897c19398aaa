"""`foodctl member`: changes who votes, one step at a time.

Each step follows from the primary's current status alone, so an operator whose command was interrupted can just run it
again. The primary checks that a step is safe (food/core/membership.py); this module only decides which one comes next.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from itertools import product
from typing import NamedTuple

from food.client.client import Client, Members
from food.client.errors import Behind, ListChanged, OutcomeUnknown, Refused, Silent, Unavailable
from food.client.status import MemberStatus, NodeStatus, Status
from food.client.text import printable
from food.conditions.catalog import Code
from food.shared.addresses import is_numeric_address

WAIT_S = 300.0  # for a new disk to catch up, unless --timeout says otherwise
REMIND_FIRST_S, REMIND_S = 5.0, 30.0  # a command that waits says for how much longer: first, and then again
FOUNDING_S = 3.0  # until then, nodes may still say why they did not found a cluster by themselves
LOOK_S = 1.0  # between two looks at the status
# A store counts as answering for 1.5 s after its last answer. So if a disk was replaced just now, the primary may still
# say that nothing is to be done. After this time it is right.
SURE_S = 2.0
IN_SYNC_ENTRIES = 1_000  # a new disk that lacks no more entries than this may replace the old one
ANY_STORE = "any"  # a node that is away is removed whatever store it has; this process may never have heard of one
SURVIVE = "foodctl member survive on the remaining node, which loses any writes that it lacks"
STORES_MISSING = (Code.STORE_MISSING, Code.LAST_STORE, Code.LAST_ANSWERING_STORE)
DOCTOR_HINT = "for the cause, such as a lost quorum, run foodctl doctor as root on a node"

Warn = Callable[[str], None]  # shows progress


class MembershipView(NamedTuple):
    """The member list, as one node's status shows it."""

    number: int
    voting: dict[str, MemberStatus]  # by node: the store that votes
    learners: dict[str, MemberStatus]  # by node: a store that answers, but does not vote
    away: dict[str, MemberStatus]  # by node: no member at present, but one by itself once it returns
    nodes: tuple[str, ...] = ()  # all, whether they answer or not: Corosync's, and members that have left its list
    pending: bool = False  # the list is not committed yet
    silent: tuple[str, ...] = ()  # nodes whose store does not answer

    @classmethod
    def of(cls, node: NodeStatus) -> MembershipView:
        stores = [member for member in node.members if member.store]
        return cls(
            node.member_list,
            {member.node: member for member in stores if member.voting},
            {member.node: member for member in stores if member.answers and not member.voting},
            {member.node: member for member in node.members if member.away},
            tuple(dict.fromkeys(member.node for member in node.members)),
            node.member_list_pending,
            tuple(member.node for member in stores if not member.answers),
        )


class ChangeStep(NamedTuple):
    """Ask the primary for this change."""

    op: str
    node: str
    store: str


class WaitStep(NamedTuple):
    """Wait, for the reason in `why`."""

    why: str


class Done(NamedTuple):
    """There is nothing left to do."""

    text: str


def next_step(op: str, node: str, view: MembershipView) -> ChangeStep | WaitStep | Done:
    """What to do next for the operator's command `op` (add, remove, replace). Raises Refused."""
    if view.pending:  # it may still be undone
        return WaitStep(_not_committed(view))
    member, learner = view.voting.get(node), view.learners.get(node)
    if op == "remove":
        if member := member or view.away.get(node):
            return ChangeStep("remove", node, member.store or ANY_STORE)
        if meant := _meant(node, view):
            members = ", ".join(map(printable, sorted({*view.voting, *view.away})))
            raise Refused(
                f"no member is called {node}, so nothing was removed. The members are {members}; did you mean"
                f" foodctl member remove {printable(meant)}?"
            )
        return Done(f"{node} is not a member")
    if member is None:
        if learner:
            return ChangeStep("add", node, learner.store)
        if node not in view.nodes:
            known = ", ".join(map(printable, view.nodes))
            raise Refused(f"there is no node {node}: Corosync knows {known} (a new node appears after a few seconds)")
        return WaitStep(f"{node} does not answer: food must run there")
    if learner is None:
        if op == "replace" and not member.answers:
            return WaitStep(f"{node} shows no new store: food must run there, with an empty data directory")
        return Done(f"{node} is already a member, with its current store")
    if op == "add":
        raise Refused(f"the former store of {node} still counts: foodctl member replace {node}")
    if learner.lag is None or learner.lag > IN_SYNC_ENTRIES:
        # Remove the old store only when the new one can be added right after it: in between there is one member fewer.
        return WaitStep(f"{node} is {'?' if learner.lag is None else learner.lag} entries behind")
    return ChangeStep("remove", node, member.store)


def _meant(node: str, view: MembershipView) -> str:
    """The member that the operator may mean by a name that is not in the member list; empty if there is none.

    Removing a node that is not a member succeeds, so that the command can be repeated. A slip must not succeed, too.
    """
    for name, member in (view.voting | view.away).items():
        host = (member.endpoint or "").rpartition(":")[0].strip("[]")
        if node == member.renamed_to or (
            node not in view.nodes and (node in (member.store, host) or _similar(node, name))
        ):
            return name
    return ""


def _similar(typed: str, name: str) -> bool:
    """Whether they differ only in case, domain or spaces, or `typed` is a list that has the name."""
    return _short(name) in map(_short, typed.replace(",", " ").split())


def _short(name: str) -> str:
    return name if is_numeric_address(name) else name.casefold().partition(".")[0]


def _not_committed(view: MembershipView) -> str:
    text = f"member list {view.number} is not committed yet"
    silent = ", ".join(map(printable, view.silent))
    if not silent:
        return text
    if len(view.silent) > 1 or len(view.voting.keys() - view.silent) > 1:  # the remedies are for one of two nodes
        return f"{text}: no answer from {silent}"
    if view.silent[0] in view.voting:  # the new list has no majority without it, and fencing does not change that
        return f"{text}: no answer from {silent}; start it; only if its disk is lost for good, {SURVIVE}"
    return (
        f"{text}: no answer from {silent}; start it, or make sure it is off, then pcs stonith confirm {silent},"
        " which can lose writes if it still runs;"
        f" only if its disk is lost for good and there is no fencing, {SURVIVE}"
    )


def _no_primary(status: Status) -> str:
    """Why there is no primary, which alone can change the members, and what brings one back."""
    node = status.best_informed
    if node is None:
        return f"no node answers: {', '.join(status.answers)}; {DOCTOR_HINT}"
    text, name = "nobody is primary, and only a primary can change the members", printable(node.node or "?")
    for other, conditions in status.conditions.items():  # a node with a new disk relays what the others say
        if missing := next((one for one in conditions if one.code in STORES_MISSING), None):
            return f"{text}; {printable(other)}: {printable(missing.text)}"
    voters = [member for member in node.stores if member.voting]
    lost = [member.node for member in voters if not member.answers]
    if len(voters) <= 2 or 2 * len(lost) < len(voters):  # one of two may go on alone, and says what it needs for that
        return f"{text}; {name}: {printable(node.why or '?')}; see crm_mon -A1"
    emptied = MembershipView.of(node).learners
    remedies = [
        f"put the old data directory back on {one}" if one in emptied else f"start food on {one}" for one in lost
    ]
    # `member survive` is refused while another node with data runs.
    last_resort = (
        SURVIVE if len(nodes_with_data(status)) <= 1 else "follow Recovery in the handbook, which can lose writes"
    )
    return (
        f"{text}: a majority of the {len(voters)} members must answer, and {printable(', '.join(lost))} do not:"
        f" {printable(', or '.join(remedies))}. Only if their disks are lost for good,"
        f" and no other silent node has data, {last_resort}"
    )


def nodes_with_data(status: Status) -> list[str]:
    """Return the running nodes that hold data, including those that only answer one of the queried nodes."""
    queried = (node.node or "?" for node in status.nodes.values() if node.member_list)
    peers = (one.node for node in status.nodes.values() for one in node.stores if one.answers and one.last)
    return sorted(map(printable, {*queried, *peers}))


def change(client: Client, op: str, node: str, force: bool, wait_s: float, warn: Warn) -> Members | Done:
    """Takes all steps of `op`, and waits between them where necessary. Raises FoodError."""
    waiting, sure_at = Waiting(wait_s, warn), time.monotonic() + SURE_S
    begun = False  # whether the list has changed, or may have
    while True:
        status = client.status()
        primary = status.primary
        view = MembershipView.of(primary) if primary else MembershipView(0, {}, {}, {})
        step = next_step(op, node, view) if primary else WaitStep(_no_primary(status))
        begun = begun or view.pending  # an earlier run of the same command may have appended it
        if isinstance(step, Done):
            if op != "replace" or time.monotonic() >= sure_at:
                return step
            time.sleep(LOOK_S)
            continue
        if isinstance(step, ChangeStep):
            try:
                done = client.change_members(view.number, *step, force)
            except (Behind, ListChanged, OutcomeUnknown, Unavailable) as error:
                begun = begun or error.executed
                step = WaitStep(str(error))
            except Silent as error:
                if step.op != "add" or waiting.over:
                    raise
                step = WaitStep(f"{printable(error.node)} does not answer")  # it may be starting at this moment
            else:
                if op == step.op or step.op == "add":
                    return done
                warn(f"the former store of {node} is no longer a member (list {done.number})")
                begun = True
                continue
        waiting.wait(step.why, begun)


# --- The first start ---


def bootstrap_cluster(client: Client, nodes: Sequence[str], sure: bool, wait_s: float, warn: Warn) -> MembershipView:
    """Founds the cluster with these nodes: tells each of them, and waits until Pacemaker promotes one.

    `sure` confirms that Corosync's other nodes never had data of this cluster, and that a store which a named node had
    is given up. Raises FoodError.
    """
    waiting = Waiting(wait_s, warn, quiet_s=FOUNDING_S)
    status = client.status()
    if not status.nodes:
        raise Unavailable(f"no node answered: {', '.join(status.answers)}")
    if view := _founded(status):
        if {*view.voting} == {*nodes}:
            return view  # an earlier run of the same command has done it
        raise Refused(f"the cluster is already founded: member list {view.number} is {', '.join(sorted(view.voting))}")
    endpoints = _endpoints(status)
    lost = [node for node in nodes if node not in endpoints]
    for node, known in product(lost, sorted(_known_nodes(status))):
        if node not in _known_nodes(status) and _similar(node, known):
            raise Refused(f"there is no node {node}: did you mean {printable(known)}? Separate the names with spaces")
    if lost:
        raise Refused(f"the address of {', '.join(lost)} is not known: food must run there; or name it in --endpoints")
    without = ", ".join(sorted(_known_nodes(status) - {*nodes}))
    if without and not sure:
        raise Refused(
            f"this would found an empty cluster without {without}: add --yes if none of them ever held its data"
        )
    if not sure and (emptied := sorted(printable(node.node) for node in status.nodes.values() if node.had_store)):
        raise Refused(
            f"this would found an empty cluster although {', '.join(emptied)} had data: bring that back as"
            " food-state says, or add --yes to give it up"
        )
    _ask_nodes_to_found(client, nodes, endpoints, warn)
    while True:
        status = client.status()
        if view := _founded(status):
            return view
        reasons = [f"{printable(node.node or '?')}: {printable(node.why or '?')}" for node in status.nodes.values()]
        waiting.wait("; ".join(reasons) or "no node answers", True)


# --- When the other disks are lost for good ---


def survive(client: Client, sure: bool, wait_s: float, warn: Warn) -> MembershipView:
    """The only node that has data goes on without the others, as a new cluster. Raises FoodError."""
    waiting = Waiting(wait_s, warn)
    status = client.status()
    with_data = [endpoint for endpoint, node in status.nodes.items() if node.member_list]
    holders = nodes_with_data(status)
    names = ", ".join(holders)
    if len(holders) > 1:
        raise Refused(f"several nodes have data: {names}; stop food on all but the one that you want to keep")
    if not with_data:
        hint = f"run this on {names}, which has data" if names else DOCTOR_HINT
        raise Refused(f"no node that has data answers; {hint}")
    if not sure:
        raise Refused(f"writes that {names} lacks will be lost: add --yes if the other disks are gone for good")
    endpoint = with_data[0]
    warn(f"{names} gives up {', '.join(map(printable, client.survive(endpoint)))}, and waits to be promoted")
    while True:
        if primary := client.status().primary:
            return MembershipView.of(primary)
        remedy = (
            "first make sure that the other nodes are off, then pcs quorum unblock with two nodes, otherwise"
            " pcs quorum expected-votes 1"
        )
        waiting.wait(f"nobody is primary yet: see crm_mon -A1; without quorum: {remedy}", True)


def _ask_nodes_to_found(client: Client, nodes: Sequence[str], endpoints: dict[str, str], warn: Warn) -> None:
    told: list[str] = []
    for node in nodes:
        try:
            client.found_cluster(endpoints[node], nodes)
        except (OutcomeUnknown, Refused, Unavailable) as error:
            take_back = "name every node of Corosync's list instead, or restart food there, to take it back"
            so_far = f"; already accepted by {', '.join(told)}: {take_back}" if told else ""
            kind = OutcomeUnknown if told and isinstance(error, Unavailable) else type(error)
            raise kind(f"{node}: {error}{so_far}") from None
        told.append(node)
        warn(f"{node} accepted the request")


def _endpoints(status: Status) -> dict[str, str]:
    """Where each node can be asked: at the endpoint that just answered, or else where the other nodes reach it."""
    named = {member.node: member.endpoint for member in _members(status) if member.endpoint}
    return named | {node.node: endpoint for endpoint, node in status.nodes.items() if node.node}


def _founded(status: Status) -> MembershipView | None:
    """The member list, if any node has one."""
    return next((MembershipView.of(node) for node in status.nodes.values() if node.member_list), None)


def _known_nodes(status: Status) -> set[str]:
    """The nodes in Corosync's list, as the nodes that answered know it."""
    return {member.node for member in _members(status)}


def _members(status: Status) -> Iterator[MemberStatus]:
    for node in status.nodes.values():
        yield from node.members


class Waiting:
    """The time that one command may wait. Tells the operator for what, and now and then for how much longer."""

    def __init__(self, wait_s: float, warn: Warn, quiet_s: float = 0.0):
        self._quiet_until = time.monotonic() + quiet_s
        self._deadline, self._remind_at = time.monotonic() + wait_s, time.monotonic() + REMIND_FIRST_S
        self._warn = warn

    @property
    def over(self) -> bool:
        return time.monotonic() >= self._deadline

    def wait(self, why: str, begun: bool) -> None:
        """`begun`: something has changed already, or may have. Unavailable would deny that."""
        if self.over:
            raise (OutcomeUnknown if begun else Unavailable)(f"{why}; run the same command again to continue")
        now = time.monotonic()
        if now >= self._remind_at:
            self._remind_at = now + REMIND_S
            left_s = self._deadline - now
            self._warn(f"waiting for up to {left_s:.0f} s more; Ctrl-C is safe, and the command can be run again")
        if now >= self._quiet_until:
            self._warn(why)
        time.sleep(LOOK_S)


def describe_fault_tolerance(members: Sequence[str]) -> str:
    """What a member list of this size means for writes."""
    if len(members) == 1:
        return f"{members[0]} is alone: what is written is on one disk only"
    if len(members) == 2:
        return "every write is on both disks; if one node dies, the other continues alone"
    return f"any {len(members) // 2 + 1} of {len(members)} suffice for writes"
