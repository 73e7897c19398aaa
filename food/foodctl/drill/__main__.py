"""Store the result of the drill that has turned this node off. The guardian runs this when food starts.

It makes one attempt, and prints only why that failed. food/guardian/drill_watch.py repeats it.
"""

from xml.etree import ElementTree

from food.client.errors import FoodError
from food.foodctl.drill.journal import locked, read_journal
from food.foodctl.drill.report import FAILED, store_result
from food.pacemaker.facts import queries


def main() -> int:
    try:
        with locked() as lock:
            store_result(queries.read_cluster(), read_journal(), lock, needs_record=True)
    except (FoodError, OSError, ValueError, ElementTree.ParseError) as error:
        print(error)
        return FAILED
    return 0
