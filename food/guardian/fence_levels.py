"""Detect fencing levels in which only the fence gate is left, so that Pacemaker cannot fence the node.

pcs removes a deleted device from the levels, and does not add its replacement. Without the gate, no level would be
left, and Pacemaker would use the new device.
"""

from __future__ import annotations

from food.conditions.catalog import Code, Condition
from food.guardian.pacemaker import Element, xpath_literal

GATE_AGENT = "fence_food_gate"


def paths(node: str) -> tuple[str, ...]:
    """Return the XPath expressions that select the node's fencing levels and all fence devices."""
    return (
        f"/cib/configuration/fencing-topology/fencing-level[@target={xpath_literal(node)}]",
        "/cib/configuration/resources//primitive[@class='stonith' or @template]",  # a template holds the class
    )


def conditions(node: str, elements: list[Element]) -> list[Condition]:
    """Return the health conditions that follow from the elements that `paths` has selected."""
    agents = {fields.get("id"): fields.get("type", "") for tag, fields, _ in elements if tag == "primitive"}
    levels = [fields.get("devices", "").split(",") for tag, fields, _ in elements if tag == "fencing-level"]
    agents_by_level = [{agents.get(device) for device in level} for level in levels]
    has_gate = any(GATE_AGENT in level for level in agents_by_level)
    # A level succeeds only if all its devices do. The gate never does, nor does a device that has been deleted.
    can_succeed = any(not level & {GATE_AGENT, None} for level in agents_by_level)
    return [Code.GATE_WITHOUT_DEVICE(node=node)] if has_gate and not can_succeed else []
