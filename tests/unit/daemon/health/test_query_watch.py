"""Which cause a node names if its queries about Pacemaker get no answer."""

from food.conditions.catalog import Code
from food.daemon.health.query_watch import FORGET_MS, SILENT_MS, QueryWatch

FAILURE = {"look": None, "query_error": "cibadmin: timed out after 9 s"}
FAILS = Code.PACEMAKER_QUERY_FAILS(detail=FAILURE["query_error"])


def test_the_silence_counts_from_the_oldest_unconfirmed_request():
    pending = {1, 2}
    watch = QueryWatch(pending.__contains__)
    watch.on_request("look", 1, 0)
    watch.on_request("survey", 2, SILENT_MS - 1)
    assert [watch.problem(SILENT_MS - 1), watch.problem(SILENT_MS)] == [None, Code.GUARDIAN_SILENT()]
    pending.clear()
    assert watch.problem(SILENT_MS) is None


def test_two_failures_in_a_row_are_reported_until_that_query_succeeds():
    watch = QueryWatch(lambda _: False)
    watch.on_request("look", 1, 0)
    found = []
    for packet in FAILURE, FAILURE, {"survey": {"clone": "food-clone"}}, {"look": {"node": "n2"}}, FAILURE:
        watch.on_packet(packet)
        found.append(watch.problem(0))
    assert found == [None, FAILS, FAILS, None, None]


def test_the_failures_of_a_query_that_is_no_longer_made_are_forgotten():
    watch = QueryWatch(lambda _: False)
    watch.on_request("look", 1, 0)
    watch.on_packet(FAILURE)
    watch.on_packet(FAILURE)
    assert watch.problem(FORGET_MS) is None
    watch.on_request("look", 2, FORGET_MS)
    assert watch.problem(FORGET_MS) is None
