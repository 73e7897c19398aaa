"""Derive from Corosync's and knet's timers how long a node may pause before it must assume that it was fenced.

Invariant: the threshold is below the shortest pause that can get the node fenced. See protocol.md, T9.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

TOTEM_PREFIX = "runtime.config.totem."  # the values in force, unlike `totem.`, which has only those in corosync.conf
# What to ask corosync-cmapctl for. The transport and knet's pong count have no runtime key.
CMAP_PREFIXES = (TOTEM_PREFIX, "totem.interface.", "totem.transport")
CLOCK_RESOLUTION_MS = 1_000  # the hardware clock counts whole seconds
HARDWARE_S_MIN = 1.5  # a smaller step of the hardware clock may be due to that resolution, and is ignored
# With timers that allow fencing this early, a single lost packet can get a node fenced, and no threshold helps. A lower
# one would mistake the guardian's own work for a pause.
THRESHOLD_MS_MIN = 200

KNET_LINKS_MAX = 8
KNET_TICK_MS = 200  # knet's heartbeat thread wakes this often, so the ping interval is rounded up to a multiple of it
DEFAULT_PONG_COUNT = 2
DEFAULT_JOIN_MS = 50


def earliest_fencing_ms(cmap: Mapping[str, str]) -> int | None:
    """Return a lower bound of the pauses and network outages that get this node fenced; None if a timeout is unknown.

    A pause is a time in which the whole machine does not run, as in a suspended VM. `cmap` has the keys and values that
    corosync-cmapctl prints. Fencing delays are not added, because the peer may fence a backup node without any.
    """
    token_ms, consensus_ms = _totem(cmap, "token"), _totem(cmap, "consensus")
    if not token_ms or not consensus_ms:
        return None
    # An idle ring holds the token, so the peer's timer may have run for that long when the pause begins.
    detection_ms = max(0, token_ms - (_totem(cmap, "hold") or token_ms // 5))
    if failures := _totem(cmap, "heartbeat_failures_allowed"):  # off by default; it replaces the token on a busy ring
        detection_ms = min(detection_ms, failures * _totem(cmap, "token_retransmit"))
    # The node must be heard before the consensus timeout expires, and it repeats its join message only so often.
    silence_ms = detection_ms + consensus_ms - (_totem(cmap, "join") or DEFAULT_JOIN_MS)
    # Once knet has marked a link as down, the silence outlasts the pause. Any link may be the only one that works.
    by_link_ms = (max(down_ms, silence_ms - recovery_ms) for down_ms, recovery_ms in _knet_links(cmap))
    return max(0, min([silence_ms, *by_link_ms]))


def pause_threshold_ms(cmap: Mapping[str, str]) -> int | None:
    """Return the longest pause of this machine (as of a suspended VM) that is too short to get it fenced.

    After a longer pause, the node must assume that it was fenced. `cmap` is the parsed output of corosync-cmapctl;
    return None if it lacks a timeout.
    """
    earliest_ms = earliest_fencing_ms(cmap)
    if earliest_ms is None:
        return None
    # The hardware clock can understate a pause by its resolution. It reports nothing below HARDWARE_S_MIN, so a lower
    # threshold than that gains nothing for it. The system clocks are exact.
    for_hardware_clock_ms = max(earliest_ms - CLOCK_RESOLUTION_MS, int(HARDWARE_S_MIN * 1000)) - 1
    threshold_ms = min(_totem(cmap, "token"), earliest_ms - 1, for_hardware_clock_ms)
    assert threshold_ms < earliest_ms, "T9: the pause threshold must be below the earliest fencing time"
    return max(threshold_ms, THRESHOLD_MS_MIN)


def hardware_clock_suffices(cmap: Mapping[str, str]) -> bool:
    """Return whether the hardware clock (RTC) is precise enough to detect any pause that can get this node fenced.

    The system clocks may stop while a VM is paused. The RTC keeps running, but counts whole seconds, so it can miss
    such a pause if Corosync's timeouts in `cmap` are short. Return False if they are unknown.
    """
    return (earliest_fencing_ms(cmap) or 0) - CLOCK_RESOLUTION_MS >= HARDWARE_S_MIN * 1000


def _knet_links(cmap: Mapping[str, str]) -> Iterator[tuple[int, int]]:
    """Yield for each knet link the shortest pause that takes it down, and the longest time that it needs to return.

    Timers that `cmap` lacks have Corosync's defaults.
    """
    if cmap.get("totem.transport", "").startswith("udp"):
        return
    token_ms = _totem(cmap, "token")
    links = [link for link in range(KNET_LINKS_MAX) if _totem(cmap, f"interface.{link}.knet_ping_interval")]
    for link in links or [0]:
        pong_count = _number(cmap, f"totem.interface.{link}.knet_pong_count") or DEFAULT_PONG_COUNT
        timeout_ms = _totem(cmap, f"interface.{link}.knet_ping_timeout") or token_ms // pong_count
        interval_ms = _totem(cmap, f"interface.{link}.knet_ping_interval") or token_ms // (2 * pong_count)
        period_ms = -(-interval_ms // KNET_TICK_MS) * KNET_TICK_MS
        # The last pong can precede the pause by a period, and the next one can follow it by another. knet brings a link
        # up at the pong after the one that reaches the pong count (libknet/threads_rx.c).
        yield timeout_ms - 2 * period_ms, (pong_count + 1) * period_ms


def _totem(cmap: Mapping[str, str], name: str) -> int:
    return _number(cmap, TOTEM_PREFIX + name)


def _number(cmap: Mapping[str, str], key: str) -> int:
    value = cmap.get(key, "")
    return int(value) if value.isdecimal() else 0
