"""Compute the time for which writes stop after a node loses power, as a sum of named terms.

Pure. The waits follow from the sources of Corosync, corosync-qdevice, Pacemaker and sbd. The processing times are
medians from the lab.
"""

from __future__ import annotations

from typing import NamedTuple

from food import PREVIOUS_RELEASE

# An idle ring holds the token for 0.19 of its timeout in each rotation, so the timer has already run for half of that.
TOKEN_LEFT = 0.905
# qnetd withholds its vote until it drops the lost node, 1.5 heartbeats after that node's last one. On average half a
# heartbeat has passed already. The heartbeat interval is 0.8 of quorum.device.timeout.
QUORUM_DEVICE_FACTOR, QUORUM_DEVICE_FACTOR_MAX = (1.5 - 0.5) * 0.8, 1.5 * 0.8
CONTROLLER_S = 0.3  # to elect a DC, run the scheduler and query the fencers
# do_pe_invoke_callback() waits this long if CIB updates are pending, as they are after most node losses.
CONTROLLER_SLEEP_S = 1.0
UPDATES_PENDING_S = 0.03  # a transition-delay of this length lets them finish first
TRANSITION_DELAY = f"{UPDATES_PENDING_S * 1000:.0f}ms"  # the value that the doctor and setup recommend
FOOD_S = 0.15  # from the fencing report to the first acknowledged write
TAKEOVER_S = 0.1  # from the end of the silence, through an election or a claim, to the first acknowledged write
# A silent node counts as down once five probes of its kernel have got no answer (protocol.md, O17).
FIRST_PROBE_S = 0.15
PROBING_SHARE = 1 / 4  # of takeover_ms
PROBING_S_MIN = 0.25

# What each term waits for, in chronological order.
TERM_MEANINGS = {
    "silence": "the peers conclude that the node has lost power; this takes longer if the node only hangs, or if the"
    f" witness still runs {PREVIOUS_RELEASE}",  # compat: 0.11
    "takeover": "from the end of that silence to the first acknowledged write",
    "token": "Corosync notices the loss, after 0.9 times its runtime token timeout",
    "consensus": "Corosync's runtime consensus timeout",
    "quorum_device": "the quorum device's vote, after 0.8 times quorum.device.timeout, minus token and consensus",
    "transition_delay": "Pacemaker's transition-delay",
    "controller_sleep": f"Pacemaker waits for CIB updates, unless transition-delay is at least {TRANSITION_DELAY}",
    "controller": "Pacemaker plans the recovery and requests the fencing",
    "priority_fencing_delay": "Pacemaker's priority-fencing-delay",
    "fence_gate": "the fence gate waits for the witness, because takeover_ms outlasts the terms before it",
    "kdump": "the timeout of a fence_kdump device that is tried first",
    "device_delay": "each device's pcmk_delay_base and delay, and half of the random part up to pcmk_delay_max",
    "sbd_msgwait": "the msgwait timeout in the header of sbd's shared disk",
    "watchdog_timeout": "Pacemaker's stonith-watchdog-timeout, because the node has no fence device",
    "food": "from the fencing report to the first acknowledged write",
}


class Fencing(NamedTuple):
    """The delays, in seconds, between Pacemaker's request to fence one node and the report of success."""

    priority_fencing_delay: float = 0.0
    fence_gate: float = 0.0  # until the survivor has the witness's permission
    kdump: float = 0.0  # until fence_kdump gives up: a node without power sends no message
    device_delay: float = 0.0  # pcmk_delay_base, the random part up to pcmk_delay_max, and the agent's `delay`
    sbd_msgwait: float = 0.0
    watchdog_timeout: float = 0.0


class Settings(NamedTuple):
    """The Corosync and Pacemaker timeouts, in seconds, that determine how long a failover takes."""

    token_s: float  # the runtime value, which includes token_coefficient
    consensus_s: float
    quorum_device_timeout_s: float = 0.0  # 0 without a quorum device
    transition_delay_s: float = 0.0
    heuristic_s: float = 0.0  # for which the quorum device's heuristic waits for a takeover


def verdict_s(takeover_ms: int) -> float:
    """Return after how long a silence the peers conclude that a node has lost power."""
    return FIRST_PROBE_S + max(PROBING_S_MIN, PROBING_SHARE * takeover_ms / 1000)


def takeover_terms(silence_s: float) -> dict[str, float]:
    """Return the terms of a pause that a takeover ends, which waits neither for Corosync nor for Pacemaker."""
    return {"silence": round(silence_s, 2), "takeover": TAKEOVER_S}


def pause_terms(settings: Settings, fencing: Fencing, *, longest: bool = False) -> dict[str, float]:
    """Return the seconds that each phase of a failover adds to the time without writes, by the phase's name.

    The phases are in chronological order. Those that add nothing are left out. The times are medians. With `longest`,
    the node is lost just after the timers were reset, and no takeover ends the heuristic early.
    """
    token_s = settings.token_s if longest else TOKEN_LEFT * settings.token_s
    device_factor = QUORUM_DEVICE_FACTOR_MAX if longest else QUORUM_DEVICE_FACTOR
    # qnetd's timer runs alongside Corosync's two. Corosync announces the new membership only after the vote.
    vote_s = device_factor * settings.quorum_device_timeout_s - token_s - settings.consensus_s
    if longest:
        vote_s = max(vote_s, settings.heuristic_s)
    terms = {
        "token": token_s,
        "consensus": settings.consensus_s,
        "quorum_device": max(vote_s, 0.0),
        "transition_delay": settings.transition_delay_s,
        "controller_sleep": CONTROLLER_SLEEP_S if settings.transition_delay_s < UPDATES_PENDING_S else 0.0,
        "controller": CONTROLLER_S,
        **fencing._asdict(),
        "food": FOOD_S,
    }
    return {name: round(seconds, 2) for name, seconds in terms.items() if seconds > 0}
