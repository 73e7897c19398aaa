"""A whole cluster with its clients and witnesses. It has no randomness: the same actions give the same world."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from simulator.excuses import Excuse
from simulator.limits import bounded
from simulator.witness import Witnesses

from food.core.raft.messages import START, Epoch, MemberList
from food.core.state import lease_clock
from food.core.state.machine import Result
from food.shared.wire.witness import Record, unpack_record
from search.clients import Clients, Request
from search.configurations import WITNESSES, Configuration
from search.limits import UNDER_LOAD
from search.node import Node

if TYPE_CHECKING:
    from search.planned_changes import Service


class World:
    def __init__(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.notes: list[str] | None = None  # what has happened, if a trace is being printed
        self.clients = Clients()
        self.newest_write = START  # a log that holds this position has every write that clients have seen
        # What has happened since the cluster was healthy that may prevent a takeover, or None.
        self.takeover_excuse: Excuse | None = Excuse.NO_TAKEOVER
        self.is_overloaded = False
        self.checkpoint_ms = 0  # replaces the real interval of the leases' checkpoints
        self.has_slow_disks = False  # saves stay in flight where the core allows it
        self.read_rounds: dict[Epoch, int] = {}  # the newest that each epoch's primary has published
        self.service: Service | None = None  # set once a correct Pacemaker manages the cluster
        self.witnesses = Witnesses()
        for _ in WITNESSES:
            self.witnesses.add()
        self.nodes = {name: Node(self, name) for name in configuration.nodes}
        self._newest_revision = 0

    @property
    def expects_takeover(self) -> bool:
        return self.takeover_excuse is None

    @property
    def clocks_ms(self) -> tuple[int, ...]:
        return tuple(node.now_ms for node in self.nodes.values())

    def limits(self) -> AbstractContextManager[None]:
        """Return a context in which the core has this world's limits."""
        limits = UNDER_LOAD if self.is_overloaded else {}
        if self.checkpoint_ms:
            limits = limits | {(lease_clock, "CHECKPOINT_MS"): self.checkpoint_ms}
        return bounded(limits) if limits else nullcontext()

    def memberships(self) -> list[MemberList]:
        """Return each node's committed and latest membership."""
        both = ((node.local.committed_members, node.local.log.members) for node in self.nodes.values())
        return [members for pair in both for members in pair if members]

    def witness_record(self, members: MemberList) -> Record:
        stored = self.witnesses.records.get(members.witness)
        return unpack_record(stored[0]) if stored else Record()

    def has_lost_store(self, members: MemberList) -> bool:
        return any(self.nodes[member.node].disk.member != member for member in members.members)

    def lacks_write(self, node: Node) -> bool:
        """Return whether a node's log may lack a write that clients have seen. This only guides the search."""
        log = node.local.log
        return self.newest_write.index > log.base.index and not log.has(self.newest_write)

    def note(self, text: str) -> None:
        if self.notes is not None:
            self.notes.append(text)

    def on_reply(self, node: Node, request: Request, result: Result) -> None:
        if self.notes is not None:
            outcome = "ok" if result.status == 0 else result.status
            self.note(f"{node.name} replies to {request.kind} {request.key.decode()}".rstrip() + f": {outcome}")
        self.clients.on_reply(request, result, self.clocks_ms)

    def on_stale_read(self, node: Node, result: Result) -> None:
        self.clients.on_read(result.value, 0, self.clocks_ms)
        if self.clients.revision > self._newest_revision:
            self._newest_revision = self.clients.revision
            self.newest_write = node.local.log.position(node.local.commit)
