"""Whatever food-state says on any node reaches the status, the check and the metric.

tests/simulator/shell checks in every world that food-state says nothing besides.
"""

import pytest
from simulator.shell.instance import NOTHING
from simulator.shell.world import Sockets
from simulator.stage import founded

from food.client.status import Status
from food.daemon.food_state import Part, line, troubles
from food.daemon.guardian_orders import ATTRIBUTE_LATE_MS, GuardianOrders
from food.daemon.status import report
from food.foodctl.health import OK, WARNING, judge
from food.foodctl.status_text import describe

TEXT = "something new is amiss"


class Node:
    def __init__(self, stage, name):
        self.stage, self.replica, self.written = stage, stage.node(name).running, []
        self.orders = GuardianOrders(self.replica, self, "food", NOTHING, stage.now, external=False)
        self.send = self.is_pending = NOTHING

    def order(self, attributes=(), **_):
        self.written += [attributes["food-state"]] if "food-state" in attributes else []

    def run(self, ms):
        for _ in range(ms // 100):
            self.orders.order_changes(self.stage.now, acting=False)
            self.stage.run(100)


def in_environment(name):
    return lambda node: node.stage.node("n3").change_environment(**{name: TEXT})


SOURCES = {
    "guardian": lambda node: node.orders.complaints.append(TEXT),
    "agent": lambda node: setattr(node.orders, "trouble", TEXT),
    "inodes": lambda node: setattr(node.orders, "inodes", TEXT),
    "links": lambda node: setattr(node.orders, "links", TEXT),
    "false proof": lambda node: setattr(node.replica.pair, "warning", lambda now_ms: TEXT),
    "tools": in_environment("unreported"),
    "score": in_environment("ineligible_reason"),
}


@pytest.mark.parametrize("source", SOURCES)
def test_a_backups_trouble_is_known_to_who_asks_only_the_primary(source):
    stage = founded(3)
    backup = Node(stage, "n3")

    def status():
        return Status("n1", {"n1": report(stage.node("n1").running, Sockets(), stage.now)})

    backup.run(2_000)
    assert judge(status()).level == OK
    SOURCES[source](backup)
    backup.run(2_000)
    assert TEXT in backup.written[-1]
    assert judge(status()).level == WARNING and f"n3: {TEXT}" in judge(status()).text
    assert f"n3: {TEXT}" in describe(status())
    assert [one.text for one in status().troubles["n3"] if TEXT in one.text]


def test_only_routine_words_are_no_trouble():
    parts = [Part("role", "primary, epoch 3"), Part("members", "3 of 3 in sync", ", "), Part("guardian", "")]
    assert (line(parts), troubles(parts)) == ("primary, epoch 3, 3 of 3 in sync", ())
    for text in "2 of 3 in sync", "in sync; n1 is silent", "catching up: n1 knows more", TEXT:
        assert troubles([*parts, Part("any", text)]) == (("any", text),)


def test_a_state_that_keeps_changing_is_written_all_the_same():
    backup = Node(founded(3), "n3")
    backup.run(4_000)
    for number in range(ATTRIBUTE_LATE_MS // 500 + 1):
        backup.orders.trouble = f"{TEXT} {number % 2}"
        backup.run(500)
    assert TEXT in backup.written[-1] and len(backup.written) == 2
