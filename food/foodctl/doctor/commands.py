"""Build the shell commands that the doctor suggests as remedies.

They use pcs if it is installed, and otherwise Pacemaker's own tools, which also work alongside crmsh. Each command has
the same effect on whichever node it is run.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from food.foodctl.doctor.cib import Cib, Resource

# pcs reads these from the agent's metadata. Without pcs, the command must spell them out.
TIMEOUTS_S = {"start": 60, "stop": 30, "promote": 30, "demote": 30}
MONITORS_S = {"Promoted": 10, "Unpromoted": 11}


def pcs(*arguments: str) -> str:
    return shlex.join(["pcs", *arguments])


def join_commands(*commands: str) -> str:
    return " && ".join(commands)


def crm_resource(resource: str, *arguments: str) -> str:
    return shlex.join(["crm_resource", "--resource", resource, *arguments])


def modify(xml: str) -> str:
    """Return a cibadmin command that merges the XML into the CIB element named by its outermost tag."""
    return shlex.join(["cibadmin", "--modify", "--xml-text", xml])


def _nvset_xml(tag: str, owner: str, name: str, value: str) -> str:
    """Return the XML of an attribute set of the type `tag` that holds one nvpair."""
    return f'<{tag} id="{owner}-{tag}"><nvpair id="{owner}-{name}" name="{name}" value="{value}"/></{tag}>'


def _change(name: str, value: str) -> tuple[str, ...]:
    """Return the crm_resource arguments that set a parameter, or delete it if the value is empty."""
    return ("--set-parameter", name, "--parameter-value", value) if value else ("--delete-parameter", name)


class Commands(NamedTuple):
    """A builder of shell commands for one cluster. Passing an empty value builds a command that unsets the setting."""

    cib: Cib
    has_pcs: bool

    def only_pcs(self, *commands: str) -> str:
        """Join pcs commands with `&&`, or return "" if pcs is not installed.

        This is for changes that no other tool offers, so the doctor's advice must also describe the change in words.
        """
        return join_commands(*commands) if self.has_pcs else ""

    def _pcs_or_plain(self, arguments: Sequence[str], *plain: str) -> str:
        """Return the pcs command with these arguments if pcs is installed, and otherwise the `plain` commands."""
        return pcs(*arguments) if self.has_pcs else join_commands(*plain)

    # The cluster and its nodes

    def option(self, name: str, value: str) -> str:
        """Return the command that sets a cluster option."""
        return self.cib.options.command(name, value, has_pcs=self.has_pcs)

    def begin_standby(self, node: str) -> str:
        plain = shlex.join(["crm_attribute", "--node", node, "--name", "standby", "--update", "on"])
        return self._pcs_or_plain(("node", "standby", node, "--wait"), plain, "crm_resource --wait")

    def end_mode(self, node: str, mode: str) -> str:
        """Return the command that takes a node out of "standby" or "maintenance" mode.

        pcs cannot end a mode that was set to last until the node's reboot.
        """
        plain = shlex.join(["crm_attribute", "--node", node, "--name", mode, "--delete"])
        if mode in self.cib.transient.get(node, {}):
            return f"{plain} --lifetime reboot"
        return self._pcs_or_plain(("node", f"un{mode}", node), plain)

    def confirm_fencing(self, node: str) -> str:
        return self._pcs_or_plain(("stonith", "confirm", node), shlex.join(["stonith_admin", "--confirm", node]))

    def unblock_quorum(self, absent: str) -> str:
        cancel = "corosync-cmapctl -s quorum.cancel_wait_for_all u8 1"
        return self._pcs_or_plain(("quorum", "unblock"), self.confirm_fencing(absent), cancel)

    def expect_votes(self, votes: int) -> str:
        return self._pcs_or_plain(("quorum", "expected-votes", str(votes)), f"corosync-quorumtool -e {votes}")

    # Resources

    def _monitor(self, resource: str, role: str, interval_s: int) -> str:
        name, role = f"{resource}-monitor-{interval_s}s", self.cib.role_name(role)
        return f'<op id="{name}" name="monitor" interval="{interval_s}s" timeout="20s" role="{role}"/>'

    def create_food(self) -> str:
        timed = (f'<op id="food-{op}" name="{op}" interval="0s" timeout="{time}s"/>' for op, time in TIMEOUTS_S.items())
        operations = "".join([*timed, *(self._monitor("food", *monitor) for monitor in MONITORS_S.items())])
        clone = (
            f'<resources><clone id="food-clone">{_nvset_xml("meta_attributes", "food-clone", "promotable", "true")}'
            f'<primitive id="food" class="ocf" provider="food" type="food"><operations>{operations}</operations>'
            "</primitive></clone></resources>"
        )
        return self._pcs_or_plain(("resource", "create", "food", "ocf:food:food", "promotable"), modify(clone))

    def meta(self, owner: str, name: str, value: str) -> str:
        """Return the command that sets a meta attribute on the resource, group or clone `owner`."""
        plain = crm_resource(owner, "--meta", *_change(name, value))
        return self._pcs_or_plain(("resource", "meta", owner, f"{name}={value}"), plain)

    def unset_meta(self, resource: Resource, name: str, default: str) -> str:
        """Return the command that resets a meta attribute of the resource to its default.

        A value from rsc_defaults may be meant for other resources, so it is overridden instead of removed.
        """
        owner = resource.meta[name][1]
        return self.meta(owner, name, "") if owner else self.meta(resource.top, name, default)

    def parameters(self, resource: Resource, **values: str) -> str:
        """Return the command that sets parameters of a resource or a fence device."""
        kind = "stonith" if resource.standard == "stonith" else "resource"
        plain = (crm_resource(resource.id, *_change(name, value)) for name, value in values.items())
        return self._pcs_or_plain((kind, "update", resource.id, *map("=".join, values.items())), *plain)

    def add_monitor(self, resource: str, role: str, interval_s: int) -> str:
        arguments = ("monitor", f"interval={interval_s}s", "timeout=20s", f"role={role}")
        monitor = self._monitor(resource, role, interval_s)
        xml = f'<primitive id="{resource}"><operations>{monitor}</operations></primitive>'
        return self._pcs_or_plain(("resource", "op", "add", resource, *arguments), modify(xml))

    def restart(self, resource: str, node: str) -> str:
        plain = crm_resource(resource, "--restart", "--node", node)
        return self._pcs_or_plain(("resource", "restart", resource, node), plain)

    def cleanup(self, resource: str, node: str) -> str:
        plain = crm_resource(resource, "--cleanup", "--node", node)
        return self._pcs_or_plain(("resource", "cleanup", resource, f"node={node}"), plain)

    def clear(self, resource: str) -> str:
        return self._pcs_or_plain(("resource", "clear", resource), crm_resource(resource, "--clear"))

    def delete(self, tag: str, name: str) -> str:
        """Return the command that deletes an operation or a constraint, given its XML tag and ID."""
        arguments = ("resource", "op") if tag == "op" else ("constraint",)
        plain = shlex.join(["cibadmin", "--delete", "--xml-text", f'<{tag} id="{name}"/>'])
        return self._pcs_or_plain((*arguments, "delete", name), plain)

    def allow(self, resource: str, node: str) -> str:
        """Return the command that lets a resource run on a node, through a location constraint with the score 0."""
        xml = f'<constraints><rsc_location id="{resource}-on-{node}" rsc="{resource}" node="{node}" score="0"/>'
        return self._pcs_or_plain(
            ("constraint", "location", resource, "prefers", f"{node}=0"), modify(f"{xml}</constraints>")
        )

    def keep_on_cluster_nodes(self, resource: str) -> str:
        # Not with pcs: 0.11.5 accepts a rule only as several words, which 0.12 deprecates.
        name = f"{resource}-on-cluster-nodes"
        xml = (
            f'<constraints><rsc_location id="{name}" rsc="{resource}" resource-discovery="never">'
            f'<rule id="{name}-rule" score="-INFINITY"><expression id="{name}-kind" attribute="#kind" operation="ne" '
            'value="cluster"/></rule></rsc_location></constraints>'
        )
        return modify(xml)

    # Fencing

    def create_device(self, node: str) -> str:
        """Return a command template, with placeholders in capitals, that creates a fence device for the node."""
        hosts = _nvset_xml("instance_attributes", "NAME", "pcmk_host_list", node)
        xml = f'<resources><primitive id="NAME" class="stonith" type="AGENT">{hosts}</primitive></resources>'
        option = crm_resource("NAME", *_change("OPTION", "VALUE"))
        arguments = ("stonith", "create", "NAME", "AGENT", f"pcmk_host_list={node}", "OPTIONS")
        return self._pcs_or_plain(arguments, modify(xml), option)

    def enable_device(self, device: str) -> str:
        plain = crm_resource(device, "--meta", *_change("target-role", "Started"))
        return self._pcs_or_plain(("stonith", "enable", device), plain)

    def level(self, node: str, number: str, devices: Sequence[str], replaced: str = "") -> str:
        """Return the command that sets a node's fencing level to these devices.

        `replaced` is the ID of the node's existing level with this number, if it has one.
        """
        level = f'id="{replaced or f"level-{node}-{number}"}" target="{node}" index="{number}"'
        xml = f'<fencing-topology><fencing-level {level} devices="{",".join(devices)}"/></fencing-topology>'
        plain = modify(f"<configuration>{xml}</configuration>")
        add = self._pcs_or_plain(("stonith", "level", "add", number, node, *devices), plain)
        if replaced and self.has_pcs:
            return join_commands(pcs("stonith", "level", "delete", number, "target", node), add)
        return add
