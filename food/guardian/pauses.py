"""Detect pauses of the whole machine.

During a pause, the peer of a two-node cluster may have fenced this node with a fence agent that mistakes a suspended
machine for one that is off (protocol.md, T9). The guardian measures this, because a daemon that waits for its disk does
not mean that the node was suspended.
"""

import time

from food.shared.cluster.pause_threshold import HARDWARE_S_MIN

HARDWARE_CLOCK = "/sys/class/rtc/rtc0/since_epoch"

Clocks = tuple[float, ...]


def read_clocks() -> Clocks:
    """Read the monotonic, boot-time and wall clocks.

    Which of them reveals a pause depends on the hypervisor and on the kind of suspension.
    """
    return time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), time.time()


def read_lead() -> float | None:
    """Return how many seconds the hardware clock is ahead of the monotonic clock, or None if it is unreadable.

    QEMU stops all of the kernel's clocks during a pause, but not the hardware clock.
    """
    try:
        with open(HARDWARE_CLOCK, encoding="ascii") as file:
            return int(file.read()) - time.monotonic()
    except (OSError, ValueError):
        return None


class PauseDetector:
    def __init__(self, clocks: Clocks) -> None:
        self._clocks, self._hardware_offset_s = clocks, read_lead()

    def paused_s_by_hardware_clock(self) -> float:
        """Return how long the machine was paused since the last call, in seconds, according to the hardware clock.

        That is what this clock has gained on the monotonic one. A small gain or an unreadable clock gives 0.
        Reading that clock can take milliseconds, so do not call this in every loop iteration.
        """
        if (offset_s := read_lead()) is None:
            return 0.0
        gained_s = 0.0 if self._hardware_offset_s is None else offset_s - self._hardware_offset_s
        self._hardware_offset_s = offset_s
        return gained_s if gained_s >= HARDWARE_S_MIN else 0.0

    def clock_advance_s(self, clocks: Clocks) -> float:
        """Return the largest advance of any clock since the last call, in seconds."""
        before, self._clocks = self._clocks, clocks
        return max(now - then for now, then in zip(clocks, before, strict=True))


class RecentPauses:
    """Recent pauses of the machine that seemed too short to get this node fenced.

    They are kept because a reload of corosync.conf may have lowered the threshold for that. Each peer check (a query of
    the other node's cluster state) reads the threshold again. Invariant: a pause is forgotten only after it was
    compared with the threshold from a check that began after it. That is the second check to end, because checks do not
    overlap.
    """

    def __init__(self) -> None:
        self._since_check_s = self._before_check_s = 0.0  # the longest pauses since the last check, and before it

    def record_and_take_reportable(self, paused_s: float, threshold_s: float, *, peer_check_ended: bool) -> float:
        """Record a pause of the machine. Return the longest unreported pause if it exceeds `threshold_s`, else 0.

        `peer_check_ended` says that the threshold was just read from Corosync again. A shorter pause is forgotten after
        two such readings.
        """
        self._since_check_s = max(self._since_check_s, paused_s)
        longest_s = max(self._since_check_s, self._before_check_s)
        if longest_s > threshold_s:
            self._since_check_s = self._before_check_s = 0.0
            return longest_s
        if peer_check_ended:
            self._since_check_s, self._before_check_s = 0.0, self._since_check_s
        return 0.0
