"""Print this node's conditions about the fencing, as JSON pairs of code and text, for food/guardian/fencing_watch.py.

The arguments are the resource's ID and its members' nodes. After an upgrade, an older guardian still runs this.
"""

import json
import sys
from dataclasses import replace

from food.foodctl.doctor import fencing_health
from food.foodctl.facts import gather, scheduler
from food.foodctl.facts.model import FoodResource, food_resources


def main() -> int:
    name, *members = sys.argv[1:]
    facts = gather.read_cluster()
    facts = replace(facts, foods=[FoodResource(one, {}, members) for one in food_resources(facts.cib, name)])
    facts = gather.add_device_facts(gather.add_votes(scheduler.add_locations(facts)))
    print(json.dumps([(str(one.code), one.text) for one in fencing_health.conditions(facts)]))
    return 0
