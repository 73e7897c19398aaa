"""Command lines and output parsers for two queries of a peer check (food/guardian/controllers/peer_check.py).

They read the node's state in the CIB, and Corosync's membership. This module does no I/O.
"""

from __future__ import annotations

from food.pacemaker.tools import EXIT_NO_SUCH, EXIT_OK, Argv, Instance, parse_xml_tree, xpath_literal
from food.shared.cluster.cluster_options import NEW_NAMES, ClusterOptions, NvSet, is_false, is_true
from food.shared.cluster.cmap import parse_cmap
from food.shared.cluster.pause_threshold import CMAP_PREFIXES, pause_threshold_ms

TYPE_CHECKING = False
if TYPE_CHECKING:
    from xml.etree.ElementTree import Element

FENCING_ENABLED, MAINTENANCE = "stonith-enabled", "maintenance-mode"
OPTION_NAMES = (FENCING_ENABLED, NEW_NAMES[FENCING_ENABLED], MAINTENANCE)
OCF_NOT_INSTALLED, OCF_NOT_RUNNING = "5", "7"  # an agent's exit status, as the CIB shows it
SUCCESSFUL_STOP = ("stop", "0", "0")  # operation, rc-code and op-status


# The CIB


class NodeState:
    """A node's status in the CIB, and the cluster options that decide whether it would be fenced."""

    def __init__(self, elements: list[Element]) -> None:
        """Interpret the elements that the query `get_node_state` selects."""
        self.attributes: dict[str, str] = {}  # the selected node attributes and cluster options, by name
        self._operations: dict[str, dict[str, str]] = {}  # the selected entries of the operation history, by ID
        state: dict[str, str] = {}
        has_history = False  # whether there is an <lrm> element, even an empty one
        for element in elements:
            tag, fields = element.tag, element.attrib
            if tag == "node_state":
                state = fields
            elif tag == "nvpair":
                self.attributes[fields.get("name", "")] = fields.get("value", "")
            elif tag == "lrm":
                has_history = True
            elif tag == "lrm_rsc_op":
                self._operations[fields.get("id", "")] = fields
        self.options = _cluster_options(elements)
        self.id = state.get("id", "")  # Corosync's node ID
        # Since Pacemaker 2.1.7 `in_ccm` and `crmd` are times, and 0 while the node is away.
        self.lost = state.get("in_ccm") in ("false", "0")  # it is not in Corosync's membership
        offline = state.get("crmd") in ("offline", "0")
        # The node left on purpose, so its last probe's result still counts: see `_probe_status`.
        self.shut_down_or_fenced = state.get("expected") == "down" and offline
        # Only fencing erases the history. The node's Corosync may be back by the time that the fencing is reported.
        self.was_fenced = state.get("expected") == "down" and (offline or self.lost) and not has_history
        self.online = not self.lost and state.get("join") == "member" and not offline

    @property
    def fencing_disabled(self) -> bool:
        """Whether fencing is off, or is off while some rule applies."""
        values = [self.options.get(FENCING_ENABLED), *self.options.overrides_by_rule(FENCING_ENABLED).values()]
        return any(map(is_false, values))

    @property
    def fencing_remedy(self) -> str:
        """The command that turns fencing on, or that shows the rule which turns it off."""
        if any(map(is_false, self.options.overrides_by_rule(FENCING_ENABLED).values())):
            return "remove the rule that disables it, which cibadmin --query --scope crm_config shows"
        return self.options.command(FENCING_ENABLED, "true")

    @property
    def maintenance(self) -> bool:
        """Whether the cluster is in maintenance mode. If a rule causes that, crm_mon shows the clone as unmanaged."""
        return is_true(self.options.get(MAINTENANCE))

    def last_operation_stamp(self, resource: str) -> tuple[int, int] | None:
        """Return (completion time, call ID) of the resource's last operation on this node, or None.

        Both values come from that node, and increase together.
        """
        operation = self._operations.get(f"{resource}_last_0", {})
        try:
            return int(operation["last-rc-change"]), int(operation["call-id"])
        except (KeyError, ValueError):
            return None

    def has_stopped(self, resource: str) -> bool:
        """Return whether Pacemaker knows that the resource's instance on this node has terminated.

        That is so if the last operation was a successful stop. A probe that returned "not running" also counts, but
        only while the node is online, or after it was shut down cleanly or fenced. Such a probe may be the only
        evidence in maintenance mode, where Pacemaker neither fences a node nor starts anything there.
        """
        return self._last_operation(resource) == SUCCESSFUL_STOP or self._probe_status(resource) == OCF_NOT_RUNNING

    def probe_found_stopped(self, resource: str) -> bool:
        """Return whether a probe found the resource stopped or not installed here, or Pacemaker skips its probe.

        A probe counts as skipped if the node is online and has operations of other resources only. A node that has just
        joined has no operations at all yet, whatever runs there.
        """
        if self._probe_status(resource) in (OCF_NOT_RUNNING, OCF_NOT_INSTALLED):
            return True
        operation, _, _ = self._last_operation(resource)
        return self.online and not operation and bool(self._operations)

    def _probe_status(self, resource: str) -> str:
        """Return the OCF exit status of the resource's last operation if that was a probe, else "".

        The result is also "" unless the node is online, or was shut down cleanly or fenced.
        """
        operation, code, _ = self._last_operation(resource)
        return code if operation == "monitor" and (self.online or self.shut_down_or_fenced) else ""

    def _last_operation(self, resource: str) -> tuple[str, str, str]:
        """Return (operation, rc-code, op-status) of the resource's last operation, excluding recurring monitors."""
        operation = self._operations.get(f"{resource}_last_0", {})
        return operation.get("operation", ""), operation.get("rc-code", ""), operation.get("op-status", "")


def _cluster_options(elements: list[Element]) -> ClusterOptions:
    """Collect the cluster options from a flat list, in which each set is followed by its rule and its nvpairs."""
    feature_set, sets = "", list[NvSet]()
    for element in elements:
        tag, fields = element.tag, element.attrib
        if tag == "cib":
            feature_set = fields.get("crm_feature_set", "")
        elif tag == "cluster_property_set":
            sets.append(NvSet(fields))
        elif sets and tag == "rule":
            sets[-1].has_rule = True
        elif sets and tag == "nvpair" and fields.get("name") in OPTION_NAMES:
            sets[-1].add(fields)
    return ClusterOptions(feature_set, sets)


def get_node_state(instance: Instance, node: str) -> Argv:
    """Return the cibadmin command that reads a node's status and the fencing options in one atomic query.

    It selects single elements, because a node's full status takes more than a kilobyte per resource.
    """
    state, resource = f"/cib/status/node_state[@uname={xpath_literal(node)}]", instance.resource
    options = " or ".join(f"@name='{name}'" for name in OPTION_NAMES)
    sets = "/cib/configuration/crm_config/cluster_property_set"
    paths = (
        "/cib",  # for its feature set
        state,
        f"{state}/transient_attributes/*/nvpair[@name={xpath_literal(f'{resource}-store')}]",
        f"{state}/transient_attributes/*/nvpair[@name={xpath_literal(f'{resource}-ended')}]",
        f"{state}/lrm",
        f"{state}/lrm/*/*/lrm_rsc_op[@id={xpath_literal(f'{resource}_last_0')}]",
        f"({state}/lrm/*/*/lrm_rsc_op)[1]",  # shows whether the node has any operation history
        sets,
        f"{sets}/rule",
        f"{sets}/nvpair[{options}]",
    )
    return ["cibadmin", "--query", "--no-children", "--xpath", " | ".join(paths)]


def parse_node_state(status: int, output: str) -> tuple[bool, NodeState | None]:
    if status == EXIT_NO_SUCH:
        return True, NodeState([])
    succeeded, root = parse_xml_tree(status, output)
    return succeeded, None if root is None else NodeState([*root.iter()])


# Corosync

MEMBERS, COROSYNC_2_MEMBERS = "runtime.members.", "runtime.totem.pg.mrp.srp.members."


class CorosyncMembership:
    """Corosync's runtime membership. Unlike the copy in the CIB, it cannot be replaced by an older version."""

    def __init__(self, values: dict[str, str]) -> None:
        self._values = values

    def has_lost(self, state: NodeState) -> bool:
        """Return whether Corosync has lost the node. Use the CIB's view if Corosync has not seen it since starting."""
        status = self._values.get(f"{MEMBERS}{state.id}.status")
        return status == "left" if status else state.lost

    def join_count(self, state: NodeState) -> int | None:
        count = self._values.get(f"{MEMBERS}{state.id}.join_count", "")
        return int(count) if count.isdecimal() else None

    def pause_threshold_s(self) -> float | None:
        """Return how many seconds this machine can be paused without the risk of having been fenced meanwhile.

        After a longer pause, Corosync on the other nodes may have declared it lost (protocol.md, T9). Return None
        if Corosync's timeouts are unknown.
        """
        threshold_ms = pause_threshold_ms(self._values)
        return None if threshold_ms is None else threshold_ms / 1000


def get_membership(instance: Instance, node: str) -> Argv:
    return ["corosync-cmapctl", MEMBERS, COROSYNC_2_MEMBERS, *CMAP_PREFIXES]


def parse_membership(status: int, output: str) -> tuple[bool, CorosyncMembership]:
    """Parse lines such as `runtime.members.2.join_count (u32) = 1`. A failed query yields an empty membership."""
    text = output.replace(COROSYNC_2_MEMBERS, MEMBERS) if status == EXIT_OK else ""
    return True, CorosyncMembership(parse_cmap(text))
