"""Offer the plan of `foodctl setup` after `member add` or `member remove`, whose result may need other settings."""

from __future__ import annotations

import argparse
from contextlib import suppress
from xml.etree.ElementTree import ParseError

from food.client.errors import FoodError
from food.foodctl.interface import make_client
from food.foodctl.setup.command import offer_plan
from food.pacemaker.facts import locations, queries
from food.pacemaker.facts.model import food_resources


def offer_plan_for_members(options: argparse.Namespace) -> None:
    """Offer the plan once the members are exactly the nodes on which Pacemaker runs the clone.

    Until then, more changes are to come. The plan would be for other nodes, and setup would wait for those to join.
    """
    with suppress(FoodError, OSError, ParseError):  # as on a machine without Pacemaker, where there is nothing to offer
        facts = queries.read_cluster()
        resources = food_resources(facts.cib, options.id)
        with make_client(options) as client:
            primary = client.status().primary
        if len(resources) != 1 or primary is None:
            return
        members = {member.node for member in primary.members if member.voting}
        if members == {*locations.hosts(facts, resources[0])}:
            offer_plan(resources[0].id, "fits the settings to these members")
