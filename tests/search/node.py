"""One machine: the real core, with a disk, a clock of its own, and the shell that carries out the core's effects."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from simulator.disk import Disk

from food.core import iteration
from food.core.environment import Environment
from food.core.memory_budget import LARGE
from food.core.raft.messages import Ack, Heartbeat, Member, Message
from food.core.raft.ready import Save
from food.core.raft.replica_state import ReplicaState
from food.core.replica import Replica
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import Result, State
from food.core.two_nodes.pair import DeclaredDead
from food.core.two_nodes.proof import PeerCheck, ProcessId
from food.shared.wire.witness import NO_WITNESS, WitnessCall, WitnessReply
from search.clients import READ_ALL, Request
from search.configurations import TINY_BOUNDS
from search.harm import FalseConfirmation, HiddenStall, LostWrite, NotDurable, ReorderedWrites
from search.pacemaker import NodeRecord
from search.watchers import Watch, Watchers

if TYPE_CHECKING:
    from search.world import World

ISOLATION_MS = 1_000
QUEUE_MAX = 16  # messages on one link; the oldest are lost
CALLS_MAX = 2  # to the witness, in flight
OPEN_SAVE_MS_MAX = 100

Envelope = tuple[Member, Message]


class Crash(Exception):
    """Raised to end the process in the middle of a loop iteration."""


class Node:
    """A node. While it is down, `core` is its next process, so that the durable state can be read in the same way."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.peers = tuple(other for other in world.configuration.nodes if other != name)
        self.now_ms = 1_000
        self.pacemaker = NodeRecord(name)
        self.witness_parameter = world.configuration.witness
        self.kept_witness = NO_WITNESS
        self.overrides: dict[str, Any] = {}  # the fields of its `Environment` that actions have changed
        self.watchers = Watchers(self)
        self.budget = LARGE
        self.boot_count = 1
        self.inbox: dict[str, list[Envelope]] = {peer: [] for peer in self.peers}  # by sender: messages in flight
        self.delayed: dict[str, list[Envelope]] = {}  # by sender: messages that later ones overtake
        self.witness_calls: list[tuple[WitnessCall, ProcessId]] = []  # in flight, each with its caller
        self.disk_count = 0
        self.replace_disk()

    @property
    def boot(self) -> bytes:
        return f"{self.name} boot {self.boot_count}".encode()

    @property
    def process(self) -> ProcessId:
        return ProcessId(self.local.store, self.local.starts)

    @property
    def leads(self) -> bool:
        return self.is_up and self.core.primary is not None

    @property
    def is_busy(self) -> bool:
        """Whether the node is so loaded that the daemon's loop would go on without sleeping."""
        if self.in_flight:
            return True
        if not self.is_up or not self.world.is_overloaded:
            return False
        with self.world.limits():
            has_writes = self.core.has_due_writes
        return has_writes or self.local.iteration.budget_exhausted or self.core.watches.budget_exhausted

    def override(self, **fields: Any) -> None:
        self.overrides.update(fields)
        self.core.environment = self.environment()

    def environment(self) -> Environment:
        configuration = self.world.configuration
        parameters = dict(configuration.parameters) | self.overrides
        return Environment(
            configuration.nodes,
            ISOLATION_MS,
            log_version=LOG_VERSION,
            had_store=self.disk_count > 1,
            boot=self.boot if parameters.get("fenced_prefixes") else b"",
            witness=self.witness_parameter,
            kept_witness=self.kept_witness,
            bounds=TINY_BOUNDS,
        )._replace(**parameters)

    def replace_disk(self) -> None:
        self.disk_count += 1
        self.checkpointed_disk: Disk | None = None  # what remains if the write-ahead log is lost
        self.disk = Disk(Member(self.name, f"{self.name}.{self.disk_count}"))
        self.end_process()

    def end_process(self) -> None:
        """Forget everything that is not on disk, and prepare the next process."""
        self.is_up = False
        self.watchers.on_disconnect()
        # The daemon's nonce is random. Here it must differ between disks, because each counts its starts from 1.
        nonce = f"disk{self.disk_count}"
        self.local = ReplicaState(self.disk.recover(self.budget.history), nonce, self.environment(), self.budget)
        self.core = Replica(self.local, self.now_ms)
        self.crash_point = ""  # "before save" or "after save": the process dies there
        self.wanted_check = ""  # the node about which the core has requested a peer check
        self.query_ms: int | None = None  # when the core requested Pacemaker's status for a handover
        self.slow_check: PeerCheck | None = None  # it has read its facts, and has not ended
        self.last_checks: dict[str, PeerCheck] = {}  # by node
        self.witness_reply: WitnessReply | None = None  # in flight
        self.in_flight: Save | None = None  # an open save
        self._save_opened_ms = 0
        self._unhandled: list[Message] = []  # those that have arrived during that save
        self._last_write = b""  # the key of the last plain write that this process has acknowledged
        self._read_index = -1  # the commit index at the last stale read

    def tick(self, passed_ms: int) -> None:
        self.now_ms += passed_ms
        self.core.tick(self.now_ms)
        if self.world.service:
            self.world.service.manager.poll(self)
        self.watchers.resume()
        self.wanted_check = self.core.peer_checks.start_due_check(self.now_ms) or self.wanted_check
        self.finish_iteration()

    def step(self, sender: Member, message: Message) -> None:
        self.core.step(sender, message, self.now_ms)
        if self.in_flight and not isinstance(message, Ack):
            self._unhandled.append(message)
        else:
            self.watchers.on_message(message)

    def exit_as_declared_dead(self) -> None:
        self.world.note(f"{self.name} exits, because its peer has declared it dead")
        self.end_process()

    def end_save(self) -> None:
        """Let the open save become durable, and begin the next iteration with the input that has waited for it."""
        self.disk.save(self.in_flight)
        self.in_flight = None
        iteration.end_open_save(self.core, self, self.now_ms)
        self._observe()
        try:
            self.core.replay_waiting(self.now_ms)
        except DeclaredDead:
            self.exit_as_declared_dead()
        while self._unhandled:
            self.watchers.on_message(self._unhandled.pop(0))

    def finish_iteration(self) -> None:
        """Carry out the core's effects, or during an open save those of a read iteration."""
        try:
            if self.in_flight:
                iteration.finish_read_iteration(self.core, self, self.now_ms)
            else:
                may_open = self.world.has_slow_disks and not self.crash_point
                iteration.finish_iteration(self.core, self, self.now_ms, may_open)
        except Crash:
            self.world.note(f"{self.name} crashes {self.crash_point}")
            self.end_process()
            return
        self._observe()

    def _observe(self) -> None:
        """Start the calls that the core wants. If the state has changed, let a client read it with a stale read."""
        if self.core.raft.commit_conflict.exists:  # it stops voting, which would hide the loss from clients
            raise LostWrite(f"{self.name} reports that a primary lacks committed entries")
        if not self.in_flight and (call := self.core.witness.start_due_call(self.now_ms)):
            self.witness_calls = [*self.witness_calls, (call, self.process)][-CALLS_MAX:]
        if not self.in_flight and not self.world.service and self.core.handover.start_due_query():
            self.query_ms = self.now_ms
        if self.local.commit != self._read_index:
            self._read_index = self.local.commit
            self.world.on_stale_read(self, self.local.query(*READ_ALL))
        self.watchers.check_replies()

    # --- Shell ---

    def send(self, node: str, message: Message) -> None:
        self._check_may_speak()
        if isinstance(message, Ack):
            self._check_ack(message)
        queue = self.world.nodes[node].inbox[self.name]
        queue.append((self.disk.member, message))
        if len(queue) > QUEUE_MAX:
            del queue[0]

    def publish(self, message: Message) -> None:
        if isinstance(message, Heartbeat):
            self.world.read_rounds[message.epoch] = message.round
        for peer in self.peers:
            self.send(peer, message)

    def save(self, save: Save) -> None:
        if self.crash_point != "before save":
            self.disk.save(save)
        if self.crash_point:
            raise Crash

    def begin_save(self, save: Save) -> None:
        self.world.note(f"{self.name} begins a save")
        self.in_flight = save
        self._save_opened_ms = self.now_ms

    def load_state(self, reminders: Sequence[tuple[str, Message]]) -> State:
        return self.disk.state()

    def reply(self, request: Request | Watch, result: Result) -> None:
        self._check_may_speak()
        self._check_reply_is_durable()
        if isinstance(request, Watch):
            self.watchers.replies.append((request, result))
        else:
            self._check_order(request, result)
            self.world.on_reply(self, request, result)

    def log_line(self, severity: str, text: str) -> None:
        if severity != "debug":
            self.world.note(f"{self.name} logs: {text}")

    # --- Oracles for what leaves this node (protocol.md, L5) ---

    def _check_may_speak(self) -> None:
        if self.in_flight and (saving_ms := self.now_ms - self._save_opened_ms) >= OPEN_SAVE_MS_MAX:
            raise HiddenStall(f"{self.name} still answers after {saving_ms} ms of one save")

    def _check_ack(self, ack: Ack) -> None:
        if ack.matched > self.disk.last.index or ack.epoch > self.disk.promise:
            raise NotDurable(f"{self.name} acknowledges entry {ack.matched} before it has saved that, or its promise")
        if ack.round > self.world.read_rounds.get(ack.epoch, 0):
            raise FalseConfirmation(f"{self.name} confirms round {ack.round} of epoch {ack.epoch.number}")

    def _check_reply_is_durable(self) -> None:
        local, disk = self.local, self.disk
        if disk.promise != local.promise or disk.last.index < max(local.commit, local.log.members_index):
            raise NotDurable(f"{self.name} replies before it has saved all that it has promised or applied")

    def _check_order(self, request: Request, result: Result) -> None:
        """Check that plain writes take effect in the order of their arrival, unless load defers some of them."""
        if request.kind != "write" or result.status != 0 or self.world.is_overloaded:
            return
        if (len(request.key), request.key) < (len(self._last_write), self._last_write):  # the keys are numbered
            raise ReorderedWrites(f"{self.name} writes {request.key.decode()} after {self._last_write.decode()}")
        self._last_write = request.key
