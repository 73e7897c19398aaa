"""Derive from Corosync's timeouts how long a node may pause before it must assume that it was fenced.

Invariant: the threshold is below the shortest pause that can get the node fenced. The margin is the hardware clock's
resolution, or half of that pause if that is less. The threshold never exceeds the token timeout, and equals it with
Corosync's default consensus. See protocol.md, T9.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

TOTEM_PREFIX = "runtime.config.totem."  # the values in force, unlike `totem.`, which has only those in corosync.conf
CLOCK_RESOLUTION_MS = 1_000  # the hardware clock counts whole seconds
HARDWARE_S_MIN = 1.5  # a smaller step of the hardware clock may be due to that resolution, and is ignored


def earliest_fencing_ms(cmap: Mapping[str, str]) -> int | None:
    """Return the shortest pause after which the peer can start to fence this node; None if a timeout is unknown.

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
    return detection_ms + consensus_ms


def pause_threshold_ms(cmap: Mapping[str, str]) -> int | None:
    """Return the longest pause of this machine (as of a suspended VM) that is too short to get it fenced.

    The result includes a safety margin. After a longer pause, the node must assume that it was fenced. `cmap` is the
    parsed output of corosync-cmapctl; return None if it lacks a timeout.
    """
    earliest_ms = earliest_fencing_ms(cmap)
    if earliest_ms is None:
        return None
    threshold_ms = min(_totem(cmap, "token"), max(earliest_ms - CLOCK_RESOLUTION_MS, earliest_ms // 2))
    assert threshold_ms < earliest_ms, "T9: the pause threshold must be below the earliest fencing time"
    return threshold_ms


def hardware_clock_suffices(cmap: Mapping[str, str]) -> bool:
    """Return whether the hardware clock (RTC) is precise enough to detect any pause that can get this node fenced.

    The system clocks may stop while a VM is paused. The RTC keeps running, but counts whole seconds, so it can miss
    such a pause if Corosync's timeouts in `cmap` are short. Return False if they are unknown.
    """
    return (earliest_fencing_ms(cmap) or 0) - CLOCK_RESOLUTION_MS >= HARDWARE_S_MIN * 1000


def _totem(cmap: Mapping[str, str], name: str) -> int:
    value = cmap.get(TOTEM_PREFIX + name, "")
    return int(value) if value.isdecimal() else 0
