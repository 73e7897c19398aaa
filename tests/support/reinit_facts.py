"""What Pacemaker tells `foodctl reinit`, for the tests that play Pacemaker's part."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from xml.etree import ElementTree

from food.pacemaker.cib import Cib
from food.pacemaker.facts.model import Facts

CIB = """<cib dc-uuid="n1" have-quorum="1"><configuration><crm_config/><nodes>{nodes}</nodes><resources>
<clone id="food-clone"><meta_attributes id="meta"><nvpair id="p" name="promotable" value="true"/></meta_attributes>
<primitive id="food" class="ocf" provider="food" type="food"><instance_attributes id="parameters">
<nvpair id="d" name="data_dir" value="{root}/data"/><nvpair id="r" name="run_dir" value="{root}/run"/>
</instance_attributes></primitive></clone></resources><constraints/></configuration><status>{states}</status></cib>"""
NODE = """<node id="{0}" uname="{0}"><instance_attributes id="{0}-attributes">
<nvpair id="{0}-standby" name="standby" value="{1}"/></instance_attributes></node>"""
STATE = """<node_state uname="{0}" in_ccm="true" crmd="online"><lrm><lrm_resources><lrm_resource id="food">
<lrm_rsc_op operation="{1}" rc-code="0" call-id="1"/></lrm_resource></lrm_resources></lrm></node_state>"""


def facts_on(local: str, root: Path, last_actions: Mapping[str, str], standby: Collection[str]) -> Facts:
    """Return the facts on the node `local`, whose directories `data` and `run` are in `root`."""
    nodes = "".join(NODE.format(node, node in standby) for node in last_actions)
    states = "".join(STATE.format(node, action) for node, action in last_actions.items())
    cib = Cib(ElementTree.fromstring(CIB.format(nodes=nodes, states=states, root=root)))
    corosync = {f"nodelist.node.{place}.name": node for place, node in enumerate(last_actions)}
    return Facts(cib, corosync | {"nodelist.local_node_pos": str([*last_actions].index(local))}, (), 0.0, "1.0")
