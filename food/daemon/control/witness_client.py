"""Carries out the core's calls to the cluster's witness, and tells the core which witness this node's file names."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set

from food.core.replica import Replica
from food.daemon.health.food_state import NodeHealth
from food.daemon.net.transport import Transport
from food.shared.net.witness_host import find_witness_host
from food.shared.security.witness_file import WitnessFile
from food.shared.wire.guardian_packets import Witness
from food.shared.wire.witness import NO_WITNESS, UNKNOWN_WITNESS, WitnessReply
from food.shared.witness_link import WitnessLink


class WitnessClient:
    """The daemon's link to its witness, and during a change also to the next one. Without a witness, it opens none."""

    def __init__(self, replica: Replica, health: NodeHealth, transport: Transport, log: Callable[[str], None]):
        self._health, self._replica, self._transport, self._log = health, replica, transport, log
        self._addresses: Sequence[str] = ()
        self._links: dict[str, tuple[Witness, WitnessLink]] = {}  # by witness ID
        self.descriptors: set[int] = set()  # of those links, in the transport's wait set

    def configure(self, witness: Witness | None, kept: Witness | None = None) -> None:
        """Apply the guardian's description of the witness file. None means that the parameter is unset.

        `kept` is the file of the witness that the membership uses. A link stays open unless its file has changed.
        """
        witness_id = NO_WITNESS if witness is None else UNKNOWN_WITNESS
        kept_id = WitnessFile.parse(kept["file"]).id if kept else NO_WITNESS
        wanted = {kept_id: kept} if kept else {}
        self._addresses, self._health.witness_address = (), ""
        if witness and witness["file"]:
            file = WitnessFile.parse(witness["file"])
            self._addresses, self._health.witness_address = witness["addresses"], file.address
            witness_id = file.id
            wanted[witness_id] = witness
        self._set_links(wanted)
        self._replica.environment = self._replica.environment._replace(witness=witness_id, kept_witness=kept_id)

    def _set_links(self, wanted: Mapping[str, Witness]) -> None:
        for witness_id, (witness, link) in [*self._links.items()]:
            if wanted.get(witness_id) != witness:
                link.close()  # which also removes its descriptor from the wait set
                del self._links[witness_id]
        for witness_id in wanted.keys() - self._links.keys():
            witness = wanted[witness_id]
            file = WitnessFile.parse(witness["file"])
            link = WitnessLink(self._transport.context, file, witness["addresses"])
            self._links[witness_id] = witness, link
            self._transport.add_to_wait_set(link.fileno())
            self._log(f"witness file loaded: witness {witness_id} at {file.address}")
        self.descriptors = {link.fileno() for _, link in self._links.values()}

    def locate(self, links: Mapping[str, str]) -> None:
        """Record whether the witness runs on a node. `links` has each node's addresses, separated by commas."""
        by_node = {node: addresses.split(",") for node, addresses in links.items()}
        self._health.witness_host = find_witness_host(self._addresses, by_node, self._replica.local.member.node)

    @property
    def is_calling(self) -> bool:
        return any(link.deadline_ms is not None for _, link in self._links.values())

    def receive(self, ready: Set[object], now_ms: int) -> bool:
        """Pass the core the replies to its calls, or the reasons why they failed. Return whether there was one."""
        has_reply = False
        for _, link in self._links.values():
            is_overdue = link.deadline_ms is not None and now_ms >= link.deadline_ms
            if is_overdue or link.fileno() in ready:
                has_reply |= self._deliver(link.receive(now_ms))
        return has_reply

    def start_due_call(self, now_ms: int) -> None:
        """Send the core's next call. Call this after the iteration's tick, in which the core sees a new witness."""
        if self._links and (call := self._replica.witness.start_due_call(now_ms)):
            _, link = self._links[call.witness]
            self._deliver(link.start(call, now_ms))

    def close(self) -> None:
        self._set_links({})

    def _deliver(self, reply: WitnessReply | None) -> bool:
        if reply:
            self._replica.witness.on_reply(reply)
        return reply is not None
