"""Find out from the CIB whether food's Promoted role depends on a ticket or on another resource.

Pacemaker demotes such a role without any ban, and may then promote no node. This module does no I/O.
"""

from food.pacemaker.tools import Argv, Element, Fields, Instance
from food.shared.cluster.cluster_options import INFINITY, is_false, score

Sets = list[tuple[Fields, list[str]]]  # a constraint's resource sets, each with its members

SECTIONS = ("constraints", "tags", "resources//primitive[@template]", "resources/clone/group")


def get_constraints(instance: Instance) -> Argv:
    return ["cibadmin", "--query", "--xpath", " | ".join(f"/cib/configuration/{section}" for section in SECTIONS)]


def has_dependency(elements: list[Element], own_ids: set[str]) -> bool:
    """Return whether a mandatory constraint makes one of `own_ids`, the resource and its clone, depend on anything."""
    names = _with_aliases(elements, own_ids)
    if any(fields.get("id") in own_ids and ancestors[-1][0] == "group" for _, fields, ancestors in elements[1:]):
        return True  # a group is a set of constraints
    sets: dict[str, Sets] = {}  # by constraint
    for tag, fields, ancestors in elements:
        if tag == "resource_set":
            sets.setdefault(ancestors[-1][1].get("id", ""), []).append((fields, []))
        elif tag == "resource_ref":
            sets[ancestors[-2][1].get("id", "")][-1][1].append(fields.get("id", ""))
    # What is ordered only before the promote, such as an address, moves with the role, unless it needs a ticket.
    actions = ("start", "promote") if any(tag == "rsc_ticket" for tag, _, _ in elements) else ("start",)
    dependents = (_dependents(tag, fields, sets.get(fields.get("id", ""), []), actions) for tag, fields, _ in elements)
    return not all(map(names.isdisjoint, dependents))


def _with_aliases(elements: list[Element], own_ids: set[str]) -> set[str]:
    """Return the IDs together with those of their template and their tags, which a constraint may name instead."""
    own_primitives = (fields for tag, fields, _ in elements if tag == "primitive" and fields.get("id") in own_ids)
    names = own_ids | {fields["template"] for fields in own_primitives if "template" in fields}
    references = (ancestors for tag, fields, ancestors in elements if tag == "obj_ref" and fields.get("id") in names)
    return names | {ancestors[-1][1].get("id", "") for ancestors in references}


def _dependents(tag: str, fields: Fields, sets: Sets, actions: tuple[str, ...]) -> set[str]:
    """Return the resources that an element, if it is a mandatory constraint, can stop or demote.

    An order counts only if it delays one of `actions`.
    """
    if tag == "rsc_ticket":
        return {fields.get("rsc", ""), *(name for _, names in sets for name in names)}
    if tag == "rsc_colocation" and abs(score(fields.get("score"))) == INFINITY:
        return {fields.get("rsc", ""), *_followers(sets[::-1])}  # here, each set depends on the next one
    is_optional = fields.get("kind", "Mandatory") != "Mandatory" or fields.get("score") == "0"
    if tag != "rsc_order" or is_optional:
        return set()
    if not sets and fields.get("then-action", fields.get("first-action", "start")) in actions:
        return {fields.get("then", "")}
    delayed = {name for options, names in sets if options.get("action", "start") in actions for name in names}
    return delayed & _followers(sets)


def _followers(sets: Sets) -> set[str]:
    """Return the members that depend on an earlier set, or on an earlier member of a sequential set."""
    if not sets:
        return set()
    (options, first_names), *others = sets
    followers = {name for _, names in others for name in names}
    return followers if is_false(options.get("sequential")) else followers | {*first_names[1:]}
