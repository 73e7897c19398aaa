"""`foodctl restart` knows exactly which conditions the previous release could report."""

import json

import pytest
from compatibility.released import PREVIOUS_SAMPLE

from food.conditions.previous import PREVIOUS_CODES

pytestmark = pytest.mark.quick


def test_the_listed_codes_are_those_of_the_previous_release():
    released = json.loads((PREVIOUS_SAMPLE / "names.json").read_text())["conditions"]
    assert sorted(PREVIOUS_CODES) == sorted(released), "copy them from names.json to food/conditions/previous.py"
