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
    """The daemon's link to its witness. Without a witness, it opens nothing."""

    def __init__(self, replica: Replica, health: NodeHealth, transport: Transport, log: Callable[[str], None]):
        self._health, self._replica, self._transport, self._log = health, replica, transport, log
        self._addresses: Sequence[str] = ()
        self._link: WitnessLink | None = None
        self.descriptor: int | None = None  # of that link, in the transport's wait set

    def configure(self, witness: Witness | None) -> None:
        """Apply the guardian's description of the witness file. None means that the parameter is unset."""
        self.close()
        witness_id = NO_WITNESS if witness is None else UNKNOWN_WITNESS
        self._addresses, self._health.witness_address = (), ""
        if witness and witness["file"]:
            file = WitnessFile.parse(witness["file"])
            self._addresses, self._health.witness_address = witness["addresses"], file.address
            witness_id, self._link = file.id, WitnessLink(self._transport.context, file, witness["addresses"])
            self.descriptor = self._link.fileno()
            self._transport.add_to_wait_set(self.descriptor)
            self._log(f"witness file loaded: witness {witness_id} at {file.address}")
        self._replica.environment = self._replica.environment._replace(witness=witness_id)

    def locate(self, links: Mapping[str, str]) -> None:
        """Record whether the witness runs on a node. `links` has each node's addresses, separated by commas."""
        by_node = {node: addresses.split(",") for node, addresses in links.items()}
        self._health.witness_host = find_witness_host(self._addresses, by_node, self._replica.local.member.node)

    @property
    def is_calling(self) -> bool:
        return self._link is not None and self._link.deadline_ms is not None

    def receive(self, ready: Set[object], now_ms: int) -> bool:
        """Pass the core the reply to its call, or the reason why that has failed. Return whether there was one."""
        if (link := self._link) is None:
            return False
        is_overdue = link.deadline_ms is not None and now_ms >= link.deadline_ms
        return (is_overdue or self.descriptor in ready) and self._deliver(link.receive(now_ms))

    def start_due_call(self, now_ms: int) -> None:
        """Send the core's next call. Call this after the iteration's tick, in which the core sees a new witness."""
        if self._link and (call := self._replica.witness.start_due_call(now_ms)):
            self._deliver(self._link.start(call, now_ms))

    def close(self) -> None:
        if self._link:
            self._link.close()  # which also removes its descriptor from the wait set
            self._link = self.descriptor = None

    def _deliver(self, reply: WitnessReply | None) -> bool:
        if reply:
            self._replica.witness.on_reply(reply)
        return reply is not None
