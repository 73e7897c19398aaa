"""The small steps that change a world. None of them knows a rule of the protocol.

An action is a tuple of a function's name, a node's name, and arguments. An action that is not possible does nothing,
so any part of a trace can be deleted. The conditions under which a fault is allowed are therefore checked here.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Kind, Message
from food.core.two_nodes.pair import DeclaredDead
from food.shared.wire.witness import NO_WITNESS, WitnessReply
from search.clients import READ_ALL, Request, lock_key
from search.node import QUEUE_MAX, Node
from search.world import World

Action = tuple[Any, ...]
REMOTE = "remote"  # in place of the node on which a client runs
TICK_MS = 50
PROMOTE_TIMEOUT_MS, DRAIN_MS = 5_000, 200
PAUSE_S = 5.0
LOST_DISKS_MAX = 2
SHOWN_FIELDS = ("after", "matched", "commit")  # of messages, in a trace

_ACTIONS: dict[str, tuple[Callable[..., None], bool]] = {}  # by name: the function, and whether it needs a process


def perform(world: World, step: Action) -> None:
    function, needs_process = _ACTIONS[step[0]]
    node = world.nodes[step[1]]
    if node.is_up or not needs_process:
        function(node, *step[2:])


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
            node.core.step(member, message, node.now_ms)
        except DeclaredDead:
            node.world.note(f"{node.name} exits, because its peer has declared it dead")
            node.end_process()
            return
    node.finish_iteration()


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
def write_in_session(node: Node) -> None:
    node.core.propose(*node.world.clients.session_write())
    node.finish_iteration()


@process_action
def read(node: Node) -> None:
    node.core.read(Request("read", revision=node.world.clients.revision), *READ_ALL, node.now_ms)
    node.finish_iteration()


@process_action
def lock(node: Node, client_node: str) -> None:
    boot = _boot_token(node.world, client_node)
    for request, command in node.world.clients.lock(boot, node.world.clocks_ms):
        node.core.propose(request, command, boot=boot)
    node.finish_iteration()


@process_action
def renew(node: Node, client_node: str) -> None:
    world, lease_id = node.world, node.world.clients.lease_id
    request = Request("renew", lock_key(lease_id), boot=_boot_token(world, client_node), sent_ms=world.clocks_ms)
    node.core.read(request, "renew", [lease_id], node.now_ms, boot=request.boot)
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
    node.core.bootstrap_cluster(Request("operator"), list(names))
    node.finish_iteration()


# --- Processes and disks ---


@action
def start(node: Node) -> None:
    if not node.is_up:
        node.is_up, node.core.environment = True, node.environment()
        show_running(node)
        node.tick(TICK_MS)


@process_action
def stop(node: Node) -> None:
    if node.core.prepare_exit(node.now_ms):
        node.finish_iteration()
    if node.is_up:
        for peer in node.core.pair.goodbye_recipients():
            node.send(peer, node.core.goodbye())
        node.end_process()
    report_exit(node, "stopped")


@process_action
def crash(node: Node) -> None:
    node.end_process()


@process_action
def crash_at_next_save(node: Node, crash_point: str) -> None:
    node.crash_point = crash_point


@process_action
def notice_pause(node: Node) -> None:
    node.core.pair.on_pause(PAUSE_S)


@action
def lose_disk(node: Node) -> None:
    """Replace a node's disk, unless it may be the only copy or another member's disk is lost too (guarantee 1)."""
    world = node.world
    if sum(other.disk_count - 1 for other in world.nodes.values()) >= LOST_DISKS_MAX:
        return
    for members in world.memberships():
        if members.members == (node.disk.member,) or world.has_lost_store(members):
            return
    node.replace_disk()


# --- Pacemaker ---


@process_action
def promote(node: Node) -> None:
    node.core.promote(node.now_ms, node.now_ms + PROMOTE_TIMEOUT_MS)
    node.finish_iteration()


@process_action
def demote(node: Node) -> None:
    node.core.demote(node.now_ms, DRAIN_MS)
    node.tick(TICK_MS)


@action
def report_exit(node: Node, how: str = "fenced") -> None:
    """Record truthfully that a daemon has "ended" or is "stopped", or that its node was "fenced"."""
    record = node.pacemaker
    if node.is_up or record.is_lost or (how == "ended" and not record.status.process):
        return
    if how == "fenced":
        node.world.clients.fenced_boots.add(node.boot)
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
    node.world.clients.fenced_boots.add(node.boot)
    node.pacemaker.record("fenced", is_lost=node.world.configuration.fencing_lies)


@process_action
def check_peer(node: Node, peer: str, how: str = "current") -> None:
    """End the slow peer check if there is one, or else run a new check.

    It is "current", "failed", "slow", "outdated" (the facts of the last check), or as in `NodeRecord.peer_check`.
    """
    pair, found = node.core.pair, node.slow_check
    if found is None:
        if how != "outdated" or peer not in node.last_checks:
            node.last_checks[peer] = node.world.nodes[peer].pacemaker.peer_check(how)
        found = node.last_checks[peer]._replace(began=pair.time_and_poll_round(node.now_ms))
    if how == "slow":
        node.slow_check, node.wanted_check = found, found.node
        return
    node.slow_check, node.wanted_check = None, ""
    pair.on_peer_check(None if how == "failed" else found, node.now_ms)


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
        changed.witness_parameter = witness
        changed.core.environment = changed.environment()


@action
def erase_witness(node: Node) -> None:
    node.world.witnesses.records.pop(node.witness_parameter, None)
