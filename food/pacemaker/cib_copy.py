"""Prepare a copy of the CIB for crm_simulate."""

from xml.etree.ElementTree import Element, SubElement

# crm_simulate aborts on a CIB whose feature set is newer than its own, and ignores the fail counts of a CIB that names
# none. Every Pacemaker from 2.1 on accepts this one.
FEATURE_SET = "3.10.0"


def drop_unchecked_digests(root: Element) -> None:
    """Remove the restart digests of demote and stop operations from the history in a copy of the CIB.

    Pacemaker does not compare them with the parameters, so they may be outdated. crm_simulate keeps the digest when it
    overwrites such an entry with a start or promote, and would then plan a restart in every transition.
    """
    for entry in root.iter("lrm_rsc_op"):
        if entry.get("operation") in ("demote", "stop"):
            entry.attrib.pop("op-restart-digest", None)


def set_attribute(root: Element, node: str, name: str, value: str) -> None:
    """Set a permanent node attribute in a copy of the CIB, replacing any existing value.

    It is permanent because a node that is down has no transient attributes.
    """
    own = [
        one for one in (*root.iterfind("configuration/nodes/*"), *root.iter("node_state")) if one.get("uname") == node
    ]
    for pairs in (pairs for element in own for pairs in element.iter("instance_attributes")):
        pairs[:] = [pair for pair in pairs if pair.get("name") != name]
    if own and own[0].tag == "node":
        unique = f"doctor-{own[0].get('id')}-{len(own[0])}"
        pairs = SubElement(own[0], "instance_attributes", id=unique)
        SubElement(pairs, "nvpair", id=f"{unique}-value", name=name, value=value)
