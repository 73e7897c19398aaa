"""A cluster without faults: how it runs, how it is set up, and how it must recover once every fault is repaired."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from simulator.excuses import Excuse

from food.shared.wire.roles import Role
from search.actions import Action, action, perform
from search.configurations import Configuration
from search.harm import NoRecovery
from search.node import Node
from search.world import World

ROUND_MS, SLOW_ROUND_MS = 130, 300
FAST_ROUNDS = 20  # then time passes faster
RECOVERY_ROUNDS_MAX = 400  # two minutes, because a score can be held back for one (Excuse.FLAPPING)
SETUP_ROUNDS = 30
# A primary renews a renounced membership only just after an Ack (T19), which no slow round allows.
SETTLE_ROUNDS_MS = (SLOW_ROUND_MS,) * 3 + (ROUND_MS,) * 3
EXCHANGES_MAX = 12  # in one round, of requests and replies


def healthy_round(nodes: Sequence[Node], passed_ms: int) -> Iterator[Action]:
    """Yield the actions that let time pass on these nodes, and complete their checks, calls and messages."""
    for node in nodes:
        yield "tick", node.name, passed_ms
        if node.wanted_check:
            yield "check_peer", node.name, node.wanted_check
        if node.query_ms is not None:
            yield "answer_query", node.name
    yield from exchange(nodes)


def exchange(nodes: Sequence[Node]) -> Iterator[Action]:
    """Yield the actions that deliver these nodes' messages to each other, and complete their calls to the witness."""
    for _ in range(EXCHANGES_MAX):
        pending = [("receive", to.name, by.name) for to in nodes for by in nodes if to.is_up and to.inbox.get(by.name)]
        pending += [("call_witness", node.name) for node in nodes if node.witness_calls or node.witness_reply]
        pending += [("iterate", node.name) for node in nodes if node.is_busy]
        if not pending:
            return
        yield from pending


def _run_round(world: World, passed_ms: int) -> None:
    for step in healthy_round(list(world.nodes.values()), passed_ms):
        perform(world, step)


def new_world(configuration: Configuration) -> World:
    """Return a bootstrapped cluster in which n1 is primary, and has served a write and a read."""
    world = World(configuration)
    members = configuration.nodes[: configuration.member_count]
    for name in members:
        perform(world, ("start", name))
    for _ in range(4):
        for name in members:  # a node is busy until it has read the witness's record
            perform(world, ("bootstrap", name, *members))
        _run_round(world, ROUND_MS)
    perform(world, ("promote", "n1"))
    for number in range(SETUP_ROUNDS):
        _run_round(world, ROUND_MS)
        if number == SETUP_ROUNDS // 3:
            for name in configuration.nodes:
                perform(world, ("start", name))
            perform(world, ("write_in_session", "n1"))
    perform(world, ("write", "n1"))
    perform(world, ("read", "n1"))
    _run_round(world, ROUND_MS)
    has_witness = all(members.witness == configuration.witness for members in world.memberships())
    if not world.clients.writes or not has_witness:
        raise NoRecovery("a new cluster does not serve, or does not use its witness")
    for name in configuration.nodes:
        perform(world, ("checkpoint_disk", name))
    world.takeover_excuse = None if configuration.has_takeover else Excuse.NO_TAKEOVER
    return world


@action
def repair_everything(any_node: Node) -> None:
    """End all faults, and raise NoRecovery unless a new write reaches every node and watcher, and all leases expire."""
    world, nodes = any_node.world, list(any_node.world.nodes.values())
    if _may_need_operator(world):
        return
    notes, world.notes = world.notes, None  # the rounds would bury the trace
    for node in nodes:
        node.crash_point, node.overrides, node.delayed = "", {}, {}
        node.core.environment = node.environment()
        perform(world, ("show_running", node.name))
    try:
        _recover(world)
        is_ready = world.configuration.has_takeover and _settles(world)
        world.takeover_excuse = None if is_ready else Excuse.NO_TAKEOVER
    finally:
        world.notes = notes


def _may_need_operator(world: World) -> bool:
    """Return whether so much is lost that the cluster may need `foodctl member survive` (Excuse.LOST_STORE)."""
    memberships = set(world.memberships())
    # A pending change needs both members of the membership before it (T6), even if no node knows that one as committed.
    pending_logs = (node.local.log for node in world.nodes.values() if node.local.members_pending)
    memberships.update(filter(None, (log.members_at(log.members_index - 1) for log in pending_logs)))
    if incomplete_count := sum(node.core.raft.lost_saves.is_incomplete for node in world.nodes.values()):
        return incomplete_count > 1 or any(len(members.members) <= 2 for members in memberships)
    return any(len(members.members) == 2 and world.has_lost_store(members) for members in memberships)


def _recover(world: World) -> None:
    nodes, clients = world.nodes.values(), world.clients
    old_count, promotions = clients.write_count, Counter[str]()
    written_revision = 0
    for number in range(RECOVERY_ROUNDS_MAX):
        _manage(world, promotions)
        if not written_revision:
            for node in nodes:
                if node.is_up and node.core.role == Role.PRIMARY:
                    perform(world, ("write", node.name))
        _run_round(world, ROUND_MS if number < FAST_ROUNDS else SLOW_ROUND_MS)
        if not written_revision and clients.has_written_since(old_count):
            written_revision = clients.revision
        if not (problem := _recovery_problem(world, written_revision)):
            return
    raise NoRecovery(problem)


def _recovery_problem(world: World, written_revision: int) -> str:
    if not written_revision:
        return "writes do not resume"
    for node in world.nodes.values():
        if node.local.state.revision < written_revision:
            return f"{node.name} does not catch up"
        if not node.watchers.have_reached(written_revision):
            return f"a watch on {node.name} does not catch up"
    return "a lease does not expire" if world.clients.holds_lock else ""


def _settles(world: World) -> bool:
    """Run a few rounds, and return whether all nodes kept following one promoted primary, with a usable witness."""
    nodes = world.nodes.values()
    for passed_ms in SETTLE_ROUNDS_MS:
        _run_round(world, passed_ms)
        if not all(node.leads if node.core.leadership.promoted else node.core.backup for node in nodes):
            return False
    members, *others = set(world.memberships())
    if members.witness and members.witness not in world.witnesses.records:
        return False
    return not others and all(node.witness_parameter == members.witness for node in nodes)


def _manage(world: World, promotions: Counter[str]) -> None:
    """Do what Pacemaker would: start every node, and keep one promoted that has a score. Failed nodes take turns."""
    nodes = list(world.nodes.values())
    for node in nodes:
        perform(world, ("start", node.name))
    eligible = [node for node in nodes if node.core.desired_score.score is not None]
    promoted = [node for node in nodes if node.core.leadership.promoted]
    for node in promoted:
        is_replaceable = eligible and node not in eligible and not node.core.candidate
        if node.core.leadership.deposed or is_replaceable or node is not promoted[0]:
            perform(world, ("demote", node.name))
    if eligible and not promoted:
        best = min(eligible, key=lambda node: (promotions[node.name], -node.core.desired_score.score))
        promotions[best.name] += 1
        perform(world, ("promote", best.name))
