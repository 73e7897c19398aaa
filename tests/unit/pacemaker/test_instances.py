"""The state of a resource on a node, as the CIB's operation history shows it."""

from xml.etree import ElementTree

import pytest
from support.paths import ROOT

from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import food_resources
from food.pacemaker.instances import Instance, instance

RESULTS = {0: Instance.UNPROMOTED, 190: Instance.UNPROMOTED, 8: Instance.PROMOTED, 191: Instance.PROMOTED}
RESULTS |= dict.fromkeys((1, 7, 9), Instance.STOPPED)


@pytest.mark.parametrize("code", RESULTS)
def test_the_last_monitor_decides_and_a_degraded_instance_runs(code):
    root = ElementTree.parse(ROOT / "tests/scores/2.xml").getroot()
    history = root.find(".//node_state[@uname='n2']//lrm_resource[@id='food']")
    ElementTree.SubElement(history, "lrm_rsc_op", {"operation": "monitor", "rc-code": str(code), "call-id": "999"})
    cib = Cib(root)
    assert instance(cib, food_resources(cib)[0], "n2") is RESULTS[code]
