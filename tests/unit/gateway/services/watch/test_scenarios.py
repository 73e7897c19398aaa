"""Seeded scenarios for gateway watches: each change arrives once and in order, or the watch is "compacted".

Members restart, freeze, become isolated, receive snapshots and lose history files. Revisions are compacted and jump,
gateways restart, replies to subscriptions are lost, memory is short, and clients read slowly. checked_watches.py also
requires that no member could have served a cancelled watch, and that no progress report is ahead of an event or behind
one.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from support.checked_watch import Violation, require
from support.long import SEED, size
from support.marks import only_long
from support.virtual_time import VirtualLoop, now
from unit.gateway.services.watch.checked_watches import KEYS, Client
from unit.gateway.services.watch.watched_cluster import Cluster

from food.client.compacted import CompactedReplies
from food.client.errors import Compacted
from food.core.raft.replica_state import LOST_REVISIONS
from food.core.requests import watches as core_watches
from food.daemon.storage import history_files
from food.gateway.backend.subscription import Subscription
from food.gateway.services.watch import feed as watch_feed
from food.gateway.services.watch import stream as watch_stream
from food.gateway.services.watch.events import Batch
from food.gateway.services.watch.feed import Feed
from food.gateway.services.watch.history import History

SEEDS, SEEDS_A_TEST = size((6, 6), (200, 50), (200, 100))
STEPS = 100
CALM_S = 4.0
MEMORY = "/dev/shm" if Path("/dev/shm").is_dir() else None  # each save is synced
SMALL = {
    (core_watches, "EVENTS_BYTES_MAX"): 200,
    (core_watches, "REPLY_BYTES_MAX"): 1_500,
    (core_watches, "SEARCH_WORK_MAX"): 20,
    (core_watches, "SUBSCRIPTION_REPLIES_MAX"): 8,
    (history_files, "FILE_BYTES"): 1_000,
    (watch_stream, "QUEUE_BYTES_MAX"): 1_000,
    (watch_stream, "DRAINED_BYTES_MAX"): 500,
    (watch_stream, "FRAGMENT_BYTES_MAX"): 600,
    (watch_feed, "WORK_MAX"): 4,
    (watch_feed, "PROGRESS_S"): 3.0,
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for (module, name), value in SMALL.items():
        monkeypatch.setattr(module, name, value)


class World:
    def __init__(self, directory, seed, seen):
        self.r, self.seen = Random(seed), seen
        self.cluster = Cluster(directory, self.r)
        self.members = [*self.cluster.members.values()]
        self.clients = [Client(self.cluster, seen) for _ in range(3)]

    async def run(self):
        steps = {self.write: 45, self.watch: 12, self.use_stream: 12, self.compact: 3, self.jump: 1}
        steps |= {self.harm_member: 5, self.heal_member: 8, self.restart_all: 3, self.restart_gateway: 2}
        self.cluster.write("txn", [], [["put", b"idle", b"", 0]], [])
        for step in self.r.choices([*steps], [*steps.values()], k=STEPS):
            step()
            await asyncio.sleep(self.r.choice([0, 0, 0.001, 0.01, 0.05, 0.2, 0.5]))
        self.cluster.loss_chance = 0
        for member in self.members:
            self.heal(member)
        await asyncio.sleep(2 * CALM_S)
        for key in KEYS:
            self.cluster.write("txn", [], [["put", key, b"last", 0]], [])
            require(all(now() - one.cancelled_at > 1 for one in self.clients), "a client is cancelled again and again")
        await asyncio.sleep(CALM_S)
        for gateway in self.cluster.gateways:
            gateway.check()
        for client in self.clients:
            client.check_complete()

    def write(self):
        r = self.r
        for _ in range(r.choice([1, 1, 1, 4])):
            keys = r.sample(KEYS[:-1], r.choice([1, 1, 1, 2, 5]))
            ops = [["put", key, r.randbytes(r.choice([1, 1, 50, 500])), 0] for key in keys]
            if r.random() < 0.35:
                ops = [r.choice([["del", keys[0]], ["del", keys[0]], ["del", b"a/", b"a0"], ["del", b"a", b"d"]])]
            self.cluster.write("txn", [], ops, [])

    def watch(self):
        r, revision = self.r, self.cluster.model.revision
        edges = [member.local.state.recent.since + r.choice([0, 1]) for member in self.members]
        start = r.choice([revision, revision + 1, revision - r.randrange(30), revision + r.randrange(20), *edges])
        r.choice(self.clients).add(max(1, start) if r.random() < 0.85 else 0)

    def use_stream(self):
        client, chance = self.r.choice(self.clients), self.r.random()
        if chance < 0.5:
            client.send(progress_request={})
        elif chance < 0.85:
            client.reads_from = now() + self.r.choice([0.3, 1, 4])
        else:
            client.cancel_one()

    def compact(self):
        self.cluster.write("compact", max(1, self.cluster.model.revision - self.r.choice([0, 1, 5, 20])))

    def jump(self):
        self.seen["jumps"] += 1
        if by := self.r.choice([0, 10, LOST_REVISIONS, LOST_REVISIONS]):
            self.cluster.write("raise", self.cluster.model.revision + by)
        else:
            self.cluster.change_identity()

    def harm_member(self):
        member = self.r.choice(self.members)
        if fault := self.r.choice(["", "", "cut off", "frozen"]):
            member.fault = fault
        else:
            member.stop()

    def heal_member(self):
        self.heal(self.r.choice([member for member in self.members if not member.is_healthy] or self.members))

    def heal(self, member, damage=0.4):
        if member.is_healthy:
            return
        by_snapshot = self.r.random() < 0.3
        self.seen["snapshots"] += by_snapshot
        if member.store:
            member.recover(by_snapshot)
            return
        if self.r.random() < damage:
            self.damage(sorted(member.directory.glob(f"{history_files.PREFIX}*")))
        self.seen["restarts"] += 1
        member.start(by_snapshot)

    def damage(self, files):
        kind = self.r.choice(["all gone", "all gone", "one gone", "cut", "flipped"])
        for path in files if kind == "all gone" else self.r.sample(files, min(1, len(files))):
            data = bytearray(path.read_bytes())
            at = self.r.randrange(len(data))
            data[at] ^= 1 << self.r.randrange(8)
            if kind.endswith("gone"):
                path.unlink()
            else:
                path.write_bytes(data[:at] if kind == "cut" else data)
            self.seen["damaged files"] += 1

    def restart_all(self):
        damage = self.r.choice([0, 0.5, 1])
        for member in self.members:
            member.stop()
        for gateway in self.cluster.gateways:
            gateway.restart()
        for member in self.members:
            self.heal(member, damage)

    def restart_gateway(self):
        self.r.choice(self.cluster.gateways).restart()


def live(seed, seen):
    """Run the scenario for one seed, counting its events in `seen`. Raise Violation if an invariant is broken."""

    async def run(directory):
        world, crashes = World(directory, seed, seen), []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: crashes.append(context))
        try:
            await world.run()
        finally:
            world.cluster.close()
            for client in world.clients:
                if client.task.done():
                    client.task.result()
        assert not crashes

    with tempfile.TemporaryDirectory(dir=MEMORY) as directory, asyncio.Runner(loop_factory=VirtualLoop) as runner:
        try:
            runner.run(run(Path(directory)))
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.parametrize("first", range(SEED, SEED + SEEDS, SEEDS_A_TEST))
def test_each_change_comes_once_and_in_order_or_the_watch_is_compacted(first):
    seen = Counter()
    for seed in range(first, first + SEEDS_A_TEST):
        live(seed, seen)
    print(f"{SEEDS_A_TEST} worlds: {dict(seen)}")
    assert len(seen) == 9 and min(seen.values()) >= SEEDS_A_TEST / 2, seen
    assert seen["events"] > 10 * seen["compacted"], "most watches are served"


# --- The scenarios detect injected defects ---


def present_keys_stand_in_for_a_lost_revision(patch):
    """Inject a defect: serve the revision just before the history from the stored keys, which misses deletions."""
    missed = History.missed

    async def shortcut(self, keys, after, prev_kv):
        try:
            return await missed(self, keys, after, prev_kv)
        except Compacted as compacted:
            if compacted.revision == after + 1 and (found := await self.page(keys, 100, after + 1)):
                return after + 1, [(row, None) for row in found[0]]
            raise

    patch.setattr(History, "missed", shortcut)


def the_first_member_decides(patch):
    patch.setattr(CompactedReplies, "verdict", lambda self, *_, **__: next(iter(self.by_endpoint.values())))


def a_slow_reader_loses_a_batch(patch):
    leave = Feed._detach
    patch.setattr(Feed, "_detach", lambda self, watcher, told: leave(self, watcher, self.after))


def jumps_are_not_noticed(patch):
    patch.setattr(Batch, "revisions", 2**62)


def a_lost_reply_is_not_noticed(patch):
    take = Subscription._take_result

    def take_any(self, expected_after):
        _, code, value = self._replies[0]
        return take(self, expected_after if code else value[0])

    patch.setattr(Subscription, "_take_result", take_any)


def progress_overtakes_events(patch):
    patch.setattr(Feed, "_is_in_sync", lambda self, watcher: True)


@only_long
@pytest.mark.parametrize(
    ("defect", "violation"),
    [
        (present_keys_stand_in_for_a_lost_revision, "a gap"),
        (the_first_member_decides, "a member has it all"),
        (a_slow_reader_loses_a_batch, "a gap"),
        (a_lost_reply_is_not_noticed, "a gap"),
        (jumps_are_not_noticed, "another history"),
        (progress_overtakes_events, "EARLY_PROGRESS"),
    ],
)
def test_a_defect_is_found(defect, violation, monkeypatch):
    defect(monkeypatch)
    for seed in range(200):
        try:
            live(seed, Counter())
        except Violation as found:
            if violation in str(found):  # in some worlds, the defect breaks another guarantee first
                print(found.__notes__)
                return
    pytest.fail("no world shows the expected violation")
