"""Print this node's conditions about the fencing, the mail and overdue backups, as JSON pairs of code and text.

food/guardian/fencing_watch.py runs this whenever the CIB's configuration or the membership has changed, and regularly
while there is a condition. The arguments are the resource's ID and its members' nodes. The process also publishes this
machine's inventory, because it has the CIB at hand.
"""

import json
import sys
from dataclasses import replace

from food.pacemaker import mail_alert, schedule_record
from food.pacemaker.checks import fencing_health, node_needs
from food.pacemaker.facts import queries, scheduler
from food.pacemaker.facts.model import FoodResource, food_resources


def main() -> int:
    name, *members = sys.argv[1:]
    facts = queries.read_cluster()
    facts = replace(facts, foods=[FoodResource(one, {}, members) for one in food_resources(facts.cib, name)])
    facts = queries.add_device_facts(queries.add_votes(scheduler.add_locations(facts)))
    mail_failures = [*mail_alert.failures(facts.cib, name)]
    overdue = schedule_record.overdue_conditions(facts.cib, name, facts.now)
    conditions = [*fencing_health.conditions(facts), *mail_failures, *overdue]
    print(json.dumps([(str(one.code), one.text) for one in conditions]))
    # This node's mailer may work, may have been repaired, or is to be tested.
    if mail_failures or mail_alert.requested_test(facts.cib, name):
        mail_alert.run_here()
    node_needs.publish_inventory(facts.cib)
    return 0
