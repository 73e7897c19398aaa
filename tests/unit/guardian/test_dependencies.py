"""Tests for which constraints make food's Promoted role depend on a ticket or on another resource."""

import pytest

from food.guardian.dependencies import has_dependency
from food.pacemaker.tools import parse_xml

pytestmark = pytest.mark.quick

TAG = '<tags><tag id="all"><obj_ref id="food-clone"/></tag></tags>'


def sets(tag, fields, *members):
    def resource_set(text):
        names, _, options = text.partition(";")
        references = "".join(f'<resource_ref id="{name}"/>' for name in names.split())
        return f"<resource_set {options}>{references}</resource_set>"

    return f'<{tag} id="c" {fields}>{"".join(map(resource_set, members))}</{tag}>'


@pytest.mark.parametrize(
    ("xml", "expected"),
    [
        ("<constraints/>", False),
        ('<rsc_ticket rsc="food-clone" rsc-role="Promoted" ticket="site"/>', True),
        ('<rsc_ticket rsc="address" ticket="site"/>', False),
        (sets("rsc_ticket", 'ticket="site"', "food-clone"), True),
        (f'<rsc_ticket rsc="all" ticket="site"/>{TAG}', True),
        ('<rsc_ticket rsc="base" ticket="site"/><primitive id="food" template="base"/>', True),
        ('<group id="g"><primitive id="disk"/><primitive id="food"/></group>', True),
        ('<rsc_colocation rsc="food-clone" with-rsc="address" score="INFINITY"/>', True),
        ('<rsc_colocation rsc="food-clone" with-rsc="database" score="-INFINITY"/>', True),
        ('<rsc_colocation rsc="food-clone" with-rsc="address" score="50"/>', False),
        ('<rsc_colocation rsc="address" with-rsc="food-clone" score="INFINITY"/>', False),
        (sets("rsc_colocation", 'score="INFINITY"', "address food-clone"), True),
        (sets("rsc_colocation", 'score="INFINITY"', 'address food-clone;sequential="false"'), False),
        (sets("rsc_colocation", 'score="INFINITY"', "food-clone", "address"), True),
        (sets("rsc_colocation", 'score="INFINITY"', "address", "food-clone"), False),
        ('<rsc_order first="disk" then="food-clone"/>', True),
        ('<rsc_order first="disk" then="food-clone" kind="Optional"/>', False),
        ('<rsc_order first="address" then="food-clone" then-action="promote"/>', False),
        ('<rsc_order first="food-clone" first-action="promote" then="address" then-action="start"/>', False),
        ('<rsc_order first="address" then="food-clone" then-action="promote"/><rsc_ticket rsc="address"/>', True),
        (sets("rsc_order", "", "disk food-clone"), True),
        (sets("rsc_order", "", "food-clone", "address"), False),
        (sets("rsc_order", "", "address", 'food-clone;action="promote"'), False),
    ],
)
def test_only_a_constraint_that_can_demote_food_is_a_dependency(xml, expected):
    _, elements = parse_xml(0, f"<xpath-query>{xml}</xpath-query>")
    assert has_dependency(elements, {"food", "food-clone"}) == expected
