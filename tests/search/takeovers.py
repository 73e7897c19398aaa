"""The end game and the oracle for availability without Pacemaker (protocol.md, the takeover's invariant 4).

The oracle never asks a node whether it is armed, because that would excuse a takeover that has given up. Instead,
`World.expects_takeover` records that only faults and demotes have happened since the cluster was healthy.
planned_changes.py has the oracles for a Pacemaker that keeps acting.
"""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from simulator.excuses import Excuse
from support.setups import TAKEOVER_MS

from food.core.environment import Promotability
from food.core.failover.promotion_score import HOLD_MS_MAX
from food.core.raft.quorum import has_majority
from search.actions import Action, action, perform
from search.harm import NoTakeover
from search.healthy import healthy_round
from search.node import QUEUE_MAX, Node
from search.walks import MESSAGE_TYPES
from search.world import World

ROUND_MS = 200
DISTURBANCES, DISTURBED_ROUNDS_MAX = 3, 12
# Besides the silence. That is twice Excuse.SHORT_PAUSE, because a game has several faults or changes in a row.
TAKEOVER_MS_MAX = 8 * TAKEOVER_MS


def takeover_game(world: World, rng: Random) -> Iterator[Action]:
    """Disturb a cluster that Pacemaker leaves alone, then lose a node for good, and expect the others to serve."""
    nodes = list(world.nodes.values())
    if not world.expects_takeover:
        yield "repair_everything", "n1"
    if not world.expects_takeover:
        return
    for _ in range(DISTURBANCES):
        if rng.random() < 0.25:
            name = _likely_leader(nodes, rng).name
            yield rng.choice([("fill_disk", name), ("fill_disk", name), ("set_promotability", name, "REFUSED")])
        if rng.random() < 0.25:
            yield "give_verdict", rng.choice(nodes).name
        yield from _disturb(nodes, rng)
    yield "expect_takeover", _likely_leader(nodes, rng).name


def possible_losses(world: World) -> Iterator[tuple[str, object]]:
    """Yield each node whose loss calls for a takeover now, with an abstraction of that situation."""
    if not world.expects_takeover:
        return
    nodes = world.nodes.values()
    roles = {
        node: (node.is_up, node.core.leadership.state.name, _may_lead(node), len(node.local.voters)) for node in nodes
    }
    is_demoted = not any(node.core.leadership.promoted for node in nodes)
    for node in nodes:
        if node.core.leadership.promoted or node.core.takeover.is_interim or (is_demoted and node.is_up):
            yield node.name, (roles[node], *sorted(roles.values()))


def _likely_leader(nodes: list[Node], rng: Random) -> Node:
    return rng.choice([node for node in nodes if node.leads or node.core.candidate] * 4 + nodes)


def _disturb(nodes: list[Node], rng: Random) -> Iterator[Action]:
    """Run with or without a silent node and lossy links, and stop just after some change of a role."""
    is_calm = not any(node.core.takeover.is_interim or node.core.takeover.has_lent_role for node in nodes)
    silent = _likely_leader(nodes, rng) if rng.random() < (0.9 if is_calm else 0.3) else None
    lost_types = tuple(rng.sample(MESSAGE_TYPES, 3)) if rng.random() < 0.3 else ()
    changes_left = rng.choice((1, 2, 3, 5, 8))
    for _ in range(DISTURBED_ROUNDS_MAX):
        for step in healthy_round([node for node in nodes if node is not silent], ROUND_MS):
            roles = [node.core.leadership.state for node in nodes]
            yield (*step, QUEUE_MAX, lost_types) if step[0] == "receive" else step
            changes_left -= roles != [node.core.leadership.state for node in nodes]
            if not changes_left:
                return


@action
def expect_takeover(victim: Node) -> None:
    """Crash a node, and raise NoTakeover unless the others take a write in time, if that is promised."""
    world = victim.world
    perform(world, ("crash", victim.name))
    survivors = [node for node in world.nodes.values() if node.is_up]
    for node in survivors:
        node.crash_point = ""
    old_count, waited_ms = world.clients.write_count, 0
    for _ in range((HOLD_MS_MAX + TAKEOVER_MS_MAX) // ROUND_MS):
        heirs = _heirs(world)
        if not heirs or world.clients.has_written_since(old_count):
            return
        if waited_ms > TAKEOVER_MS_MAX + max(node.core.silence.required_silence_ms for node in heirs):
            break
        if any(node.core.desired_score.score is not None for node in heirs):  # else Excuse.FLAPPING
            waited_ms += ROUND_MS
        for node in survivors:
            if node.core.leadership.deposed:  # its monitor action fails
                perform(world, ("demote", node.name))
            if node.leads:
                perform(world, ("write", node.name))
        for step in healthy_round(survivors, ROUND_MS):
            perform(world, step)
    states = ", ".join(f"{node.name} is {node.core.leadership.state.name}" for node in survivors)
    raise NoTakeover(f"no write succeeds without {victim.name}: {states}")


def _heirs(world: World) -> list[Node]:
    """Return the nodes of which one must come to take writes."""
    running = [node for node in world.nodes.values() if node.is_up]
    return [node for node in running if not _excuse(node, running)]


def _excuse(node: Node, running: list[Node]) -> Excuse | None:
    """Return why this node need not take over."""
    environment, members = node.core.environment, node.local.log.members
    if node.world.takeover_excuse:
        return node.world.takeover_excuse
    if environment.promotability is not Promotability.ALLOWED:
        return Excuse.NO_TAKEOVER
    if environment.no_space:
        return Excuse.NOT_SILENT
    if any(other.core.leadership.promoted and other.core.environment.no_space and other.leads for other in running):
        return Excuse.NOT_SILENT  # only Pacemaker takes the role from a promoted node
    if not node.local.is_voter:
        return Excuse.SOLE_MEMBER_GONE
    if has_majority(members.stores, [other.local.store for other in running]):
        return None
    if len(members.members) != 2:
        return Excuse.SECOND_FAULT
    return witness_excuse(node) if members.witness else Excuse.NO_TAKEOVER


def _may_lead(node: Node) -> bool:
    environment = node.core.environment
    is_allowed = environment.promotability is Promotability.ALLOWED
    return is_allowed and node.local.is_voter and not environment.no_space


def witness_excuse(node: Node) -> Excuse | None:
    """Return why the witness need not let this one of two members continue alone (T14, T18, T21)."""
    world, members, metadata = node.world, node.local.log.members, node.local.metadata
    record = world.witness_record(members)
    has_peer_claimed = record.number == members.number and record.claimant not in ("", node.local.store)
    if has_peer_claimed or members != max(world.memberships()):
        return Excuse.SOLE_MEMBER_GONE
    if metadata.renounced.number == members.number:
        return Excuse.LOST_WHILE_STOPPED
    if metadata.confirmed.number != members.number:
        return Excuse.PENDING_MEMBERSHIP
    return None
