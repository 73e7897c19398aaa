"""Ask Pacemaker's controller on the DC what it is doing."""

from __future__ import annotations

from xml.etree import ElementTree

from food.pacemaker import cli
from food.pacemaker.cib import Cib

DC_TIMEOUT_S = 5.0  # a DC that has just died never replies


def is_idle(cib: Cib) -> bool:
    """Ask the DC whether it is idle. The CIB shows an action only after it has begun."""
    if not (dc := cib.names.get(cib.root.get("dc-uuid", ""))):
        return False
    answer = ElementTree.fromstring(cli.run("crmadmin", "--status", dc, "--output-as=xml", timeout_s=DC_TIMEOUT_S))
    return any(element.get("state") == "S_IDLE" for element in answer.iter())
