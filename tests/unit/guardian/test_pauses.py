"""Tests that the guardian detects a pause of its machine, on whichever clock shows it."""

import math
import random
from types import SimpleNamespace

import pytest
from support.marks import only_long, plain_cases

from food.guardian import pauses as module
from food.guardian.controllers.base import Job, JobResult
from food.guardian.daemon_link import DaemonLink
from food.guardian.pauses import HARDWARE_S_MIN, PauseDetector, read_clocks
from food.guardian.reconciler import Reconciler
from food.pacemaker.fencing_history import FencingRecord
from food.pacemaker.node_state import CorosyncMembership, NodeState
from food.pacemaker.tools import Instance
from food.shared.cluster.pause_threshold import (
    THRESHOLD_MS_MIN,
    TOTEM_PREFIX,
    earliest_fencing_ms,
    hardware_clock_suffices,
    pause_threshold_ms,
)


@pytest.mark.parametrize("later", [(9.0, 1.1, 1.1), (1.1, 9.0, 1.1), (1.1, 1.1, 9.0), (9.0, 9.0, -500.0)])
def test_the_greatest_step_forward_counts(later):
    pauses = PauseDetector((1.0, 1.0, 1.0))
    assert pauses.clock_advance_s(later) == 8.0
    assert pauses.clock_advance_s(later) == 0.0


def test_the_real_clocks_can_be_read():
    assert 0 <= PauseDetector(read_clocks()).clock_advance_s(read_clocks()) < 60


def test_the_hardware_clock_shows_a_pause_that_no_other_does(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "HARDWARE_CLOCK", clock := tmp_path / "since_epoch")
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 5.0))
    clock.write_text("1000\n")
    pauses, found = PauseDetector((0.0,)), []
    for shown in ("1600", "1601", "", "1621", "900", "901"):  # a pause, a tick, unreadable, a pause, set back, a tick
        clock.write_text(shown)
        found.append(pauses.paused_s_by_hardware_clock())
    clock.unlink()
    assert [*found, pauses.paused_s_by_hardware_clock()] == [600, 0, 0, 20, 0, 0, 0]


# --- The threshold (T9) ---


PONG_COUNT = "totem.interface.0.knet_pong_count"
RECIPE_KNET = (200, 1_500, 1)
KNET_TICK_MS = 200


def runtime_values(token_ms, consensus_ms=None, knet=None, **others):
    """Return the cmap keys that Corosync derives from these settings, as its exec/totemconfig.c does.

    `knet` is the ping interval, the ping timeout and the pong count.
    """
    retransmit_ms = int(token_ms / 4.2)
    interval_ms, timeout_ms, pong_count = knet or (token_ms // 4, token_ms // 2, None)
    values = {"token": token_ms, "consensus": consensus_ms or int(1.2 * token_ms), "token_retransmit": retransmit_ms}
    values |= {"hold": int(retransmit_ms * 0.8 - 10), "heartbeat_failures_allowed": 0, "join": 50, **others}
    values |= {"interface.0.knet_ping_interval": interval_ms, "interface.0.knet_ping_timeout": timeout_ms}
    cmap = {TOTEM_PREFIX + name: str(value) for name, value in values.items()}
    return cmap | ({PONG_COUNT: str(pong_count)} if pong_count else {})


def link_usable_at_ms(rng, totem, paused_ms):
    """Play the peer's knet heartbeat thread, tick by tick, through a pause that begins at 0 and loses all packets."""
    interval_ms, timeout_ms = totem["interface.0.knet_ping_interval"], totem["interface.0.knet_ping_timeout"]
    now_ms = last_ping_ms = last_pong_ms = -rng.randint(1, interval_ms)
    is_up, pongs = True, 0
    while True:
        now_ms += KNET_TICK_MS
        if last_pong_ms is not None and now_ms - last_pong_ms >= timeout_ms:
            is_up, pongs, last_pong_ms = False, 0, None
        if now_ms - last_ping_ms < interval_ms:
            continue
        last_ping_ms = now_ms
        if not 0 <= now_ms < paused_ms:
            if now_ms >= paused_ms and (is_up or pongs >= totem.get(PONG_COUNT, 2)):
                return paused_ms if is_up else now_ms
            last_pong_ms, pongs = now_ms, pongs + 1


def gets_fenced(rng, cmap, paused_ms):
    """Draw the phases of the peer's timers, and return whether it forms a membership before it hears the node again."""
    totem = {key.removeprefix(TOTEM_PREFIX): int(value) for key, value in cmap.items()}
    lost_ms = totem["token"] - rng.choice([0, totem["hold"], rng.randint(0, totem["hold"])])
    if totem["heartbeat_failures_allowed"] and rng.random() < 0.5:  # the ring is busy
        lost_ms = min(lost_ms, totem["heartbeat_failures_allowed"] * totem["token_retransmit"])
    return link_usable_at_ms(rng, totem, paused_ms) + rng.randint(0, totem["join"]) > lost_ms + totem["consensus"]


@pytest.mark.parametrize(
    ("cmap", "earliest_ms", "threshold_ms", "is_visible"),
    [
        (runtime_values(3_000), 3_589, 2_588, True),
        (runtime_values(3_000, 600), 589, 588, False),
        (runtime_values(3_000, 600, RECIPE_KNET), 2_589, 1_588, True),
        (runtime_values(3_000, 600) | {"totem.transport": "udpu"}, 2_989, 1_988, True),
        (runtime_values(3_000, 600, RECIPE_KNET, **{"interface.1.knet_ping_interval": 750}), 589, 588, False),
        (runtime_values(3_000, 600, (1_000, 2_000, 5)), 0, THRESHOLD_MS_MIN, False),
    ],
)
def test_the_thresholds_of_known_settings(cmap, earliest_ms, threshold_ms, is_visible):
    found = earliest_fencing_ms(cmap), pause_threshold_ms(cmap), hardware_clock_suffices(cmap)
    assert found == (earliest_ms, threshold_ms, is_visible)


@pytest.mark.parametrize("name", ["token", "consensus"])
@pytest.mark.parametrize("value", ["", "0", "-1", "soon"])
def test_there_is_no_threshold_without_both_timeouts(name, value):
    assert pause_threshold_ms(runtime_values(3_000) | {TOTEM_PREFIX + name: value}) is None


@only_long
def test_every_pause_that_can_get_the_node_fenced_exceeds_the_threshold():
    rng, fenced = random.Random(1), 0
    for _ in range(10_000):
        token_ms = rng.choice([3_000, rng.randint(1_000, 30_000)])
        others = rng.choice([{}, {}, {"hold": rng.randint(30, token_ms)}, {"heartbeat_failures_allowed": 2}])
        interval_ms = rng.randint(100, 1_000)
        knet = rng.choice([None, RECIPE_KNET, (interval_ms, interval_ms * rng.randint(4, 12), rng.randint(1, 4))])
        cmap = runtime_values(token_ms, rng.choice([None, 600, rng.randint(50, 2 * token_ms)]), knet, **others)
        earliest_ms, threshold_ms = earliest_fencing_ms(cmap), pause_threshold_ms(cmap)
        paused_ms = rng.randint(THRESHOLD_MS_MIN + 1, max(earliest_ms, THRESHOLD_MS_MIN) + 1_000)
        if not gets_fenced(rng, cmap, paused_ms):
            continue
        fenced += 1
        assert threshold_ms < paused_ms and earliest_ms <= paused_ms and threshold_ms <= token_ms, cmap
        if hardware_clock_suffices(cmap):
            # The hardware clock is read twice, each time at some point within its second.
            began_s, ran_s = rng.random(), rng.random()
            shown_s = math.floor(began_s + ran_s + paused_ms / 1000) - ran_s
            assert shown_s > threshold_ms / 1000 and shown_s >= HARDWARE_S_MIN, cmap
    assert fenced > 500


class GuardianUnderTest:
    """The guardian's peer checks and its link to the daemon, whose packets are collected in `sent`."""

    def __init__(self):
        self.sent, self.reconciler = [], Reconciler(0.0, 1500, Instance("food", "n1"), external=False)
        daemon = SimpleNamespace(send=self.sent.append)
        unused = dict.fromkeys(("reload", "parameters_differ", "log", "set_witness_in_use"))
        self.link = DaemonLink(daemon, self.reconciler, None, None, None, None, instance_id="", **unused)
        self.link.addresses = {"n1": "10.0.0.1"}

    def flush(self, paused_s=0.0):
        self.link.send_replies(paused_s)
        self.reconciler.outbox.clear()

    def start_check(self):
        looks = self.reconciler.peer_checks
        looks.request(1, "n2")
        looks._fencing = FencingRecord([])

    def answer(self, kind, value):
        self.reconciler.peer_checks.on_job_started(job := Job(kind, "n2"), 0.0)
        self.reconciler.peer_checks.on_result(
            job, JobResult(value is not None, value, 0, "" if value else "failed"), 0.0
        )


@plain_cases(1)
@pytest.mark.parametrize("seed", range(20))
def test_a_reload_never_hides_a_pause(seed):
    """Interleave reloads, pauses and the steps of peer checks, some of which fail.

    The daemon must learn of a dangerous pause before the result of any check that began after it, and only of pauses.
    """
    rng, guardian, cmap = random.Random(seed), GuardianUnderTest(), runtime_values(3_000)
    step, unreported, due, longest_s = 0, False, False, 0.0
    for _ in range(1_000):
        event, paused_s = rng.choices(["reload", "pause", "check"], [1, 1, 6])[0], 0.0
        if event == "reload" and not unreported:  # a node that may have been fenced takes part in no reload
            cmap = runtime_values(rng.choice([3_000, 10_000]), rng.choice([None, 600]), RECIPE_KNET)
        elif event == "pause":
            paused_s = rng.uniform(0, 12)
            longest_s = max(longest_s, paused_s)
            unreported |= paused_s > pause_threshold_ms(cmap) / 1000
        elif event == "check":
            if step == 0:
                guardian.start_check()
                due = unreported
            elif step == 1:
                guardian.answer("get_membership", CorosyncMembership(cmap if rng.random() < 0.9 else {}))
            else:
                guardian.answer("get_node_state", NodeState([]) if rng.random() < 0.8 else None)
            step = (step + 1) % 3
        guardian.flush(paused_s)
        for packet in guardian.sent:
            if "paused_s" in packet:
                assert 1.0 < packet["paused_s"] <= longest_s
                unreported, due, longest_s = False, False, 0.0
            assert not (packet.get("look") and due)
        guardian.sent.clear()
