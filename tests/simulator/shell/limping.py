"""One run of the takeover's setups on hardware that limps, with the real guardians (../limping.py).

Besides the core's invariants and the oracle there, it checks that no daemon is killed, that the role moves only away
from a slow disk or across a lossy link, that the cluster recovers, and that a primary in standby leaves a successor.

The daemon's storage is simulated. Like the real one, it reports progress after each sync.
"""

from random import Random

import msgpack
from support.setups import TAKEOVER_MS

from food.core.environment import Promotability
from food.core.failover.handover import Outlook
from food.core.raft.messages import Ack, Heartbeat
from food.core.state.commands import LOG_VERSION
from food.core.state.leases import ITERATION_MS_MAX
from food.daemon.keepalive import Keepalive
from food.daemon.storage.sync_time import SyncTime
from food.shared.wire.witness import NO_WITNESS
from simulator.limping import STEP_MS, TOLERABLE_LOSS_MAX, TOLERABLE_SYNC_MS_MAX, Connections, Limp, ServiceOracle
from simulator.node import Frame, Node
from simulator.shell.simulation import ShellSimulation
from simulator.witness import ScriptedWitness

ISOLATION_MS = 1_500
FLUSH_SYNCS = 3
CHECKPOINT_SYNCS = 4
CHECKPOINT_SAVES = 20  # a real checkpoint follows a fixed amount of data, too, so two never come in quick succession
STANDBY_SHARE = 0.3  # of the faults, which end the run with a standby of the primary instead of a repair
MOVE_S_MAX = 45  # until a primary with a much slower disk has given its role away


class DaemonClock:
    """The core's clock, which skips most of a long iteration, like food/daemon/clock.py."""

    def __init__(self, now_ms):
        self._real_ms = self._now_ms = now_ms

    def advance(self, real_ms):
        self._now_ms += min(real_ms - self._real_ms, ITERATION_MS_MAX)
        self._real_ms = real_ms

    def read(self, real_ms):
        return self._now_ms


class LimpingNode(Node):
    """A node whose loop waits for its disk. What an iteration sends after a save leaves when that save has ended."""

    def __init__(self, sim, name):
        super().__init__(sim, name)
        self.clock = DaemonClock(sim.now)
        self.log_version = LOG_VERSION
        self.sync_ms = 0
        self.iterated_ms = None  # when its last iteration began
        self.sync_ends_ms = []  # the future times at which it feeds the watchdog
        self.keepalive = Keepalive()
        self._sync_time = SyncTime()
        self._save_count = sim.disk_rng.randrange(CHECKPOINT_SAVES)

    @property
    def is_busy(self):
        return self.sim.now < self.paused_until_ms

    def stall(self, duration_ms):
        self.paused_until_ms = max(self.paused_until_ms, self.sim.now + duration_ms)

    def run_iteration(self):
        self.paused_until_ms = max(self.paused_until_ms, self.sim.now)
        self.iterated_ms = self.sim.now
        self.clock.advance(self.sim.now)
        self.change_environment(takeover_ms=TAKEOVER_MS, isolation_ms=ISOLATION_MS, sync_ms=self._sync_time.median_ms)
        super().run_iteration()

    def save(self, save):
        super().save(save)
        self._sync_time.observe(self.sync_ms / 1000, 0)
        sync_count = FLUSH_SYNCS if save.changes else 1
        self._save_count += 1
        if self._save_count % CHECKPOINT_SAVES == 0:
            sync_count += CHECKPOINT_SYNCS
        for _ in range(sync_count if self.sync_ms else 0):
            self.paused_until_ms += self.sync_ms
            self.sync_ends_ms.append(self.paused_until_ms)
            self._repeat_last_message()

    def _repeat_last_message(self):
        is_timely = self.sync_ms <= TOLERABLE_SYNC_MS_MAX
        match self.keepalive.take_due(self.running, self.sim.now, self.paused_until_ms, is_excused=is_timely):
            case Heartbeat() as heartbeat:
                for name in self.sim.names:
                    if name != self.name:
                        self.sim.carry(self, name, heartbeat, published=True)
            case Ack() as ack:
                self.sim.carry(self, self.running.backup.primary.node, ack)


class LimpingCluster(ScriptedWitness):
    def __init__(self, size, rng):
        super().__init__(size)
        self.disk_rng = Random(rng.random())
        self.connections = Connections(Random(rng.random()))
        self.witness_ms = rng.choice((0, 0, 300))  # until a reply of the witness arrives
        self.acknowledged_ms = []  # when clients get replies to successful writes
        self._witness = self.witnesses.add() if size == 2 else NO_WITNESS
        self._witness_replies = []
        for node in self.nodes:
            node.crash()
        self.nodes = [LimpingNode(self, name) for name in self.names]

    def carry(self, source, target, message, published=False):
        if not isinstance(source, LimpingNode):  # `ScriptedSimulation` starts nodes of its own
            return
        if isinstance(message, Ack | Heartbeat):
            source.keepalive.last_sent = message
        self.connections.send(source.disk.member, target, message, source.paused_until_ms, is_published=published)

    def on_reply(self, node, request, result):
        super().on_reply(node, request, result)
        if result.status == 0:
            self.acknowledged_ms.append(node.paused_until_ms)

    def step(self):
        self.now += STEP_MS
        for node in self.nodes:
            if not node.up:
                self.connections.receive(node.name, self.now)
            elif not node.is_busy:
                node.inbox += self.connections.receive(node.name, self.now)
                self._use_witness(node)
                node.run_iteration()

    def _use_witness(self, node):
        node.change_environment(witness=self._witness)
        if call := node.running.witness.start_due_call(node.now):
            self._witness_replies.append((self.now + self.witness_ms, node.running, self.witnesses.execute(call)))
        for due in [due for due in self._witness_replies if due[0] <= self.now and due[1] is node.running]:
            self._witness_replies.remove(due)
            node.running.witness.on_reply(due[2])


class LimpingSimulation(ShellSimulation):
    """A run with one or two faults, one after the other."""

    def __init__(self, seed, size):
        self._size = size
        super().__init__(seed)
        self.slower_s = 0
        self._limps = [Limp.draw(self.rng) for _ in range(self.rng.randint(1, 2))]
        self._write_interval_ms = self.rng.choice((100, 300, 1_100))
        self._oracle = None
        self._write_count = 0

    def _new_cluster(self):
        return LimpingCluster(self._size, self.rng)

    def run(self):
        for _ in self._script():
            self.scripted.step()
            for instance in list(self.instances.values()):
                self._run_guardian(instance)
            self.pacemaker.step()
            self._serve_clients()
            self._judge()
        return self

    def _script(self):
        yield from self._until("the first start", self._is_ready)
        for limp in self._limps:
            yield from self.sleep(self.rng.uniform(1, 2))  # until the nodes have polled each other in their roles
            self.note("", f"FAULT {limp}")
            primary = self._primary()
            self._oracle = oracle = ServiceOracle(limp, self._oracle.drops if self._oracle else 0)
            self._set_hardware(limp)
            moves = yield from self._count_moves(self._duration_s(limp))
            self._judge_moves(limp, moves, primary)
            if self._can_hand_over(limp) and self.rng.random() < STANDBY_SHARE:
                yield from self._put_primary_in_standby()
                return
            self.note("", "repaired")
            self._set_hardware(Limp())
            oracle.repaired_ms = max(self.scripted.now, self.scripted.connections.last_arrival_ms)
            yield from self._until("the repair", self._is_ready)

    def _can_hand_over(self, limp):
        """Return whether the peer can catch up during a demote. Otherwise, Excuse.SOLE_MEMBER_GONE may apply."""
        return not limp.blocked_ms and limp.loss <= TOLERABLE_LOSS_MAX and limp.backup_sync_ms <= TAKEOVER_MS

    def _put_primary_in_standby(self):
        """Require that another node comes to serve, even one that limps and is on probation."""
        self._oracle = None
        primary = self._primary()
        self.pacemaker.standby = {primary}
        yield from self._until("the standby", lambda: self.cib[primary].role == "stopped")
        stopped_at = self.now
        yield from self._until("the stop", lambda: self._primary() and self._written_at > stopped_at)

    def _set_hardware(self, limp):
        """Give the primary its part of a fault, and one backup node the other."""
        primary = self.scripted.node(self._primary() or "n1")
        backup = next(node for node in self.scripted.nodes if node is not primary)
        for node in self.scripted.nodes:
            node.sync_ms = 0
        primary.sync_ms = limp.primary_sync_ms
        backup.sync_ms = limp.backup_sync_ms
        primary.stall(limp.primary_stall_ms)
        backup.stall(limp.backup_stall_ms)
        self.scripted.connections.impair(backup.name, limp)

    def _duration_s(self, limp):
        if limp.backup_stall_ms:
            return limp.backup_stall_ms / 1000
        return 3 * MOVE_S_MAX if self._size > 2 and limp.primary_sync_ms else self.rng.choice((8, 15, 25))

    def _count_moves(self, duration_s):
        primaries = [self._primary()]
        for _ in self.sleep(duration_s):
            if self._primary() not in (None, primaries[-1]):
                primaries.append(self._primary())
            yield
        return len(primaries) - 1

    def _judge_moves(self, limp, moves, primary):
        if limp.loss > TOLERABLE_LOSS_MAX or limp.blocked_ms >= TAKEOVER_MS:
            return  # the backup node may find the primary silent
        is_much_slower = self._size > 2 and limp.primary_sync_ms and not limp.backup_sync_ms
        assert moves == bool(is_much_slower), f"the role has moved {moves} times, starting from {primary}"

    def _is_ready(self):
        """Return whether all nodes are members that could take over, and Pacemaker is idle."""
        nodes = self.scripted.nodes
        if not self.pacemaker.idle or not all(node.up and not node.is_busy for node in nodes):
            return False
        members = self.scripted.invariants.members
        if members is None or len(members.members) != self._size or not self._writes():
            return False
        if any(node.running.environment.sync_ms or node.running.desired_score.score is None for node in nodes):
            return False
        if self._size > 2:
            return True
        return bool(members.witness) and not any(node.running.survivor.witness_refusal() for node in nodes)

    def _writes(self):
        return self.now - self._written_at <= self._write_interval_ms / 1000

    def _run_guardian(self, instance):
        node = instance.node
        while node.sync_ends_ms and node.sync_ends_ms[0] <= self.scripted.now:
            instance.reconciler.watchdog.on_heartbeat(node.sync_ends_ms.pop(0) / 1000)
        if node.up:  # cli.py has no scheduler, and this one would promote any node
            instance.daemon.client.status_poller.outlook.promotability = lambda _: Promotability.ALLOWED
            if node.running.handover.offering_node:
                node.running.handover.on_outlook(Outlook(node.now, is_promotable=True))
        was_up = node.up
        if node.iterated_ms == self.scripted.now:
            instance.daemon.run_iteration()
        instance.cli_runner.reap(self.now)
        instance.act(self.now)
        assert node.up or not was_up or instance.stop_requested, f"the daemon on {node.name} was killed"

    def _serve_clients(self):
        scripted = self.scripted
        if any(due_ms <= scripted.now for due_ms in scripted.acknowledged_ms):
            scripted.acknowledged_ms = [due_ms for due_ms in scripted.acknowledged_ms if due_ms > scripted.now]
            self._written_at = self.now
            if self._oracle:
                self._oracle.on_write_acknowledged()
        scripted.replies.clear()
        if scripted.now % self._write_interval_ms:
            return
        if self._oracle:
            self._oracle.on_write_sent(scripted.now)
        self._write_count += 1
        for node in scripted.nodes:
            if node.up and node.running.primary:
                command = msgpack.packb([0, 0, 0, "put", b"k", b"%d" % self._write_count])
                node.take(Frame(self._write_count, command, None))

    def _judge(self):
        if self._oracle:
            replicas = [node.running for node in self.scripted.nodes if node.up]
            problem = self._oracle.judge(replicas, self.scripted.now)
            assert not problem, problem


def play(seed, size=2):
    """Run a seed. If it violates a rule, the error includes its log."""
    sim = LimpingSimulation(seed, size)
    sim.scripted.note = sim.note
    try:
        return sim.run()
    except AssertionError as error:
        raise AssertionError("\n".join([f"seed {seed}: {error}", *sim.lines])) from error
