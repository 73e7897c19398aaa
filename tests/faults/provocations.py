"""Scenarios that drive a process to a failpoint: one per value of `provoke` in failpoints.py.

Each function arms one node and makes its process reach the failpoint. It returns the node, and an optional callback to
run after the node has recovered.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING
from unittest import mock

from faults.failpoints import BY_NAME, Point, arm
from support.paths import ROOT
from support.setups import ROTATION, Setup
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.foodctl.members import change
from food.guardian import locks

if TYPE_CHECKING:
    from faults.clone import Clone, Node

LAUNCHER = ROOT / "tests/faults/failpoints.py"
KILLED = -signal.SIGKILL  # exit status if the agent itself is killed
DONOR_RELEASE_S = 0.4  # after this, a donor no longer retains its log for a disconnected reader
LOOK_S = 0.05  # between two steps of a member command
LARGE_VALUE_BYTES = 100_000  # bytes: after some values of this size, a node that is down needs a snapshot

Provoked = tuple["Node", Callable[[], None] | None]
Provocation = Callable[["Clone", Point, int], Provoked]
PROVOCATIONS: dict[str, Provocation] = {}
WRITING: set[Provocation] = set()  # these write while the load runs


def provocation(name: str, writes: bool = False) -> Callable[[Provocation], Provocation]:
    def register(function: Provocation) -> Provocation:
        PROVOCATIONS[name] = function
        if writes:
            WRITING.add(function)
        return function

    return register


def setups_for(point: Point) -> list[Setup]:
    """Return the part of the shared rotation in which a failpoint can be reached."""
    if point.provoke == "take over":  # only of two members is the successor known in advance
        return [setup for setup in ROTATION if setup.has_takeover and setup.has_witness]
    if point.provoke.startswith(("change members", "damage the store")):  # a pair changes its membership by itself
        return [setup for setup in ROTATION if setup.nodes > 2]
    return list(ROTATION)


@provocation("write at primary")
def _write_at_primary(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    arm(clone.primary.directory, (point, at))
    return clone.primary, None


@provocation("write at backup")
def _write_at_backup(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    arm(node.directory, (point, at))
    return node, None


@provocation("lose half a reply")
def _lose_half_a_reply(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    arm(clone.primary.directory, (BY_NAME["daemon-first-part-after-pass"], 1), (point, 1))
    return clone.primary, None


@provocation("start")
def _start(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    clone.stop(node)
    return _started(node, point, at)


@provocation("stop")
def _stop(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    return _stopped(node, point, at)


@provocation("stop without guardian")
def _stop_without_guardian(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    node.kill(locks.GUARDIAN_LOCK)
    return _stopped(node, point, at)


@provocation("promote")
def _promote(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    arm(node.directory, (point, at))  # with the takeover, the node holds its election during the demote already
    _demoted(clone)
    if node("promote") == 0:
        clone.primary = node
    return node, None


@provocation("promote another")
def _promote_another(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    old = _demoted(clone)
    arm(node.directory, (point, at))
    if old("promote") == 0:
        clone.primary = old
    return node, None


@provocation("take over")
def _take_over(clone: Clone, point: Point, at: int) -> Provoked:
    """Kill the primary's daemon, and restart it once its peer has died in the middle of the takeover."""
    assert clone.primary
    old, node = clone.primary, clone.backups[0]
    arm(node.directory, (point, at))
    old.kill(locks.DAEMON_LOCK)
    eventually("a takeover", lambda: node.hit)
    clone.primary = None
    old("demote")
    clone.stop(old)
    clone.start(old)
    return node, None


@provocation("demote")
def _demote(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    node, clone.primary = clone.primary, None
    arm(node.directory, (point, at))
    node("demote")
    return node, None


@provocation("demote the dead")
def _demote_the_dead(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    node, clone.primary = clone.primary, None
    node.kill(locks.DAEMON_LOCK)
    arm(node.directory, (point, at))
    node("demote")
    return node, None


@provocation("fall behind", writes=True)
def _fall_behind(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    _force_snapshot(clone, node)
    return _started(node, point, at)


@provocation("let another fall behind", writes=True)
def _let_another_fall_behind(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    donor, node = clone.primary, clone.backups[0]
    _force_snapshot(clone, node)
    arm(donor.directory, (point, at))
    clone.start(node)
    return donor, None


@provocation("start with half a snapshot", writes=True)
def _half_a_snapshot(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    _force_snapshot(clone, node)
    arm(node.directory, (BY_NAME["daemon-half-snapshot-after-die"], 1))
    node("start")
    eventually("it dies while it receives", lambda: node.hit)
    clone.stop(node)
    return _started(node, point, at)


@provocation("cut a tail")
def _force_log_truncation(clone: Clone, point: Point, at: int) -> Provoked:
    """Force a log truncation: the primary saves unreplicated entries and dies, and another node takes over."""
    assert clone.primary
    node = clone.primary
    arm(node.directory, (BY_NAME["daemon-lose-append-before-skip"], 1), (BY_NAME["daemon-whole-save-after-die"], 1))
    eventually("an unreplicated log tail", lambda: node.hit)
    node("demote")
    clone.promote_best(without=node)
    clone.stop(node)
    return _started(node, point, at)


@provocation("damage the store")
def _damage_the_store(clone: Clone, point: Point, at: int) -> Provoked:
    """Corrupt a backup node's store, so that it is quarantined and a new store replaces it in the membership."""
    node = clone.backups[0]
    clone.stop(node)
    with contextlib.closing(sqlite3.connect(node.data_dir / "food.db")) as store:
        store.execute("UPDATE meta SET sum = x'00' WHERE name = 'promise'")
        store.commit()
    arm(node.directory, (point, at))
    node("start")

    def replace() -> None:
        with clone.client() as client:  # the old store may still appear responsive
            eventually("it is replaced", lambda: node.score is not None or _change(client, "replace", node))

    return node, replace


@provocation("change members")
def _change_members(clone: Clone, point: Point, at: int) -> Provoked:
    return _members_changed(clone, clone.primary, point, at)


@provocation("change members at backup")
def _change_members_at_backup(clone: Clone, point: Point, at: int) -> Provoked:
    return _members_changed(clone, None, point, at)


@provocation("reload")
def _reload(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    arm(node.directory, (point, at))
    value = str(5000 + clone._rotation % 7)
    node("reload-agent", OCF_RESKEY_isolation_ms=value)
    return node, None


@provocation("change keys")
def _change_keys(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    clone.change_secret()
    arm(node.directory, (point, at))
    for other in (node, *(other for other in clone if other is not node)):
        other("reload-agent")
    return node, None


@provocation("kill the primary's daemon")
def _kill_the_primarys_daemon(clone: Clone, point: Point, at: int) -> Provoked:
    assert clone.primary
    arm(clone.primary.directory, (point, at))
    clone.primary.kill(locks.DAEMON_LOCK)
    return clone.primary, None


@provocation("kill a backup's daemon")
def _kill_a_backups_daemon(clone: Clone, point: Point, at: int) -> Provoked:
    node = clone.backups[0]
    arm(node.directory, (point, at))
    node.kill(locks.DAEMON_LOCK)
    return node, None


@provocation("kill the guardian")
def _kill_the_guardian(clone: Clone, point: Point, at: int) -> Provoked:
    """Kill the primary's guardian, so that its crash reporter takes over."""
    assert clone.primary
    guardian = clone.primary.pid(locks.GUARDIAN_LOCK)
    assert guardian
    eventually("a crash reporter", clone.primary.crash_reporters)
    arm(clone.primary.directory, (point, at))
    os.kill(guardian, signal.SIGKILL)
    return clone.primary, None


def _started(node: Node, point: Point, at: int) -> Provoked:
    arm(node.directory, (point, at))
    node("start")
    return node, None


def _stopped(node: Node, point: Point, at: int) -> Provoked:
    arm(node.directory, (point, at))
    assert node("stop") in (0, KILLED), f"a stop failed: {node.errors}"
    return node, None


def _change(client: Client, op: str, node: Node) -> None:
    with mock.patch("food.foodctl.wait.CHECK_EVERY_S", LOOK_S):
        change(client, op, node.name, op != "replace", HANG_TIMEOUT_S)


def _demoted(clone: Clone) -> Node:
    assert clone.primary
    old, clone.primary = clone.primary, None
    assert old("demote") == 0, old.errors
    return old


def _force_snapshot(clone: Clone, node: Node) -> None:
    """Stop the node, and write enough that it will need a snapshot."""
    clone.stop(node)
    with clone.client() as client:
        for number in range(8):
            if number == 6:
                time.sleep(DONOR_RELEASE_S)
            client.put(b"big %d" % number, Random(number).randbytes(LARGE_VALUE_BYTES))


def _members_changed(clone: Clone, victim: Node | None, point: Point, at: int) -> Provoked:
    """Remove a backup node from the membership, and return a callback that adds it again."""
    removed, remaining = clone.backups
    victim = victim or remaining
    argv = [sys.executable, "-Es", str(LAUNCHER), "foodctl", "member", "remove", removed.name, "--force"]
    argv += ["--endpoints", ",".join(node.endpoint for node in clone), "--key-file", str(clone.key_file)]
    argv += ["--timeout", "20"]
    if point.process == "foodctl":
        environment = {**os.environ, "FOOD_FAILPOINTS": str(victim.directory)}
    else:
        environment = dict(os.environ)
    arm(victim.directory, (point, at))
    command = subprocess.Popen(argv, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    clone.commands.append(command)
    eventually("the failpoint, or the command's exit", lambda: victim.hit or command.poll() is not None)

    def restore() -> None:
        command.wait(HANG_TIMEOUT_S)
        with clone.client() as client:
            for op in ("remove", "add") if point.process == "foodctl" else ("add",):
                _change(client, op, removed)

    return victim, restore
