"""Tests how a drill is judged after the reboot, and how its result is stored."""

import pytest

from food.client.status import Promotion
from food.foodctl.drill.report import parse_fencings
from food.foodctl.drill.verdict import Fencing, Journal, Setting, judge
from food.pacemaker.facts.drill_result import Result, Verdict, parse_result

FROZEN = 1_800_000_000  # by the peer's clock
SETTING = Setting("n1", "food", 7, 5, "c0de", True, 6.0, 5.0, 0.0, fences_itself=False, has_watchdog=False)
PROMOTION = Promotion(8, "n2", "n1", "fenced", 1000 * FROZEN + 35_000, 35_000)
FENCING = Fencing(FROZEN + 34.0, is_manual=False)
TAKEOVER = Promotion(8, "n2", "n1", "taken over", 1000 * FROZEN + 1_500, 1_500)
SUCCESSOR = Promotion(9, "n3", "n2", "demoted", PROMOTION.at_ms, 50)
PASSED = Result(Verdict.PASSED, 5, "c0de", False, PROMOTION.at_ms, 31.0, 34.0, 35.0, delay_s=5.0, device_s=20.0)


def judged(alive_s=31.0, promotions=(PROMOTION,), fencings=(FENCING,), has_rebooted=True, confirmed=(), **setting):
    journal = Journal(SETTING._replace(**setting), alive_s)
    return judge(journal, promotions, fencings, dict(confirmed), has_rebooted=has_rebooted)


def test_the_times_come_from_this_drill_and_not_from_earlier_or_later_losses():
    promotions = PROMOTION._replace(epoch=7, unserved_ms=1), PROMOTION, PROMOTION._replace(epoch=9, unserved_ms=2)
    fencings = Fencing(FROZEN - 1, True), Fencing(FROZEN + 99, True), FENCING
    assert judged(promotions=promotions, fencings=fencings) == PASSED


@pytest.mark.parametrize(
    ("change", "verdict"),
    [
        ({"has_rebooted": False}, Verdict.INTERRUPTED),
        ({"alive_s": None}, Verdict.INTERRUPTED),
        ({"promotions": ()}, Verdict.NO_RECORD),
        ({"promotions": [PROMOTION._replace(former="n2")]}, Verdict.NO_RECORD),
        ({"promotions": [PROMOTION._replace(unserved_ms=-1)]}, Verdict.NO_RECORD),
        ({"fencings": ()}, Verdict.NO_RECORD),
        ({"fencings": [FENCING._replace(is_manual=True)]}, Verdict.NOT_FENCED),
        ({"fencings": [Fencing(FROZEN + 29, False)]}, Verdict.LIED),
        ({"fencings": [Fencing(FROZEN + 29, False)], "has_one_peer": False}, Verdict.PASSED),  # a third clock
        ({"alive_s": 37.0, "has_one_peer": False}, Verdict.LIED),
        ({"alive_s": 34.5}, Verdict.LIED),  # too briefly for the worker to notice
        ({"alive_s": 35.0, "fencings": [Fencing(FROZEN + 35, False)]}, Verdict.LIED),  # the report's time is rounded up
        ({"alive_s": 35.0, "has_one_peer": False}, Verdict.LIED),
        ({"has_watchdog": True}, Verdict.UNVERIFIED),
        ({"alive_s": 8.0}, Verdict.UNVERIFIED),  # before the device was asked
        ({"alive_s": 8.0, "has_watchdog": True, "fences_itself": True}, Verdict.PASSED),
    ],
)
def test_a_drill_passes_only_with_all_of_its_evidence(change, verdict):
    result = judged(**change)
    assert result.verdict is verdict
    assert (result.device_s is not None) == (verdict is Verdict.PASSED)
    if "promotions" not in change:
        after_takeover = judged(promotions=[TAKEOVER], confirmed={"n2": PROMOTION.at_ms}, **change)
        assert after_takeover._replace(takeover_s=None) == result, "a takeover changes only the pause in writes"


@pytest.mark.parametrize(
    ("later", "confirmed", "pause_s"),
    [
        ([], {"n2": PROMOTION.at_ms, "n3": TAKEOVER.at_ms - 60_000}, 35.0),  # n3 took over in an earlier drill
        ([SUCCESSOR._replace(at_ms=PROMOTION.at_ms + 9_000)], {"n2": PROMOTION.at_ms}, 35.0),  # a later switchover
        ([SUCCESSOR], {}, 35.0),  # Pacemaker has preferred another node
        ([SUCCESSOR._replace(why="taken over", at_ms=TAKEOVER.at_ms + 2_000)], {"n3": PROMOTION.at_ms}, 35.0),
        ([TAKEOVER._replace(epoch=9, former="n2", why="promoted again")], {"n2": PROMOTION.at_ms}, 35.0),
        ([], {}, None),  # the interim primary has not been promoted yet, or has restarted since
        ([SUCCESSOR._replace(why="started again")], {}, None),
        ([SUCCESSOR._replace(node="n1")], {}, None),  # the drilled node has got its role back
    ],
)
def test_after_a_takeover_the_failover_ends_with_pacemakers_promote(later, confirmed, pause_s):
    result = judged(promotions=[TAKEOVER, *later], confirmed=confirmed)
    assert (result.pause_s, result.write_pause_s) == (pause_s, 1.5)
    assert result.verdict is (Verdict.PASSED if pause_s else Verdict.NO_RECORD)


@pytest.mark.parametrize(("alive_s", "verdict"), [(36.0, Verdict.PASSED), (41.0, Verdict.LIED)])
def test_a_promote_on_a_third_node_allows_for_its_clock(alive_s, verdict):
    assert judged(alive_s, [TAKEOVER, SUCCESSOR], has_one_peer=False).verdict is verdict


def test_the_wait_for_kdump_is_not_the_power_devices_time():
    assert (judged(kdump_s=15.0).device_s, judged(kdump_s=60.0).device_s) == (5.0, 0.0)


@pytest.mark.parametrize("verdict", Verdict)
def test_a_lie_is_remembered_until_a_drill_passes(verdict):
    lie = Result(Verdict.LIED, 1).following(PASSED)
    result = Result(verdict, 2).following(parse_result(lie.format()))
    assert result.lied == (verdict is not Verdict.PASSED)
    assert verdict.text


def test_the_attribute_keeps_its_format():
    text = (
        "passed off_s=31.0 reported_s=34.0 pause_s=35.0 delay_s=5.0 device_s=20.0 started=5 promoted_ms=1800000035000"
        " config=c0de lied=0"
    )
    assert PASSED.format() == text
    assert parse_result(text) == parse_result(f"{text} later=1") == PASSED
    assert parse_result(text.replace("passed", "later")).verdict is Verdict.NO_RECORD
    text, result = text.replace(" started", " takeover_s=1.5 started"), PASSED._replace(takeover_s=1.5)
    assert (result.format(), parse_result(text)) == (text, result)


@pytest.mark.parametrize(
    "text", ["", "passed", "passed started=x", "passed started=1 pause_s=nan", "x started=1 off_s=-1"]
)
def test_an_invalid_attribute_is_no_result(text):
    assert parse_result(text) is None


def test_only_a_successful_off_or_reboot_of_this_node_is_a_fencing():
    events = [
        ("reboot", "N1", "success", "n2", "2027-01-15 09:00:00.500000 +01:00"),
        ("off", "n1", "success", "a human", "2027-01-15 08:00:01Z"),
        ("on", "n1", "success", "n2", "2027-01-15 08:00:02Z"),
        ("reboot", "n1", "failed", "n2", "2027-01-15 08:00:03Z"),
        ("reboot", "n2", "success", "n1", "2027-01-15 08:00:04Z"),
    ]
    event = '<fence_event action="{}" target="{}" status="{}" delegate="{}" completed="{}"/>'
    history = f"<fence_history>{''.join(event.format(*one) for one in events)}</fence_history>"
    assert parse_fencings(history, "n1") == [Fencing(FROZEN + 0.5, False), Fencing(FROZEN + 2, True)]
