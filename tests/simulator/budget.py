"""The budget of faults: how much a world may break while all promises must hold. It is stated only here.

**Disks.** A majority of every member list keeps its disks. This holds for the newest committed list, and for each
list that was appended after it and may still rule. Other disks may be lost, damaged or rolled back. Such a store
counts as gone until no list names it: its node comes back with a new store, as a learner, and an operator replaces
the member. Food's own limits apply as well:
- At least one node in Corosync's list has a log. Otherwise the nodes could not be told from a first start.
- A disk is rolled back only if every other node remembers it as newer. A copy whose list has one member comes back only
  while the other node stays up (`Simulation._restore`): if that one is down, nobody can tell that the copy is old.
- Members are not changed between the moment in which a disk is lost and the moment in which its node stops answering.

**Everything else** has no budget. Any number of nodes may crash, pause, be cut off or run out of space; clocks may
drift and leap; the cluster manager may do anything. Only safety is promised then.

**When the faults stop**, the cluster must serve again. Some nodes may stay down, or cut off in one or both
directions: so few that a majority of the disks remains, and a majority of the nodes (a store that was away while
members changed asks that many before it votes). This needs a committed member list, because a founding needs every
node. Once the clients have been served, these nodes come back, too.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from food.core.membership import RESPONSIVE_MS
from food.core.messages import MemberList
from food.core.quorum import majority
from simulator.clock import SPEEDS
from simulator.node import TICK_MS, Node

if TYPE_CHECKING:
    from simulator.simulation import Simulation

# A node whose disk was lost counts as answering for this long, at most.
MISSED_MS = int(RESPONSIVE_MS / min(SPEEDS)) + TICK_MS


class Budget:
    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._gone = world.watch.gone

    # --- Disks ---

    def may_lose(self, node: Node) -> bool:
        return not self._returns(node) and self._affords(node.disk.member.store) and self.data_left(node)

    def _returns(self, node: Node) -> bool:
        """Whether it was away and still answers, so that it may become a member before anybody notices the loss."""
        members = self._world.watch.members
        answers = node.up or self._world.now - node.stopped_ms <= MISSED_MS
        return members is not None and node.name in members.away and answers

    def may_roll_back(self, node: Node) -> bool:
        """To its image. Every other node must remember a later start than that."""
        store, starts, image = node.disk.member.store, node.disk.starts, node.image
        others = [other.disk.known_starts.get(store, (0, ""))[0] for other in self._world.nodes if other is not node]
        if image is None or image.starts >= starts or not others or min(others) < starts:
            return False
        # The only member of a list leads once the other nodes are down, and then nobody could tell it.
        alone = image.members is not None and len(image.members.members) == 1
        return self._world.watch.members is not None and not alone and self.may_lose(node)

    def data_left(self, without: Node) -> bool:
        here = [node for node in self._world.nodes if node.name in self._world.corosync and node is not without]
        return any(node.disk.last.index and node.disk.member.store not in self._gone for node in here)

    # --- Members ---

    def may_change_members(self) -> bool:
        """Whether the nodes of all lost disks have stopped answering, and no node is about to stay away."""
        world = self._world
        if world.away:
            return False
        lately = any(world.now - node.wiped_ms <= MISSED_MS for node in world.nodes)
        return not lately and not any(node.disk.member.store in self._gone for node in world.nodes)

    # --- When the faults stop ---

    def stay_broken(self) -> list[Node]:
        """Nodes that may stay away while nothing else goes wrong; perhaps none."""
        world = self._world
        if world.watch.members is None:
            return []
        away: list[Node] = []
        most = len(world.nodes) - majority(world.names)
        for node in world.rng.sample(world.nodes, len(world.nodes)):
            if len(away) < most and self._affords(node.disk.member.store, *(other.disk.member.store for other in away)):
                away.append(node)
        return away

    # --- The rule ---

    def _affords(self, *stores: str) -> bool:
        """Whether every list that may rule keeps a majority of its stores if these are gone, too."""
        gone = {*self._gone, *stores}
        return all(_keeps(members, gone) for members in self._may_rule())

    def _known_to_its_stores(self) -> bool:
        """Whether the newest list is committed on its own stores' disks, too: after a restart they rely on that."""
        watch = self._world.watch
        assert watch.members is not None
        disks = [node.disk for node in self._world.nodes if node.disk.member in watch.members.members]
        return all(disk.commit >= watch.members_index for disk in disks)

    def _may_rule(self) -> list[MemberList]:
        watch = self._world.watch
        newest = watch.members.number if watch.members else 0
        if newest and not self._known_to_its_stores():
            newest -= 1
        return [members for number, lists in watch.lists.items() if number >= newest for members in lists]


def _keeps(members: MemberList, gone: Collection[str]) -> bool:
    return sum(store not in gone for store in members.stores) >= majority(members.stores)
