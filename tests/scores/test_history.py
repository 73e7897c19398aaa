"""The guardian's query for whether Pacemaker already knows of a death, run by the real cibadmin on a saved CIB."""

import os
import subprocess
import xml.etree.ElementTree as ET

import pytest
from scores.scheduler import SAVED

from food.pacemaker.tools import Instance, get_history, parse_history

DIED = 1_800_000_000


@pytest.mark.parametrize(
    ("entry", "operation", "status", "at", "unreported"),
    [
        ("last_0", "start", 0, DIED - 9, True),
        ("last_0", "stop", 193, DIED, False),
        ("last_0", "monitor", 7, DIED, False),
        ("last_failure_0", "monitor", 7, DIED, False),
        ("last_failure_0", "monitor", 7, DIED - 1, True),
        ("last_failure_0", "monitor", 8, DIED, True),
        ("last_failure_0", "monitor", 190, DIED, True),
        ("last_failure_0", "monitor", 191, DIED, True),
    ],
)
def test_death_is_reported_only_while_pacemaker_considers_food_healthy(
    entry, operation, status, at, unreported, tmp_path
):
    cib = ET.parse(SAVED / "2.xml")
    history = cib.find(".//node_state[@uname='n2']//lrm_resource[@id='food']")
    history[:] = [one for one in history if one.get("id") != f"food_{entry}"]
    fields = {"id": f"food_{entry}", "operation": operation, "rc-code": str(status), "last-rc-change": str(at)}
    ET.SubElement(history, "lrm_rsc_op", fields)
    cib.write(tmp_path / "cib.xml")
    environment = {**os.environ, "CIB_file": str(tmp_path / "cib.xml")}
    done = subprocess.run(get_history(Instance("food", "n2"), DIED), env=environment, capture_output=True, check=False)
    assert parse_history(done.returncode, "") == (True, unreported)
