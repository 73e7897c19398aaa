"""Random runs in which the nodes write the timeline: its entries break no rule, and its rows are true."""

from support.long import size
from support.marks import only_long

from food.conditions.timeline import EventKind
from simulator.timeline import check_run


@only_long
def test_the_timeline_agrees_with_random_runs() -> None:
    rows = [row for seed in range(size(100, 100, 400)) for row in check_run(seed)]
    assert {row.kind for row in rows} == {*EventKind}
