"""Replay, shrink and print the actions that lead to a failure."""

from __future__ import annotations

import traceback
from collections.abc import Iterable, Iterator

from food.core.raft.messages import MemberList
from food.shared.wire.witness import unpack_record
from search import checkpoints
from search.actions import Action, describe_action, perform
from search.configurations import Configuration
from search.harm import Harm
from search.healthy import new_world
from search.node import Node
from search.world import World

RUN_LENGTHS = (64, 32, 16, 8, 4, 3, 2, 1, 2, 1)
NOTE_CHARS_MAX = 110


def replay(world: World, actions: Iterable[Action]) -> Exception | None:
    """Perform the actions, and return the first failure if there is one."""
    try:
        for step in actions:
            perform(world, step)
    except Exception as error:
        return error
    return None


def _kind(error: Exception | None) -> object:
    """Return what two failures have in common if they count as the same."""
    if error is None or isinstance(error, Harm):
        return type(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return type(error), frame.filename, frame.lineno


def shrink(configuration: Configuration, actions: list[Action], error: Exception) -> list[Action]:
    """Delete ever shorter runs of actions, for as long as the same kind of failure remains."""
    if not actions:
        return []
    start, kind = checkpoints.save(new_world(configuration)), _kind(error)
    for length in RUN_LENGTHS:
        kept, checkpoint = [], start
        while actions:
            run, actions = actions[:length], actions[length:]
            if _kind(replay(checkpoint.restore(), actions)) == kind:
                continue
            kept += run
            world = checkpoint.restore()
            if replay(world, run):
                break  # the failure is in this run, so the rest is not needed
            checkpoint = checkpoint.followed_by(*run).compacted(world)
        actions = kept
    return actions


def describe(configuration: Configuration, actions: list[Action]) -> Iterator[str]:
    """Yield the lines of a trace. It runs in a new world, which shows that no checkpoint has caused the failure."""
    world = new_world(configuration)
    states = _describe_states(world)
    yield from (f"{'':9}= {state}" for state in states)
    for number, step in enumerate(actions, 1):
        world.notes = notes = []
        error = replay(world, [step])
        yield f"{number:3}. {describe_action(step)}"
        yield from (f"{'':9}{note[:NOTE_CHARS_MAX]}" for note in notes)
        former_states, states = states, _describe_states(world)
        yield from (f"{'':9}= {state}" for state in states if state not in former_states)
        if error:
            yield f"{type(error).__name__}: {error}"
            if not isinstance(error, Harm):
                yield "".join(traceback.format_tb(error.__traceback__, -3)).rstrip()
            return
    yield "These actions do not fail in a new world."


def _describe_states(world: World) -> list[str]:
    states = [_describe_node(node) for node in world.nodes.values()]
    for witness, (data, _) in world.witnesses.records.items():
        if data:
            record = unpack_record(data)
            claim = f", claimed by {record.claimant_node}" if record.claimant else ""
            states.append(f"witness {witness} has membership {record.number}, commit {record.commit}{claim}")
    return states


def _describe_node(node: Node) -> str:
    local, role = node.local, "down"
    if node.is_up:
        role = node.core.leadership.state.name + (", paired" if node.core.pair.paired_peer() else "")
    log = f"log to {local.log.last.index} of epoch {local.log.last.epoch.number}, commit {local.commit}"
    pending = f", pending {_describe_members(local.log.members)}" if local.members_pending else ""
    members = f"membership {_describe_members(local.committed_members)}{pending}"
    return f"{node.name} is {role}; promised {local.promise.number}; {log}; {members}"


def _describe_members(members: MemberList | None) -> str:
    if members is None:
        return "none"
    return f"{members.number} ({' '.join([*members.stores, members.witness]).rstrip()})"
