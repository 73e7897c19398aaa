"""A read-only view of Pacemaker's CIB: cluster options, nodes, and resources with their inherited settings."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from xml.etree.ElementTree import Element

from food.shared.cluster.cluster_options import INFINITY as INFINITY
from food.shared.cluster.cluster_options import PACEMAKER_3_0_0, ClusterOptions, NvSet, by_precedence
from food.shared.cluster.cluster_options import PROMOTED as PROMOTED
from food.shared.cluster.cluster_options import is_false as is_false
from food.shared.cluster.cluster_options import is_true as is_true
from food.shared.cluster.cluster_options import score as score

LEGACY_ROLES = {"Promoted": "Master", "Unpromoted": "Slave"}
NEW_ROLES_SCHEMA = (3, 7)  # older CIB schemas accept only the legacy names
NO_POWEROFF_SCHEMA = (4, 0)  # stonith-action=poweroff means "off" only in older schemas
# Pacemaker drops a fraction, and compares only the beginning of a unit: "1.5minutes" is 60 s.
DURATION = re.compile(r"\s*([+-]?\d+)[\d.]*\s*(?:(ms|us|s|m|h).*)?", re.IGNORECASE)
UNITS_S = {"": 1.0, "s": 1.0, "ms": 0.001, "us": 0.000_001, "m": 60.0, "h": 3600.0}
ISO_DURATION = re.compile(r"P(?:(\d+)W)?(?:(\d+)D)?T?(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)S)?")
ISO_UNITS_S = (604_800, 86_400, 3_600, 60, 1)
CASELESS_OPTIONS = ("no-quorum-policy", "node-health-strategy")


def seconds(text: str | None) -> float:
    """Parse a duration such as 5, 5s, 500ms or PT1M30S into seconds. Invalid text counts as 0."""
    if iso := ISO_DURATION.fullmatch(text or ""):
        return sum(float(count or 0) * unit_s for count, unit_s in zip(iso.groups(), ISO_UNITS_S, strict=True))
    match = DURATION.fullmatch(text or "")
    return float(match[1]) * UNITS_S[(match[2] or "").lower()] if match else 0.0


def resource_id(instance: Element) -> str:
    """Return the ID of the resource that an element is about, without the number of a clone's instance."""
    return instance.get("id", "").partition(":")[0]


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
    feature_set: tuple[int, ...] = ()  # of the Pacemaker that reads these settings

    @property
    def id(self) -> str:
        return self.family[0]

    @property
    def top(self) -> str:
        """The ID of the outermost clone or group, or else the resource's own. Constraints should name this ID."""
        return self.family[-1]

    @property
    def score_attribute(self) -> str:
        """The name of the node attribute that holds the resource's promotion score."""
        return f"master-{self.id}"

    @property
    def is_disabled(self) -> bool:
        return self.option("target-role").lower() in ("stopped", "unpromoted", "slave")

    @property
    def migration_threshold(self) -> int:
        """The fail count that keeps the resource off a node."""
        threshold = score(self.option("migration-threshold"))
        if threshold < 0:
            return 1 if self.feature_set < PACEMAKER_3_0_0 else INFINITY
        return threshold or INFINITY

    def unmanaged_by(self) -> Iterator[tuple[str, str]]:
        """Yield the name and default of each meta attribute that keeps Pacemaker from managing the resource."""
        managed = self.meta.get("is-managed", ("true", ""))[0]
        if not is_true(managed) and managed.lower() != "default":  # an invalid value counts as false
            yield "is-managed", "true"
        if is_true(self.option("maintenance")):
            yield "maintenance", "false"

    def option(self, name: str) -> str:
        return self.meta.get(name, ("", ""))[0]

    def monitors(self, promoted: bool) -> list[dict[str, str]]:
        """Return the recurring monitor operations of the promoted or unpromoted role, including disabled ones."""
        recurring = (op for op in self.operations if op.get("name") == "monitor" and seconds(op.get("interval")))
        return [op for op in recurring if (op.get("role") in PROMOTED) == promoted]

    def monitor_s(self, promoted: bool) -> float:
        """Return the interval of the role's first enabled monitor, or 0 if there is none."""
        enabled = (op for op in self.monitors(promoted) if not is_false(op.get("enabled")))
        return seconds(next(enabled, {}).get("interval"))


class Cib:
    def __init__(self, root: Element) -> None:
        self.root = root
        schema = re.fullmatch(r"pacemaker-(\d+)\.(\d+)", root.get("validate-with", ""))
        self._schema = tuple(map(int, schema.groups())) if schema else ()
        self._by_id = {element.get("id"): element for element in root.iterfind("configuration//*[@id]")}
        sets = root.findall("configuration/crm_config/cluster_property_set")
        self.options = ClusterOptions(root.get("crm_feature_set", ""), [*map(self._nvset, sets)])
        self.resources = list(self._resources(root.iterfind("configuration/resources/*"), []))
        self._referenced_ids = {
            tag.get("id", ""): [one.get("id", "") for one in tag] for tag in root.iterfind("configuration/tags/tag")
        }
        for primitive in root.iterfind("configuration/resources//primitive[@template]"):
            self._referenced_ids.setdefault(primitive.get("template", ""), []).append(primitive.get("id", ""))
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
        return LEGACY_ROLES[role] if self._schema and self._schema < NEW_ROLES_SCHEMA else role

    def option(self, name: str) -> str:
        """Return a cluster option's value as Pacemaker understands it, or "" if its default applies."""
        value = self.options.get(name)
        if value is None:
            return ""
        if name == "stonith-watchdog-timeout":  # any invalid text, such as "auto" or "off", acts as a negative value
            return value if DURATION.fullmatch(value) else "-1"
        if value == "poweroff" and self._schema >= NO_POWEROFF_SCHEMA:
            return ""
        if name.endswith(("-delay", "-timeout")) and seconds(value) < 0:
            return ""
        return value.lower() if name in CASELESS_OPTIONS else value

    def attributes(self, node: str) -> dict[str, str]:
        """Return a node's attributes. Transient values override permanent ones."""
        return self.permanent.get(node, {}) | self.transient.get(node, {})

    def instance_attributes(self, element: Element) -> dict[str, str]:
        return self._merge_nvpairs(element.findall("instance_attributes"))

    def remote_nodes(self) -> set[str]:
        """Return the names of remote and guest nodes.

        Bundle nodes are omitted, because Pacemaker keeps other resources off them by itself.
        """
        remotes = {one.id for one in self.resources if (one.provider, one.agent) == ("pacemaker", "remote")}
        guests = {name for resource in self.resources if (name := resource.option("remote-node"))}
        return remotes | guests

    def element(self, name: str) -> Element:
        """Return the element of the configuration with this ID, or an empty one."""
        return self._by_id.get(name, Element("none"))

    def named(self, name: str) -> set[str]:
        """Return an ID from a constraint, plus its resources' IDs if it names a tag or a template."""
        return {name, *self._referenced_ids.get(name, ())}

    def _resolved(self, element: Element) -> Element:
        return self._by_id.get(element.get("id-ref"), element)

    def _nvset(self, element: Element) -> NvSet:
        element = self._resolved(element)
        nvset = NvSet(element.attrib, has_rule=element.find("rule") is not None)
        for pair in element.iterfind("nvpair"):
            nvset.add(self._resolved(pair).attrib | pair.attrib)
        return nvset

    def _merge_nvpairs(self, sets: Iterable[Element]) -> dict[str, str]:
        """Merge nvpair sets into one dictionary, skipping sets that have a rule."""
        merged: dict[str, str] = {}
        for nvset in by_precedence([*map(self._nvset, sets)]):
            if not nvset.has_rule:
                merged = nvset.values | merged
        return merged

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
        parameters: dict[str, str] = {}
        for source in reversed([*own, *ancestors, *self.root.findall("configuration/rsc_defaults")]):
            parameters |= self._merge_nvpairs(source.findall("instance_attributes"))
        for_operations = self._merge_nvpairs(self.root.findall("configuration/op_defaults/meta_attributes"))
        clone = next((ancestor for ancestor in ancestors if ancestor.tag != "group"), Element("none"))
        return Resource(
            family=tuple(part.get("id", "") for part in (element, *ancestors)),
            standard=own[-1].get("class", ""),
            provider=own[-1].get("provider", ""),
            agent=own[-1].get("type", ""),
            parameters={name: value for name, value in parameters.items() if value},
            meta=meta,
            operations=[
                for_operations | self._merge_nvpairs(op.findall("meta_attributes")) | op.attrib
                for source in own
                for op in source.iterfind("operations/op")
            ],
            clone=clone.get("id", ""),
            promotable=clone.tag == "master"
            or is_true(self._merge_nvpairs(clone.findall("meta_attributes")).get("promotable")),
            feature_set=self.options.feature_set,
        )
