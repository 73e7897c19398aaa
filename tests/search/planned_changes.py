"""A game in which an operator's change meets a fault, and the oracles for who serves meanwhile.

They judge by the clients' writes, and by whom Pacemaker would promote (protocol.md, the takeover's invariants):

- A node that Pacemaker would promote serves within seconds, even after a demote, and even if it must rejoin first. With
  the takeover, that holds even if no fencing succeeds. `Service._excuse` has the exceptions.
- The Promoted role leaves a node that another one has replaced.
- Any other node stops serving within seconds, unless it is only banned and has yet to readmit its peer. It does not
  begin once the scheduler has told it so.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import product
from random import Random

from simulator.excuses import Excuse
from support.setups import TAKEOVER_MS

from food.core.failover.promotion_score import HOLD_MS_MAX
from food.core.failover.rejoin import READMIT_AFTER_MS
from food.core.raft.quorum import has_majority
from search.actions import Action, action, perform
from search.clients import write_key
from search.harm import MisplacedRole, NoTakeover, UnwantedPrimary
from search.healthy import exchange
from search.manager import Manager
from search.node import Node
from search.takeovers import ROUND_MS, TAKEOVER_MS_MAX, witness_excuse
from search.world import World

CHANGES = ("standby", "ban", "move", "colocate", "revoke ticket")
FAULTS = ("kill", "kill", "power loss", "power loss", "cut link", "stall", "cut food's link", "isolate food")
ACTION_MS, POLL_MS = (0, 400, 2_000), (0, 200, 800)
EVENTS_AFTER_CHANGE, EVENTS_AFTER_FAULT = (0, 0, 1, 1, 2, 2, 3, 4, 5, 6, 8, 12), (0, 1, 2, 3, 5, 8, 12, 12)
FAULT_FIRST_SHARE, SECOND_CHANGE_SHARE = 0.3, 0.3
RETURN_SHARE = 0.25  # of games with two nodes, in which one node is alone when the configuration changes
STICKY_SHARE = 0.5
EARLY_UNDO_SHARE = 0.3  # of games, in which the operator undoes the changes before a lost node is fenced
STALL_MS = 2_000  # long enough for a takeover, and too short for Corosync to notice
WARM_UP_MS = 1_600  # until every backup node has an answer of the scheduler
EVENTS_MS_MAX = 6_000
SINGLE_PAUSE_MS_MAX = 4 * TAKEOVER_MS
UNWANTED_MS_MAX = 9_000  # two refusals, each after a pause and a poll, and then the offers
MISPLACED_MS_MAX = 10_000  # until the interim score shows, the replaced node has asked twice, and has been demoted
PAIRED_MS = 1_000  # by then, two members that reach each other are paired
SETTLED_MS = 1_000
SETTLED_UNSERVED_MS = 3_000  # without a primary: long enough for a takeover that must not happen


def planned_change_game(world: World, rng: Random) -> Iterator[Action]:
    """Change the configuration once or twice, and cause one fault. Then repair the fault, and undo the changes."""
    names = list(world.nodes)
    primary = next(name for name in names if world.nodes[name].core.leadership.promoted)
    yield "let_pacemaker_manage", primary, rng.choice(ACTION_MS), rng.choice(POLL_MS), rng.random() < STICKY_SHARE
    if len(names) == 2 and rng.random() < RETURN_SHARE:
        yield from _change_around_return(*rng.sample(names, 2), rng)
    else:
        yield from _change_around_fault(names, primary, rng)
    yield from await_outcome(world, primary)
    yield from [("configure", primary, "undo"), ("expect_service", primary)]


def _change_around_return(absent: str, alone: str, rng: Random) -> Iterator[Action]:
    """Leave one node alone, and take the role from it just before or after its peer returns."""
    leaving, returning = rng.choice(
        [
            (("configure", absent, "standby"), ("configure", absent, "end standby")),
            (("strike", absent, "power loss"), ("fence_lost_node", absent)),
        ]
    )
    change = "configure", *rng.choice([(alone, "ban"), (absent, "move"), (absent, "colocate")])
    yield from [leaving, ("expect_service", alone)]
    for step in rng.sample([change, returning], 2):
        yield from [step, ("await_events", alone, rng.choice(EVENTS_AFTER_FAULT))]
    if rng.random() < SECOND_CHANGE_SHARE:
        yield "strike", rng.choice([absent, alone]), rng.choice(FAULTS)


def _change_around_fault(names: list[str], primary: str, rng: Random) -> Iterator[Action]:
    change, fault = rng.choice(CHANGES), ("strike", rng.choice(names), rng.choice(FAULTS))
    if rng.random() < FAULT_FIRST_SHARE:
        steps = [fault, ("configure", rng.choice(names), change)]
    else:
        target = rng.choice([name for name in names if name != primary])
        steps = [("configure", target if change in ("move", "colocate") else primary, change), fault]
    if rng.random() < SECOND_CHANGE_SHARE:
        steps.insert(rng.randint(1, 2), ("configure", rng.choice(names), rng.choice((*CHANGES, "undo", "undo"))))
    for step in steps[:-1]:
        yield step
        yield "await_events", primary, rng.choice(EVENTS_AFTER_FAULT if step is fault else EVENTS_AFTER_CHANGE)
    yield steps[-1]
    if rng.random() < EARLY_UNDO_SHARE:
        yield from [("expect_service", primary), ("configure", primary, "undo")]


def await_outcome(world: World, name: str) -> Iterator[Action]:
    """Judge who serves after a fault, and again after the fencing or the repair that it needs."""
    yield "expect_service", name
    if world.service and world.service.manager.lost:
        yield from [("fence_lost_node", name), ("expect_service", name)]
    if world.service and world.service.manager.cut:
        yield from [("repair_link", name), ("expect_service", name)]


def possible_strikes(world: World) -> Iterator[tuple[Action, object]]:
    """Yield each fault that could be the first during a single change, with an abstraction of that situation.

    This is only for two nodes, where every fault costs the majority. For three, it would take most of a search's time.
    """
    service = world.service
    if not service or service.fault_count or len(service.changes) != 1 or len(world.nodes) > 2:
        return
    roles = tuple(node.core.leadership.state for node in world.nodes.values())
    stage = service.changes[0], roles, service.manager.acts_at_once
    for name, fault in product(world.nodes, dict.fromkeys(FAULTS)):
        yield ("strike", name, fault), (stage, name, fault)


class Service:
    """Runs a managed cluster with a client that writes in every round, and judges who serves it."""

    def __init__(self, world: World, manager: Manager) -> None:
        self._world, self.manager = world, manager
        self._writes: dict[bytes, tuple[str, int]] = {}  # of this round, by key: the node, and its time as unwanted
        self._unwanted_ms = dict.fromkeys(world.nodes, 0)  # for how long each node has led without the right
        self._unserved_ms = 0  # for how long a node could have served, and none has
        self._claims: set[tuple[int, str]] = set()
        self._wrong_claimants: set[str] = set()
        self._rightful_interims: set[str] = set()  # Pacemaker would have promoted them at some time in this role
        self._misplaced_ms = 0  # for how long a node has served while another one stayed promoted
        self._needs_readmission = False  # since the last write, a node that Pacemaker would promote has been away
        self._together_ms: Counter[object] = Counter()  # by membership: since the last start, without a fault
        self._late_starters: set[str] = set()  # started after a loss or a cut, so they have never heard that peer (O2)
        self._stopped_cleanly: set[str] = set()  # their peers have got a goodbye, and expect silence
        self._had_no_successor = False  # since the last promote, the configuration has once ruled out every node
        self.changes: list[str] = []  # that the operator has made
        self.fault_count = 0
        self.settled_ms = 0  # for how long nothing has been left to happen

    def round(self) -> Iterator[None]:
        """Let one round pass, and yield after each step. The caller may end it there."""
        world, manager = self._world, self.manager
        if not any(manager.would_promote(name) for name in world.nodes):
            self._had_no_successor = True
        for step in self._steps():
            node = world.nodes[step[1]]
            must_not_begin = node.name in manager.refused and not node.core.takeover.is_interim
            perform(world, step)
            if must_not_begin and node.core.takeover.is_interim and not node.core.leadership.state.is_suspended:
                raise UnwantedPrimary(f"{node.name} tries to lead, although the scheduler has told it not to")
            self._record_pacemaker_action(step[0], node.name)
            self._record_claim()
            yield
        manager.now_ms += ROUND_MS
        self._judge()

    def _steps(self) -> Iterator[Action]:
        world, manager = self._world, self.manager
        yield from manager.due_actions()
        for name, node in world.nodes.items():
            if name == manager.stalled:
                continue
            yield "tick", name, ROUND_MS
            if node.wanted_check:
                yield "check_peer", name, node.wanted_check
            if node.leads:
                unwanted_ms = 0 if self._may_serve(name) else self._unwanted_ms[name]
                self._writes[write_key(world.clients.write_count + 1)] = name, unwanted_ms
                yield "write", name
        for side in self._sides():
            for node in side:
                yield from [("lose_messages", node.name, peer) for peer in node.peers if world.nodes[peer] not in side]
            for step in exchange([node for node in side if node.name != manager.stalled]):
                yield (*step, "lose call") if step == ("call_witness", manager.without_witness) else step

    def _sides(self) -> list[list[Node]]:
        """Return the groups of nodes that reach each other."""
        nodes = self._world.nodes
        if apart := self.manager.lost or self.manager.cut:
            return [[nodes[apart]], [node for name, node in nodes.items() if name != apart]]
        return [[*nodes.values()]]

    def _record_pacemaker_action(self, kind: str, name: str) -> None:
        lost = self.manager.lost
        if kind == "promote":
            self._had_no_successor = False
        elif kind == "stop" and name != lost:
            self._stopped_cleanly.add(name)
        elif kind == "start":
            self._stopped_cleanly.discard(name)
            self._together_ms.clear()  # the proof of a process's end says nothing about the next one (T3)
            if lost or self.manager.cut:
                self._late_starters.add(name)

    def _record_claim(self) -> None:
        """Remember a node that has claimed the membership of two although Pacemaker had already ruled it out.

        An interim primary that was ruled out only later needs some seconds to learn that (O12).
        """
        world = self._world
        interims = {name for name, node in world.nodes.items() if node.core.takeover.is_interim}
        stopped = {name for name in self._rightful_interims if not world.nodes[name].is_up}  # a claim may be in flight
        self._rightful_interims = stopped | {
            name for name in interims if name in self._rightful_interims or self._may_serve(name)
        }
        record = world.witness_record(max(world.memberships()))
        name = record.claimant_node
        if not record.claimant or (record.number, name) in self._claims:
            return
        self._claims.add((record.number, name))
        is_unaware = name in self._rightful_interims and not world.nodes[name].core.leadership.state.is_suspended
        if not is_unaware and not self._may_serve(name):
            self._wrong_claimants.add(name)

    def _may_serve(self, name: str) -> bool:
        node = self._world.nodes[name]
        return node.core.leadership.promoted or self.manager.would_promote(
            name, ignores_bans=_is_needed_for_rejoin(node)
        )

    def _heirs(self) -> list[Node]:
        """Return the running nodes that Pacemaker would promote, and for which the manual has no excuse."""
        heirs = []
        for side in self._sides():
            running = [node for node in side if node.is_up]
            promotable = [node for node in running if self.manager.would_promote(node.name)]
            heirs += [node for node in promotable if not self._excuse(node, running)]
        return heirs

    def _excuse(self, node: Node, running: list[Node]) -> Excuse | None:
        """Return why this node need not come to serve, although Pacemaker would promote it. It reaches `running`."""
        manager = self.manager
        newest = max(self._world.memberships())
        if node.local.store not in newest.stores and node.name not in newest.away:
            return Excuse.NO_SUCCESSOR  # a learner never has a promotion score
        if manager.lost and not (node.core.leadership.promoted and node.leads):
            if not self._world.configuration.has_takeover:
                return Excuse.NO_TAKEOVER
            if node.name in self._late_starters or (self._had_no_successor and manager.lost in self._stopped_cleanly):
                return Excuse.UNNOTICED_LOSS
        if manager.cut and node.name in self._late_starters and len(newest.members) <= 2:
            return Excuse.CUT_PAIR  # even a sole member must first hear that its peer has no newer membership (T5)
        if self._wrong_claimants - {node.name}:
            return None  # a node that Pacemaker had demoted has locked this one out
        stores = [other.local.store for other in running]
        if has_majority(newest.stores, stores):
            return None  # if this node is away, the member must readmit it
        return self._excuse_without_majority(node)

    def _excuse_without_majority(self, node: Node) -> Excuse | None:
        manager, members = self.manager, node.local.log.members
        has_takeover = self._world.configuration.has_takeover
        if len(members.members) > 2:
            return Excuse.SECOND_FAULT
        if manager.lost and not has_takeover:
            return Excuse.NO_TAKEOVER
        if manager.cut and not has_takeover:
            return Excuse.CUT_PAIR
        if node.name == manager.without_witness:
            return Excuse.LOST_WITHOUT_WITNESS
        if members.witness:
            return witness_excuse(node)
        if members != max(self._world.memberships()):
            return Excuse.SOLE_MEMBER_GONE
        return None if self._together_ms[members] >= PAIRED_MS else Excuse.UNPAIRED

    def _judge(self) -> None:
        world, manager = self._world, self.manager
        served = [self._writes.pop(key) for key in [*self._writes] if key in world.clients.writes]
        self._judge_unwanted_primaries(served)
        self._judge_outage(is_served=bool(served))
        self._judge_promoted_role({name for name, _ in served})
        nodes = world.nodes.values()
        if all(node.is_up for node in nodes) and not (manager.lost or manager.cut or manager.stalled):
            self._together_ms.update({node.local.committed_members: ROUND_MS for node in nodes})
        unwanted = [node for node in nodes if self._unwanted_ms[node.name]]
        are_all_suspended = all(node.core.leadership.state.is_suspended for node in unwanted)
        is_settled = manager.is_idle and not self._unserved_ms and not self._misplaced_ms and are_all_suspended
        self.settled_ms = self.settled_ms + ROUND_MS if is_settled else 0

    def _judge_unwanted_primaries(self, served: list[tuple[str, int]]) -> None:
        for name, unwanted_ms in served:
            if unwanted_ms > UNWANTED_MS_MAX:
                raise UnwantedPrimary(
                    f"{name} takes a write {unwanted_ms} ms into a leadership that Pacemaker rules out"
                )
        for name, node in self._world.nodes.items():
            is_unwanted = node.is_up and node.core.takeover.is_interim and not self._may_serve(name)
            self._unwanted_ms[name] = self._unwanted_ms[name] + ROUND_MS if is_unwanted else 0

    def _judge_outage(self, *, is_served: bool) -> None:
        heirs = self._heirs()
        if is_served or not heirs:  # without a node that it would promote: Excuse.NO_SUCCESSOR
            self._unserved_ms = 0
            self._needs_readmission = False
            return
        self._unserved_ms += ROUND_MS
        newest = max(self._world.memberships())
        self._needs_readmission |= all(node.local.store not in newest.stores for node in heirs)
        if self._unserved_ms > self._outage_limit_ms():
            states = ", ".join(f"{node.name} is {node.core.leadership.state.name}" for node in heirs)
            raise NoTakeover(f"no write succeeds, although Pacemaker would promote a node that runs: {states}")

    def _outage_limit_ms(self) -> int:
        if self._needs_readmission:  # Excuse.READMISSION
            return READMIT_AFTER_MS + TAKEOVER_MS_MAX + STALL_MS * self.fault_count
        if self._world.configuration.has_takeover and len(self.changes) + self.fault_count == 1:  # Excuse.SHORT_PAUSE
            return SINGLE_PAUSE_MS_MAX
        return TAKEOVER_MS_MAX

    def _judge_promoted_role(self, serving: set[str]) -> None:
        """Require that Pacemaker can move the role to a node that serves. It cannot before a fencing has ended."""
        manager = self.manager
        promoted = {name for name, node in self._world.nodes.items() if node.core.leadership.promoted}
        rivals = [name for name in serving - promoted if manager.would_promote(name)]
        is_misplaced = promoted and rivals and not manager.lost
        self._misplaced_ms = self._misplaced_ms + ROUND_MS if is_misplaced else 0
        if self._misplaced_ms > MISPLACED_MS_MAX:
            raise MisplacedRole(f"{min(promoted)} stays promoted, although {rivals[0]} takes the writes")

    def run(self, duration_ms: int) -> Iterator[None]:
        """Yield after each step of the rounds in this time. A trace omits their messages and the clients' replies."""
        world = self._world
        for _ in range(duration_ms // ROUND_MS):
            for _ in self.round():
                if world.notes:
                    world.notes[:] = [note for note in world.notes if "<- " not in note and " replies to " not in note]
                yield


def _is_needed_for_rejoin(node: Node) -> bool:
    return len(node.local.voters) == 1 or node.local.members_pending


@action
def let_pacemaker_manage(node: Node, action_ms: int, poll_ms: int, is_sticky: bool = False) -> None:
    """Hand a healthy cluster to a correct Pacemaker. The other actions of this module do nothing without one."""
    world = node.world
    if world.expects_takeover or not world.configuration.has_takeover:
        world.service = Service(world, Manager(world, action_ms, poll_ms))
        world.service.manager.is_sticky = is_sticky
        for _ in world.service.run(WARM_UP_MS):
            pass


@action
def configure(node: Node, change: str) -> None:
    """Make one of the CHANGES, for this node if it concerns one, or "end standby", or "undo" all."""
    if not node.world.service:
        return
    node.world.service.changes.append(change)
    manager = node.world.service.manager
    if change == "standby":
        manager.standby.add(node.name)
    elif change == "end standby":
        manager.standby.discard(node.name)
    elif change == "colocate":
        manager.pinned = node.name
    elif change == "ban":
        manager.banned.add(node.name)
    elif change == "move":
        manager.preferred = node.name
    elif change == "revoke ticket":
        manager.has_ticket = False
    else:
        manager.standby.clear()
        manager.banned.clear()
        manager.preferred = manager.pinned = ""
        manager.has_ticket = True


@action
def strike(node: Node, fault: str) -> None:
    """Cause one of the FAULTS. Pacemaker learns at once of a killed daemon, and restarts it."""
    world = node.world
    if not world.service or world.service.manager.lost or world.service.manager.cut:
        return
    world.service.fault_count += 1
    manager = world.service.manager
    if fault in ("kill", "power loss"):
        perform(world, ("crash", node.name))
    if fault == "kill":
        perform(world, ("report_exit", node.name, "ended"))
    elif fault == "stall":
        manager.stall = node.name, manager.now_ms + STALL_MS
    elif fault == "cut food's link":
        manager.cut = node.name
    elif fault == "isolate food":
        manager.cut = manager.without_witness = node.name
    else:
        manager.lost = node.name


@action
def repair_link(node: Node) -> None:
    if service := node.world.service:
        service.manager.cut = service.manager.without_witness = ""


@action
def fence_lost_node(node: Node) -> None:
    """Let a fencing succeed at last, after which that node boots."""
    world = node.world
    if world.service and (lost := world.service.manager.lost):
        perform(world, ("crash", lost))
        perform(world, ("report_exit", lost, "fenced"))
        world.service.manager.lost = ""


@action
def await_events(node: Node, count: int) -> None:
    """Run until the roles, offers or memberships have changed so many times, and stop in the middle of a round."""
    world = node.world
    if not world.service or not count:
        return
    former = _progress(world)
    for _ in world.service.run(EVENTS_MS_MAX):
        progress = _progress(world)
        count -= progress != former
        former = progress
        if not count:
            return


def _progress(world: World) -> list[object]:
    return [
        (
            node.is_up,
            node.core.leadership.state,
            node.core.role,
            node.core.handover.offering_node,
            node.local.log.members,
        )
        for node in world.nodes.values()
    ]


@action
def expect_service(node: Node) -> None:
    """Run until nothing is left to happen, and raise Harm if the wrong node serves, or none."""
    if service := node.world.service:
        service.settled_ms = 0
        for _ in service.run(HOLD_MS_MAX):
            has_primary = any(other.leads for other in node.world.nodes.values())
            if service.settled_ms >= (SETTLED_MS if has_primary else SETTLED_UNSERVED_MS):
                return
