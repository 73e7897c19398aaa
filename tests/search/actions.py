"""The small steps that change a world. None of them knows a rule of the protocol.

An action is a tuple of a function's name, a node's name, and arguments. An action that is not possible does nothing,
so any part of a trace can be deleted. The conditions under which a fault is allowed are therefore checked here.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from simulator.excuses import Excuse

from food.conditions.quota import DiskSpace
from food.core.environment import Promotability
from food.core.failover.handover import Outlook
from food.core.raft.local_metadata import LocalMetadata, LogEnd
from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Kind, Message
from food.core.two_nodes.pair import DeclaredDead
from food.shared.wire.witness import NO_WITNESS, WitnessReply
from search.clients import READ_ALL, Request, command
from search.configurations import LOCK_PREFIX
from search.locks import Hold
from search.node import QUEUE_MAX, Node
from search.watchers import Watch
from search.world import World

Action = tuple[Any, ...]
REMOTE = "remote"  # in place of the node on which a client runs
TICK_MS = 50
PROMOTE_TIMEOUT_MS, DRAIN_MS, OFFER_MS = 5_000, 200, 3_000
PAUSE_S = 5.0
LOST_DISKS_MAX = 2
SHOWN_FIELDS = ("after", "matched", "commit")  # of messages, in a trace
# After these, no takeover is expected until the cluster is healthy again. The actions of Pacemaker among them come in
# any order here. planned_changes.py judges those that a correct Pacemaker takes.
DISARMING_ACTIONS = {
    "start": Excuse.UNNOTICED_LOSS,
    "stop": Excuse.UNNOTICED_LOSS,
    "promote": Excuse.NO_SUCCESSOR,
    "change_members": Excuse.NO_TAKEOVER,
    "set_witness": Excuse.PENDING_MEMBERSHIP,
    "forget_witness": Excuse.PENDING_MEMBERSHIP,
    "erase_witness": Excuse.LOST_WITHOUT_WITNESS,
    "set_takeover": Excuse.NO_TAKEOVER,
    "lose_disk": Excuse.LOST_STORE,
    "lose_saves": Excuse.LOST_STORE,
    "report_false_fencing": Excuse.SECOND_FAULT,
}
# These do not end an open save. The daemon handles the first group during one, and the second needs no daemon.
INPUT_DURING_SAVE = frozenset({
    "receive", "receive_beside_write", "receive_delayed", "write", "update", "write_in_session", "abandon_session",
    "read", "get", "read_older", "watch", "compact", "lock", "relock", "share_lease", "renew", "read_lease",
    "change_members", "bootstrap",
})  # fmt: skip
BESIDE_SAVE = frozenset({"lose_messages", "delay_messages", "duplicate_messages", "wait", "crash", "end_save"})

_ACTIONS: dict[str, tuple[Callable[..., None], bool]] = {}  # by name: the function, and whether it needs a process


def perform(world: World, step: Action) -> None:
    function, needs_process = _ACTIONS[step[0]]
    node = world.nodes[step[1]]
    if node.in_flight and step[0] not in BESIDE_SAVE:
        with world.limits():
            if step[0] not in INPUT_DURING_SAVE:
                _run_until_saved(node)
            elif not node.core.accepts_input(node.now_ms):
                end_save(node)
    if node.is_up or not needs_process:
        if step[0] in DISARMING_ACTIONS:
            world.takeover_excuse = DISARMING_ACTIONS[step[0]]
        with world.limits():
            function(node, *step[2:])


def _run_until_saved(node: Node) -> None:
    while node.in_flight:
        end_save(node)


def describe_action(step: Action) -> str:
    """Return an action's node, its name, and those of its arguments that are not the default."""
    signature = inspect.signature(_ACTIONS[step[0]][0])
    _, *arguments = signature.bind(*step[1:]).arguments.items()
    shown = [f"{name}={value!r}" for name, value in arguments if value != signature.parameters[name].default]
    return f"{step[1]}: {step[0]}({', '.join(shown)})"


def action(function: Callable[..., None]) -> Callable[..., None]:
    _ACTIONS[function.__name__] = function, False
    return function


def process_action(function: Callable[..., None]) -> Callable[..., None]:
    """Register an action that is possible only while the node's daemon runs."""
    _ACTIONS[function.__name__] = function, True
    return function


# --- Time and messages ---


@process_action
def tick(node: Node, passed_ms: int) -> None:
    node.tick(passed_ms)


@process_action
def iterate(node: Node) -> None:
    """Continue with the work for which the last iteration had no budget."""
    node.finish_iteration()


@process_action
def wait(node: Node, passed_ms: int) -> None:
    """Let time pass during an open save, and finish a read iteration if the node still may."""
    if node.in_flight:
        node.now_ms += passed_ms
        if node.core.accepts_input(node.now_ms):
            node.finish_iteration()


@process_action
def end_save(node: Node, with_write: bool = False) -> None:
    """End an open save, and run the next iteration. That may also find a new write in the socket."""
    if not node.in_flight:
        return
    node.end_save()
    if node.is_up:
        if with_write:
            node.core.propose(*node.world.clients.write())
        node.finish_iteration()


@process_action
def receive(node: Node, sender: str, count: int = QUEUE_MAX, lost_types: tuple[str, ...] = ()) -> None:
    """Take the oldest messages from a link, and handle those that are not of the `lost_types` in one iteration."""
    queue = node.inbox[sender]
    batch, queue[:count] = queue[:count], []
    for member, message in batch:
        if type(message).__name__ in lost_types:
            continue
        if node.world.notes is not None:
            node.world.note(_describe_message(message))
        try:
            node.step(member, message)
        except DeclaredDead:
            node.exit_as_declared_dead()
            return
    node.finish_iteration()


@process_action
def receive_beside_write(node: Node, sender: str) -> None:
    """Handle a new write and a link's messages in one iteration, so that replies leave before that write's save."""
    node.core.propose(*node.world.clients.write())
    receive(node, sender)


def _describe_message(message: Message) -> str:
    entries = [f"{Kind(entry.kind).name} {entry.index}" for entry in getattr(message, "entries", ())]
    fields = [
        f"{name}={value}" for name, value in message._asdict().items() if name in SHOWN_FIELDS and type(value) is int
    ]
    return " ".join([f"<- {type(message).__name__}", *entries, *fields])


@action
def lose_messages(node: Node, sender: str, count: int = QUEUE_MAX) -> None:
    del node.inbox[sender][:count]


@action
def delay_messages(node: Node, sender: str, count: int) -> None:
    node.delayed[sender], node.inbox[sender][:count] = node.inbox[sender][:count], []


@action
def duplicate_messages(node: Node, sender: str) -> None:
    node.delayed[sender] = list(node.inbox[sender])


@process_action
def receive_delayed(node: Node, sender: str) -> None:
    if delayed := node.delayed.pop(sender, None):
        node.inbox[sender][:0] = delayed
        receive(node, sender, len(delayed))


# --- Clients and operators ---


@process_action
def write(node: Node) -> None:
    node.core.propose(*node.world.clients.write())
    node.finish_iteration()


@process_action
def update(node: Node, keys: tuple[bytes, ...], value_bytes: int | None, with_lease: bool = False) -> None:
    clients = node.world.clients
    lease_id = clients.locks.lease_ids.get(clients.locks.current, 0) if with_lease else 0
    node.core.propose(*clients.update(keys, value_bytes, lease_id))
    node.finish_iteration()


@process_action
def write_in_session(node: Node) -> None:
    node.core.propose(*node.world.clients.session_write(is_bulk=node.world.is_overloaded))
    node.finish_iteration()


@process_action
def abandon_session(node: Node) -> None:
    """Give up on the session's write, and close that session. The next write opens another."""
    if node.world.is_overloaded:
        node.core.propose(*node.world.clients.abandon_session())
        node.finish_iteration()


@process_action
def read(node: Node) -> None:
    node.core.read(Request("read", revision=node.world.clients.revision), *READ_ALL, node.now_ms)
    node.finish_iteration()


@process_action
def get(node: Node) -> None:
    """Read the newest key that has no lease, with each query for single keys."""
    clients = node.world.clients
    key = next(key for key in reversed(clients.writes) if key not in clients.locks.lease_ids)
    for op, args in (("get", [key]), ("gets", [key]), ("txn", [[], [["get", key]], []])):
        node.core.read(Request(op, key, clients.revision), op, args, node.now_ms)
    node.finish_iteration()


@process_action
def read_older(node: Node, revisions_back: int) -> None:
    revision, (op, args) = _older_revision(node, revisions_back), READ_ALL
    queries = [[op, *args[:-1], revision], ["count", b"", None, revision]]
    node.core.read_stale(Request("older read", revision=revision), "together", queries)
    node.finish_iteration()


@process_action
def watch(node: Node, first: bytes, end: bytes | None, revisions_back: int, *options: bool) -> None:
    """Connect a further watcher. It comes from another node, so it may be ahead of this one.

    `options` say whether it wants previous rows, and whether it subscribes.
    """
    node.watchers.add(Watch(first, end, _older_revision(node, revisions_back), *options))
    node.watchers.resume()
    node.finish_iteration()


@process_action
def compact(node: Node, revisions_back: int) -> None:
    shared, revision = node.world.clients.shared, _older_revision(node, revisions_back)
    shared.compacted = max(shared.compacted, revision)
    node.core.propose(Request("compact"), command("compact", revision))
    node.finish_iteration()


def _older_revision(node: Node, revisions_back: int) -> int:
    return max(1, node.world.clients.revision - revisions_back)


@process_action
def lock(node: Node, client_node: str, lease_id: int = 0) -> None:
    boot = _boot_token(node.world, client_node)
    for request, data in node.world.clients.lock(boot, node.world.clocks_ms, lease_id):
        node.core.propose(request, data, boot=boot)
    node.finish_iteration()


@process_action
def relock(node: Node, client_node: str) -> None:
    """Revoke the current lease, and take a new lock with the same lease ID."""
    locks = node.world.clients.locks
    if lease_id := locks.lease_ids.get(locks.current):
        locks.release(lease_id)
        node.core.propose(Request("revoke", locks.current), command("revoke", lease_id))
        lock(node, client_node, lease_id)


@process_action
def share_lease(node: Node, client_node: str, prefix: bytes = LOCK_PREFIX) -> None:
    clients, boot = node.world.clients, _boot_token(node.world, client_node)
    if holds := clients.locks.current_holds():
        node.core.propose(*clients.share_lease(boot, max(holds, key=lambda hold: hold.sent_ms), prefix), boot=boot)
        node.finish_iteration()


@process_action
def renew(node: Node, client_node: str) -> None:
    locks, boot = node.world.clients.locks, _boot_token(node.world, client_node)
    if lease_id := locks.lease_ids.get(locks.current):
        locks.renewers.add((lease_id, boot))
        hold = Hold(locks.current, boot, node.world.clocks_ms)
        request = Request("renew", hold.key, hold=hold, former_holds=locks.current_holds())
        node.core.read(request, "renew", [lease_id], node.now_ms, boot=boot)
        node.finish_iteration()


@process_action
def read_lease(node: Node) -> None:
    clients, locks = node.world.clients, node.world.clients.locks
    if lease_id := locks.lease_ids.get(locks.current):
        request = Request("time to live", locks.current, clients.revision, former_holds=locks.current_holds())
        node.core.read(request, "lease", [lease_id], node.now_ms)
        node.finish_iteration()


def _boot_token(world: World, client_node: str) -> bytes:
    return b"" if client_node == REMOTE else world.nodes[client_node].environment().boot


@process_action
def change_members(node: Node, op: str, target: str) -> None:
    """Add the target node's store to the membership, or remove the store that is listed for that node."""
    if (members := node.local.log.members) is None:
        return
    member = node.world.nodes[target].disk.member
    if op == "remove":
        member = next((listed for listed in members.members if listed.node == target), member)
    node.core.change_members(Request("operator"), MembershipChange(members.number, op, member, True), node.now_ms)
    node.finish_iteration()


@process_action
def bootstrap(node: Node, *names: str) -> None:
    node.core.bootstrap_cluster(Request("operator"), list(names), False, node.now_ms)
    node.finish_iteration()


# --- Processes and disks ---


@action
def start(node: Node) -> None:
    if not node.is_up:
        node.is_up, node.core.environment = True, node.environment()
        checkpoint_disk(node)
        show_running(node)
        node.tick(TICK_MS)


@process_action
def stop(node: Node) -> None:
    if node.core.prepare_exit(node.now_ms):
        node.finish_iteration()
        _run_until_saved(node)
    if node.is_up:
        for peer in node.core.pair.goodbye_recipients():
            node.send(peer, node.core.goodbye())
        node.end_process()
    report_exit(node, "stopped")


@process_action
def crash(node: Node, keeps_open_save: bool = False) -> None:
    if node.in_flight and keeps_open_save:
        node.disk.save(node.in_flight)
    node.end_process()


@process_action
def crash_at_next_save(node: Node, crash_point: str) -> None:
    node.crash_point = crash_point


@process_action
def notice_pause(node: Node) -> None:
    node.core.pair.on_pause(PAUSE_S)


@action
def lose_disk(node: Node) -> None:
    """Replace a node's disk, unless it may be the only copy or another member's disk is lost too.

    Otherwise, Excuse.LOST_SOLE_DISK or Excuse.LOST_MAJORITY would apply.
    """
    world = node.world
    if sum(other.disk_count - 1 for other in world.nodes.values()) >= LOST_DISKS_MAX:
        return
    if any(other.core.raft.lost_saves.is_incomplete for other in world.nodes.values()):
        return
    for members in world.memberships():
        if members.members == (node.disk.member,) or world.has_lost_store(members):
            return
    node.replace_disk()


@process_action
def checkpoint_disk(node: Node) -> None:
    """Empty the write-ahead log into the database."""
    node.checkpointed_disk = node.disk.copy() if node.disk.members else None


@action
def lose_saves(node: Node) -> None:
    """Crash, and lose the write-ahead log. The watermark is up to date, so the next process notices the loss."""
    world, saved = node.world, node.disk
    if node.checkpointed_disk is None or any(map(world.has_lost_store, world.memberships())):
        return
    end = LogEnd(saved.last.epoch.number, saved.last.index)
    if saved.last.epoch.number != saved.promise.number:  # as in `Watermark.after`
        end = LogEnd(0, saved.commit)
    node.disk = disk = node.checkpointed_disk
    metadata = LocalMetadata.from_rows(disk.member.store, disk.metadata_rows)
    metadata = metadata._replace(lost_saves=max(end, metadata.lost_saves or end), last_lost_start=saved.starts)
    disk.starts, disk.metadata_rows = saved.starts, metadata.to_rows(disk.member.store)
    node.checkpointed_disk = None
    node.end_process()


@action
def fill_disk(node: Node) -> None:
    node.override(no_space=DiskSpace(node.name, "/var/lib/food", left_mib=1, reserve_mib=64))


@action
def free_disk(node: Node) -> None:
    node.override(no_space=None)


@action
def limit_memory(node: Node, history_bytes: int, reply_bytes: int) -> None:
    """Limit the history, an iteration's replies and the rows that snapshots retain, so that a few changes reach all."""
    budget = node.budget._replace(history=history_bytes, replies=4 * reply_bytes, views=reply_bytes)
    node.budget = node.local.budget = budget


@action
def slow_down_disks(node: Node) -> None:
    """Let the saves of all nodes stay in flight from now on."""
    node.world.has_slow_disks = True


@action
def overload(node: Node) -> None:
    """Give all nodes the small limits of limits.py, for good."""
    node.world.is_overloaded = True


@action
def set_checkpoint_interval(node: Node, interval_ms: int) -> None:
    """Give all nodes a short interval, so that the clients' leases count as long."""
    node.world.checkpoint_ms = interval_ms


# --- Pacemaker ---


@action
def set_isolation(node: Node, isolation_ms: int) -> None:
    for other in node.world.nodes.values():
        other.override(isolation_ms=isolation_ms)


@action
def set_promotability(node: Node, name: str) -> None:
    """Ban a node, or give it another value of `Promotability`."""
    node.override(promotability=Promotability[name])
    if node.core.takeover.is_interim:
        node.world.takeover_excuse = Excuse.NO_SUCCESSOR  # it steps down (O5)


@process_action
def give_verdict(node: Node) -> None:
    """Let a node's probe find its peer's port closed, whether or not that peer runs."""
    probe = node.core.probe
    probe.on_connection_closed(node.now_ms)
    if name := probe.start_due_probe(node.now_ms):
        probe.on_refused(name)
    node.tick(1)


@action
def set_takeover(node: Node, takeover_ms: int, *further_nodes: str) -> None:
    for name in (node.name, *further_nodes):
        node.world.nodes[name].override(takeover_ms=takeover_ms)


@process_action
def promote(node: Node) -> None:
    node.core.leadership.promote(node.now_ms, node.now_ms + PROMOTE_TIMEOUT_MS)
    node.finish_iteration()


@process_action
def demote(node: Node, offer_ms: int = OFFER_MS) -> None:
    node.core.leadership.demote(node.now_ms, DRAIN_MS, offer_ms)
    node.tick(TICK_MS)


@process_action
def offer_before_exit(node: Node) -> None:
    node.core.leadership.offer_role_before_exit(node.now_ms, OFFER_MS)
    node.tick(TICK_MS)


@process_action
def answer_query(node: Node, how: str = "answered") -> None:
    """Answer a handover's query as the node's promotability says, or with a "failed" tool."""
    if (requested_ms := node.query_ms) is None:
        return
    node.query_ms = None
    outlook = Outlook(requested_ms, node.core.environment.promotability is Promotability.ALLOWED)
    node.core.handover.on_outlook(None if how == "failed" else outlook)
    node.tick(1)


@action
def report_exit(node: Node, how: str = "fenced") -> None:
    """Record truthfully that a daemon has "ended" or is "stopped", or that its node was "fenced"."""
    record = node.pacemaker
    if node.is_up or record.is_lost or (how == "ended" and not record.status.process):
        return
    if how == "fenced":
        node.world.clients.locks.fenced_boots.add(node.boot)
        node.boot_count += 1
    record.record(how, record.status.process if how == "ended" else None, is_lost=how == "fenced")


@process_action
def show_running(node: Node) -> None:
    node.pacemaker.record("runs", node.process)


@process_action
def stop_pacemaker(node: Node) -> None:
    """Stop Pacemaker on a node in maintenance mode, so that food keeps running."""
    node.pacemaker.record("left")


@process_action
def report_false_fencing(node: Node) -> None:
    """Report a running node as fenced. Unless fencing may lie, Corosync contradicts the report."""
    node.world.clients.locks.fenced_boots.add(node.boot)
    node.pacemaker.record("fenced", is_lost=node.world.configuration.fencing_lies)


@process_action
def check_peer(node: Node, peer: str, how: str = "current") -> None:
    """End the slow peer check if there is one, or else run a new check.

    It is "current", "failed", "slow", "outdated" (the facts of the last check), or as in `NodeRecord.peer_check`.
    """
    checks, found = node.core.peer_checks, node.slow_check
    if found is None:
        if how != "outdated" or peer not in node.last_checks:
            node.last_checks[peer] = node.world.nodes[peer].pacemaker.peer_check(how)
        found = node.last_checks[peer]._replace(began=checks.time_and_poll_round(node.now_ms))
    if how == "slow":
        node.slow_check, node.wanted_check = found, found.node
        return
    node.slow_check, node.wanted_check = None, ""
    checks.on_result(None if how == "failed" else found, node.now_ms)


# --- The witness ---


@action
def call_witness(node: Node, how: str = "complete") -> None:
    """Carry out the oldest call and deliver its reply. `how` can also be "lose call", "lose reply" or "delay reply"."""
    if node.witness_calls and not node.witness_reply:
        call, caller = node.witness_calls.pop(0)
        reply = None if how == "lose call" else node.world.witnesses.execute(call)
        if caller == node.process:
            node.witness_reply = WitnessReply(call.number, error="lost") if how.startswith("lose") else reply
    if node.witness_reply and how != "delay reply":
        reply, node.witness_reply = node.witness_reply, None
        node.core.witness.on_reply(reply)
        node.finish_iteration()


@action
def set_witness(node: Node, witness: str, *further_nodes: str) -> None:
    """Change the parameter `witness`. If fencing lies, it is never unset, because writes could then be lost."""
    if witness == NO_WITNESS and node.world.configuration.fencing_lies:
        return
    for changed in (node, *(node.world.nodes[name] for name in further_nodes)):
        members = changed.local.committed_members
        if members and members.witness == changed.witness_parameter:
            changed.kept_witness = members.witness
        changed.witness_parameter = witness
        changed.core.environment = changed.environment()


@action
def forget_witness(node: Node) -> None:
    """Lose the copy of the file of the witness in use, so that only the parameter's can be called."""
    node.kept_witness = NO_WITNESS
    node.core.environment = node.environment()


@action
def erase_witness(node: Node) -> None:
    node.world.witnesses.records.pop(node.witness_parameter, None)
