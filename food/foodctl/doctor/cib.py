"""A read-only view of Pacemaker's CIB: cluster options, nodes, and resources with their inherited settings."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from xml.etree.ElementTree import Element

INFINITY = 1_000_000
PROMOTED = ("Promoted", "Master")
LEGACY_ROLES = {"Promoted": "Master", "Unpromoted": "Slave"}
NEW_ROLES_SCHEMA = (3, 7)  # older CIB schemas accept only the legacy names
# Pacemaker 3.0.2 has new names for these options. If both are set, the new one applies.
NEW_NAMES = {
    "stonith-enabled": "fencing-enabled",
    "stonith-action": "fencing-action",
    "stonith-timeout": "fencing-timeout",
    "stonith-watchdog-timeout": "fencing-watchdog-timeout",
}
UNITS_S = {"": 1.0, "s": 1.0, "sec": 1.0, "ms": 0.001, "msec": 0.001, "m": 60.0, "min": 60.0, "h": 3600.0, "hr": 3600.0}
ISO_DURATION = re.compile(r"p(?:(\d+)d)?(?:t(?:(\d+)h)?(?:(\d+)m)?(?:(\d+)s)?)?")
ISO_UNITS_S = (86_400, 3_600, 60, 1)


def is_true(value: str | None) -> bool:
    return (value or "").lower() in ("true", "yes", "y", "on", "1")


def is_false(value: str | None) -> bool:
    return (value or "").lower() in ("false", "no", "n", "off", "0")


def score(text: str | None) -> int:
    """Parse a Pacemaker score. Invalid text counts as 0, as in Pacemaker."""
    found = re.fullmatch(r"([+-]?)(INFINITY|\d{1,18})", (text or "").strip())
    if not found:
        return 0
    size = INFINITY if found[2] == "INFINITY" else min(int(found[2]), INFINITY)
    return -size if found[1] == "-" else size


def seconds(text: str | None) -> float:
    """Parse a duration such as 5, 5s, 500ms or PT1M30S into seconds. Invalid text counts as 0."""
    text = (text or "").strip().lower()
    if iso := ISO_DURATION.fullmatch(text):
        return sum(float(count or 0) * unit_s for count, unit_s in zip(iso.groups(), ISO_UNITS_S, strict=True))
    found = re.fullmatch(r"(-?\d+(?:\.\d+)?) *([a-z]*)", text)
    return float(found[1]) * UNITS_S.get(found[2], 0.0) if found else 0.0


@dataclass(frozen=True, repr=False)  # the parameters may contain passwords
class Resource:
    """A primitive resource, with the settings that it inherits from its template, group, clone and the defaults."""

    family: tuple[str, ...]  # its id, and then those of the group and the clone around it
    standard: str
    provider: str
    agent: str
    parameters: dict[str, str]
    meta: dict[str, tuple[str, str]]  # each value with the id of the resource that sets it; "" for rsc_defaults
    operations: list[dict[str, str]]
    clone: str  # "" if it is in none
    promotable: bool

    @property
    def id(self) -> str:
        return self.family[0]

    @property
    def top(self) -> str:
        """The ID of the outermost clone or group, or else the resource's own. Constraints should name this ID."""
        return self.family[-1]

    @property
    def is_disabled(self) -> bool:
        return self.option("target-role").lower() in ("stopped", "unpromoted", "slave")

    def option(self, name: str) -> str:
        return self.meta.get(name, ("", ""))[0]

    def monitors(self, promoted: bool) -> list[dict[str, str]]:
        """Return the recurring monitor operations of the promoted or unpromoted role, including disabled ones."""
        found = (one for one in self.operations if one.get("name") == "monitor" and seconds(one.get("interval")))
        return [one for one in found if (one.get("role") in PROMOTED) == promoted]

    def monitor_s(self, promoted: bool) -> float:
        """Return the interval of the role's first enabled monitor, or 0 if there is none."""
        enabled = (one for one in self.monitors(promoted) if not is_false(one.get("enabled")))
        return seconds(next(enabled, {}).get("interval"))


class Cib:
    def __init__(self, root: Element) -> None:
        self.root = root
        self._by_id = {element.get("id"): element for element in root.iterfind("configuration//*[@id]")}
        sets = root.findall("configuration/crm_config/cluster_property_set")
        self._options = self._merge_nvpairs(sets, first="cib-bootstrap-options")
        self.in_later_sets = self._merge_nvpairs(sets[1:]).keys()
        self.resources = list(self._resources(root.iterfind("configuration/resources/*"), []))
        self._referenced_ids = {
            tag.get("id", ""): [one.get("id", "") for one in tag] for tag in root.iterfind("configuration/tags/tag")
        }
        for one in root.iterfind("configuration/resources//primitive[@template]"):
            self._referenced_ids.setdefault(one.get("template", ""), []).append(one.get("id", ""))
        self.constraints = root.findall("configuration/constraints/*")
        self.levels = root.findall("configuration/fencing-topology/fencing-level")
        nodes = root.findall("configuration/nodes/node")
        self.names = {node.get("id", ""): node.get("uname", "") for node in nodes}  # by node id
        # Node attributes, by the node's name.
        self.permanent = {
            node.get("uname", ""): self._merge_nvpairs(node.findall("instance_attributes")) for node in nodes
        }
        self.transient = {
            state.get("uname", ""): self._merge_nvpairs(state.findall("transient_attributes/instance_attributes"))
            for state in root.iterfind("status/node_state")
        }

    def role_name(self, role: str) -> str:
        """Return the name for Promoted or Unpromoted that this CIB's schema accepts."""
        schema = re.fullmatch(r"pacemaker-(\d+)\.(\d+)", self.root.get("validate-with", ""))
        return LEGACY_ROLES[role] if schema and tuple(map(int, schema.groups())) < NEW_ROLES_SCHEMA else role

    def option_name(self, name: str) -> str:
        """Return the name that the CIB uses for a cluster option: its new `fencing-*` name if set, else `name`."""
        return NEW_NAMES[name] if NEW_NAMES.get(name) in self._options else name

    def option(self, name: str) -> str:
        return self._options.get(self.option_name(name), "")

    def attributes(self, node: str) -> dict[str, str]:
        """Return a node's attributes. Transient values override permanent ones."""
        return self.permanent.get(node, {}) | self.transient.get(node, {})

    def remote_nodes(self) -> set[str]:
        """Return the names of remote and guest nodes.

        Bundle nodes are omitted, because Pacemaker keeps other resources off them by itself.
        """
        found = {one.id for one in self.resources if (one.provider, one.agent) == ("pacemaker", "remote")}
        return found | {one.option("remote-node") for one in self.resources if one.option("remote-node")}

    def named(self, name: str) -> set[str]:
        """Return an ID from a constraint, plus its resources' IDs if it names a tag or a template."""
        return {name, *self._referenced_ids.get(name, ())}

    def _resolved(self, element: Element) -> Element:
        return self._by_id.get(element.get("id-ref"), element)

    def _merge_nvpairs(self, sets: Iterable[Element], first: str = "") -> dict[str, str]:
        """Merge nvpair sets into one dictionary, skipping sets that have a rule.

        The set with the ID `first` takes precedence, and then the set with the highest score.
        """
        found: dict[str, str] = {}
        for one in sorted(
            map(self._resolved, sets), key=lambda one: (one.get("id") != first, -score(one.get("score")))
        ):
            for pair in one.iterfind("nvpair") if one.find("rule") is None else ():
                source = self._resolved(pair)
                if source.get("value"):
                    found.setdefault(pair.get("name") or source.get("name", ""), source.get("value", ""))
        return found

    def _resources(self, elements: Iterable[Element], ancestors: list[Element]) -> Iterator[Resource]:
        for element in elements:
            if element.tag == "primitive":
                yield self._primitive(element, ancestors)
            elif element.tag in ("group", "clone", "master"):
                yield from self._resources(element, [element, *ancestors])

    def _primitive(self, element: Element, ancestors: list[Element]) -> Resource:
        template = self._by_id.get(element.get("template"))
        own = [element] if template is None else [element, template]
        defaults = self._merge_nvpairs(self.root.findall("configuration/rsc_defaults/meta_attributes"))
        meta = {name: (value, "") for name, value in defaults.items()}
        for source in reversed([*own, *ancestors]):
            owner = (element if source is template else source).get("id", "")
            meta |= {
                name: (value, owner) for name, value in self._merge_nvpairs(source.findall("meta_attributes")).items()
            }
        for_operations = self.root.findall("configuration/op_defaults/meta_attributes")
        clone = next((one for one in ancestors if one.tag != "group"), Element("none"))
        return Resource(
            family=tuple(one.get("id", "") for one in (element, *ancestors)),
            standard=own[-1].get("class", ""),
            provider=own[-1].get("provider", ""),
            agent=own[-1].get("type", ""),
            parameters=self._merge_nvpairs(found for source in own for found in source.iterfind("instance_attributes")),
            meta=meta,
            operations=[
                self._merge_nvpairs([*op.findall("meta_attributes"), *for_operations]) | op.attrib
                for source in own
                for op in source.iterfind("operations/op")
            ],
            clone=clone.get("id", ""),
            promotable=clone.tag == "master"
            or is_true(self._merge_nvpairs(clone.findall("meta_attributes")).get("promotable")),
        )
