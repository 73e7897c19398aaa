"""Arbitrary text in food's node attributes reaches the other node's CIB through the real attribute manager."""

import pytest
from support.arbitrary_text import arbitrary_text, attributes_for
from support.long import SEED
from support.marks import only_long

from food.pacemaker import tools

pytestmark = [pytest.mark.cluster, only_long]


def test_escaped_text_arrives_unchanged(settled_pair):
    lab, instance = settled_pair.lab, tools.Instance("food", "n1")

    def read():
        done = lab.run("n2", tools.get_attribute(instance, "sample"), check=False)
        return tools.parse_attribute(done.returncode, done.stdout)[1]

    refused = lab.run("n1", tools.set_attribute(instance, "sample", "\u201cdebug\u201d"), check=False)
    assert refused.returncode == 64, "the stand-ins of attrd_updater refuse in the same way"
    try:
        for seed in range(SEED, SEED + 16):
            value = attributes_for(arbitrary_text(seed))["food-state"]
            lab.run("n1", tools.set_attribute(instance, "sample", value))
            settled_pair.wait(lambda value=value: read() == value, f"the text of seed {seed}")
    finally:
        lab.run("n1", tools.delete_attribute(instance, "sample"))
