"""Hardware that limps, and the oracle for the service on it (protocol.md, O11 and O14 to O16).

The simulator (shell/limping.py) and the search (tests/search/limping.py) share these. The oracle knows the fault, and
takes its times from the manual. It never asks a node why it has dropped its peer.
"""

from __future__ import annotations

from random import Random
from typing import NamedTuple

from support.setups import TAKEOVER_MS

from food.core.raft.messages import Append, Chunk, FetchReply, Kind, Member, Message
from food.core.replica import Replica

STEP_MS = 50
TOLERABLE_SYNC_MS_MAX = TAKEOVER_MS // 2
TOLERABLE_LOSS_MAX = 0.01
RETRANSMISSION_MS = 200  # TCP's first timeout, which doubles with each further loss
LARGE_EVERY = 4  # one in so many writes needs a large packet
PAUSE_MS_MAX = 4 * TAKEOVER_MS  # Excuse.SHORT_PAUSE
PAUSE_SYNCS_MAX = 12  # Excuse.SLOW_DISK
PROBATION_MS_MIN = 5_000  # Excuse.PROBATION
PROBATION_MS_MAX = 60_000
REJOIN_MS_MAX = 5_000  # for the catch-up and the peer check that follow a probation


class Limp(NamedTuple):
    """A fault. Without arguments, the hardware is healthy."""

    primary_sync_ms: int = 0
    backup_sync_ms: int = 0
    primary_stall_ms: int = 0  # when the fault begins
    backup_stall_ms: int = 0
    loss: float = 0.0  # the share of the packets
    blocked_ms: int = 0  # if not 0, large packets are lost, and each blocks its connection for this long

    @classmethod
    def draw(cls, rng: Random) -> Limp:
        slow_ms = rng.choice((100, 200, 400, 450))
        stall_ms = rng.choice((2_000, 3_000, 6_000))
        return rng.choice(
            [
                cls(primary_sync_ms=slow_ms, backup_sync_ms=slow_ms),
                cls(primary_sync_ms=slow_ms),
                cls(backup_sync_ms=slow_ms),
                cls(backup_sync_ms=rng.choice((800, 800, 1_200, 2_000))),
                cls(backup_stall_ms=stall_ms),
                cls(primary_stall_ms=stall_ms, backup_stall_ms=stall_ms),
                cls(loss=rng.choice((TOLERABLE_LOSS_MAX, 0.2))),
                cls(blocked_ms=rng.choice((1, 3_000, 10_000))),
                cls(blocked_ms=rng.choice((1, 3_000)), primary_sync_ms=slow_ms // 2, backup_sync_ms=slow_ms // 2),
            ]
        )

    @property
    def is_tolerable(self) -> bool:
        """Whether every node must stay a member."""
        if self.backup_stall_ms or self.blocked_ms:
            return False
        return self.backup_sync_ms <= TOLERABLE_SYNC_MS_MAX and self.loss <= TOLERABLE_LOSS_MAX

    @property
    def pause_ms_max(self) -> int:
        """How long a write may wait. That includes a stall of all nodes: Excuse.SLOW_DISK."""
        sync_ms = min(max(self.primary_sync_ms, self.backup_sync_ms), TOLERABLE_SYNC_MS_MAX)
        return PAUSE_MS_MAX + PAUSE_SYNCS_MAX * sync_ms + self.primary_stall_ms


class Connections:
    """The TCP connections between the nodes. A lost packet delays all later messages on its connection."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._node = ""
        self._limp = Limp()
        self._queues: dict[tuple[str, str, bool], list[tuple[int, Member, Message]]] = {}  # each with its arrival time
        self._blocked_until_ms: dict[tuple[str, str, bool], int] = {}

    def impair(self, node: str, limp: Limp) -> None:
        """Let the connections from and to this node lose packets, and repair all others."""
        self._node = node
        self._limp = limp

    @property
    def last_arrival_ms(self) -> int:
        """When the last message in flight arrives. TCP's timeouts outlast a repair."""
        return max((arrival_ms for queue in self._queues.values() for arrival_ms, *_ in queue), default=0)

    def send(self, sender: Member, target: str, message: Message, now_ms: int, *, is_published: bool) -> None:
        connection = (sender.node, target, is_published)
        limp = self._limp if self._node in connection else Limp()
        if limp.blocked_ms:
            if now_ms < self._blocked_until_ms.get(connection, 0):
                return
            if _is_large(message):
                self._blocked_until_ms[connection] = now_ms + limp.blocked_ms
                return
        timeout_ms = RETRANSMISSION_MS
        while self._rng.random() < limp.loss:
            now_ms += timeout_ms
            timeout_ms *= 2
        self._queues.setdefault(connection, []).append((now_ms, sender, message))

    def receive(self, target: str, now_ms: int) -> list[tuple[Member, Message]]:
        arrived = []
        for (_, node, _), queue in self._queues.items():
            while node == target and queue and queue[0][0] <= now_ms:
                arrived.append(queue.pop(0)[1:])
        return arrived


def _is_large(message: Message) -> bool:
    if isinstance(message, Chunk):
        return True
    entries = message.entries if isinstance(message, Append | FetchReply) else ()
    return any(entry.kind == Kind.COMMAND and entry.index % LARGE_EVERY == 0 for entry in entries)


class ServiceOracle:
    """Judges the pauses of writes and the membership of a pair, during a fault and after it."""

    def __init__(self, limp: Limp, earlier_drops: int = 0) -> None:
        self._limp = limp
        self.drops = earlier_drops  # an upper bound on those that can lengthen a probation
        self.repaired_ms: int | None = None
        self._waiting_since_ms: int | None = None
        self._leadership: object = None  # of the promoted primary
        self._alone_since_ms: int | None = None
        self._leadership_drops = 0

    @property
    def has_waiting_write(self) -> bool:
        return self._waiting_since_ms is not None

    def on_write_sent(self, now_ms: int) -> None:
        if self._waiting_since_ms is None:
            self._waiting_since_ms = now_ms

    def on_write_acknowledged(self) -> None:
        self._waiting_since_ms = None

    def judge(self, replicas: list[Replica], now_ms: int) -> str:
        """Observe the running nodes, and return what is wrong with the service, or ""."""
        if self._waiting_since_ms is not None and now_ms - self._waiting_since_ms > self._limp.pause_ms_max:
            return f"writes have paused for more than {self._limp.pause_ms_max} ms"
        primaries = [replica for replica in replicas if replica.primary]
        if not primaries:
            return ""
        replica = max(primaries, key=lambda one: one.primary.epoch)
        leadership = replica.primary.epoch if replica.leadership.promoted else None
        is_alone = len(replica.local.voters) == 1
        if leadership != self._leadership:
            self._leadership = leadership
            self._leadership_drops = 0
        if is_alone and self._limp.is_tolerable:
            return "a peer that keeps up was dropped"
        return self._judge_absence(now_ms) if is_alone else self._judge_membership(now_ms)

    def _judge_absence(self, now_ms: int) -> str:
        if self._alone_since_ms is None:
            self._alone_since_ms = now_ms
            self.drops += 1
            self._leadership_drops += self._leadership is not None  # an interim primary applies no probation
        if self.repaired_ms is None:
            return ""
        waited_ms = now_ms - max(self.repaired_ms, self._alone_since_ms)
        if waited_ms > _probation_ms(self.drops) + REJOIN_MS_MAX:
            return f"writes are on one disk, although the peer has kept up for {waited_ms} ms"
        return ""

    def _judge_membership(self, now_ms: int) -> str:
        since_ms = self._alone_since_ms
        self._alone_since_ms = None
        if since_ms is None or not self._leadership_drops:
            return ""
        if now_ms - since_ms < _probation_ms(self._leadership_drops) - STEP_MS:
            return f"the membership flaps: the peer is back {now_ms - since_ms} ms after drop {self._leadership_drops}"
        return ""


def _probation_ms(drops: int) -> int:
    return min(PROBATION_MS_MIN * 2 ** (drops - 1), PROBATION_MS_MAX)
