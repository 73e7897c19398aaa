"""Build the shell commands that the doctor suggests as remedies, and that `foodctl setup` runs.

They use pcs if it is installed, and otherwise Pacemaker's own tools, which also work alongside crmsh. Each command has
the same effect on whichever node it is run.

Invariant: a finding has a command only if a test runs it with the real tools, and if it makes nothing worse when an
operator pastes it now. Otherwise the command is "", and the finding's words say what to do.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from food.pacemaker.cib import Cib, Resource

# pcs reads these from the agent's metadata. Without pcs, the command must spell them out.
TIMEOUTS_S = {"start": 60, "stop": 30, "promote": 30, "demote": 30, "notify": 10, "reload": 20, "reload-agent": 20}
MONITORS_S = {"Promoted": 10, "Unpromoted": 11}
XML_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", '"': "&quot;"})


def pcs(*arguments: str) -> str:
    return shlex.join(["pcs", *arguments])


def join_commands(*commands: str) -> str:
    """Join the steps of one change with `&&`. Return "" if a step has no command, since half a change can do harm."""
    return " && ".join(commands) if all(commands) else ""


def crm_resource(resource: str, *arguments: str) -> str:
    return shlex.join(["crm_resource", "--resource", resource, *arguments])


def cleanup_steps(resource: str, node: str) -> tuple[str, str]:
    """Return the commands that clear a resource's failures on a node, once Pacemaker is idle.

    A cleanup just before a start ends Pacemaker's controller (food/install/agent_launcher.py). pcs takes so long to
    load that a restart could begin between the wait and its cleanup.
    """
    return "crm_resource --wait", shlex.join(["crm_resource", "--cleanup", "--resource", resource, "--node", node])


def modify(xml: str) -> str:
    """Return a cibadmin command that merges the XML into the CIB element named by its outermost tag."""
    return shlex.join(["cibadmin", "--modify", "--xml-text", xml])


def nvset_xml(tag: str, owner: str, values: Mapping[str, str]) -> str:
    """Return the XML of an attribute set of the type `tag`."""
    pairs = (
        f'<nvpair id="{owner}-{tag}-{name}" name="{name}" value="{value.translate(XML_ESCAPES)}"/>'
        for name, value in values.items()
    )
    return f'<{tag} id="{owner}-{tag}">{"".join(pairs)}</{tag}>'


def _change(name: str, value: str) -> tuple[str, ...]:
    """Return the crm_resource arguments that set a parameter, or delete it if the value is empty."""
    return ("--set-parameter", name, "--parameter-value", value) if value else ("--delete-parameter", name)


class Commands(NamedTuple):
    """A builder of shell commands for one cluster. Passing an empty value builds a command that unsets the setting."""

    cib: Cib
    has_pcs: bool
    may_unfence: bool = False  # the caller simulates its commands, and asks before they restart anything

    def _pcs_or_plain(self, arguments: Sequence[str], *plain: str) -> str:
        """Return the pcs command with these arguments if pcs is installed, and otherwise the `plain` commands."""
        return pcs(*arguments) if self.has_pcs else join_commands(*plain)

    def _edit(self, owner: str, tag: str, names: Collection[str], arguments: Sequence[str], *plain: str) -> str:
        """Return the command that changes these names in a resource's attribute sets of the type `tag`, or "".

        Neither tool follows a reference or edits a template, and both may write into a set whose rule limits it to some
        nodes. pcs also changes only the first set, and cannot validate a resource that has a template.
        """
        element = self.cib.element(owner)
        sets, template = element.findall(tag), self.cib.element(element.get("template", ""))
        is_indirect = any(part.tag == "rule" or part.get("id-ref") for nvset in sets for part in nvset.iter())
        if is_indirect or any(pair.get("name") in names for pair in template.iterfind(f"{tag}/nvpair")):
            return ""
        if len(sets) > 1 or element.get("template"):
            return join_commands(*plain)
        return self._pcs_or_plain(arguments, *plain)

    # The cluster and its nodes

    def option(self, name: str, value: str) -> str:
        """Return the command that sets a cluster option."""
        return self.cib.options.command(name, value, has_pcs=self.has_pcs)

    def node_attribute(self, node: str, name: str, value: str) -> str:
        """Return the command that sets a permanent node attribute."""
        change = ("--update", value) if value else ("--delete",)
        plain = shlex.join(["crm_attribute", "--type", "nodes", "--node", node, "--name", name, *change])
        return self._pcs_or_plain(("node", "attribute", node, f"{name}={value}"), plain)

    def end_mode(self, node: str, mode: str) -> str:
        """Return the command that takes a node out of "standby" or "maintenance" mode.

        pcs cannot end a mode that was set to last until the node's reboot.
        """
        attribute = shlex.join(["crm_attribute", "--node", node, "--name", mode])
        if mode in self.cib.transient.get(node, {}):
            # crmsh writes it straight into the CIB, and attrd deletes only a value that it knows.
            return join_commands(
                *(f"{attribute} --lifetime reboot {change}" for change in ("--update off", "--delete"))
            )
        return self._pcs_or_plain(("node", f"un{mode}", node), f"{attribute} --delete")

    def confirm_fencing(self, node: str) -> str:
        return self._pcs_or_plain(("stonith", "confirm", node), shlex.join(["stonith_admin", "--confirm", node]))

    def unblock_quorum(self, absent: str) -> str:
        cancel = "corosync-cmapctl -s quorum.cancel_wait_for_all u8 1"
        return self._pcs_or_plain(("quorum", "unblock"), self.confirm_fencing(absent), cancel)

    def expect_votes(self, votes: int) -> str:
        return self._pcs_or_plain(("quorum", "expected-votes", str(votes)), f"corosync-quorumtool -e {votes}")

    # Resources

    def _monitor(self, resource: str, role: str, interval_s: int) -> str:
        name, role = f"{resource}-monitor-interval-{interval_s}s", self.cib.role_name(role)
        return f'<op id="{name}" name="monitor" interval="{interval_s}s" timeout="20s" role="{role}"/>'

    def create_food(self, name: str = "food", parameters: Mapping[str, str] | None = None) -> str:
        """Return the command that creates the clone. Without pcs, it gives the IDs and operations that pcs would."""
        clone, parameters = f"{name}-clone", parameters or {}
        if any(self.cib.element(taken).get("id") for taken in (name, clone)):  # cibadmin would overwrite it
            return ""
        timed = (
            f'<op id="{name}-{op}-interval-0s" name="{op}" interval="0s" timeout="{time}s"/>'
            for op, time in TIMEOUTS_S.items()
        )
        operations = "".join([*timed, *(self._monitor(name, *monitor) for monitor in MONITORS_S.items())])
        xml = (
            f'<resources><clone id="{clone}"><primitive id="{name}" class="ocf" provider="food" type="food">'
            f"{nvset_xml('instance_attributes', name, parameters) if parameters else ''}"
            f"<operations>{operations}</operations></primitive>"
            f"{nvset_xml('meta_attributes', clone, {'promotable': 'true'})}</clone></resources>"
        )
        arguments = ("resource", "create", name, "ocf:food:food", *map("=".join, parameters.items()), "promotable")
        return self._pcs_or_plain(arguments, modify(xml))

    def meta(self, owner: str, name: str, value: str) -> str:
        """Return the command that sets a meta attribute on the resource, group or clone `owner`."""
        is_inner = any(owner in resource.family[:-1] for resource in self.cib.resources)
        exactly = ["--force"] if value and is_inner else []  # or crm_resource would set it on the clone
        plain = crm_resource(owner, "--meta", *_change(name, value), *exactly)
        return self._edit(owner, "meta_attributes", [name], ("resource", "meta", owner, f"{name}={value}"), plain)

    def unset_meta(self, resource: Resource, name: str, default: str) -> str:
        """Return the command that resets a meta attribute of the resource to its default.

        A value from rsc_defaults may be meant for other resources, so it is overridden instead of removed.
        """
        owner = resource.meta[name][1]
        return self.meta(owner, name, "") if owner else self.meta(resource.top, name, default)

    def parameters(self, resource: Resource, /, **values: str) -> str:
        """Return the command that sets parameters of a resource or a fence device."""
        kind = "stonith" if resource.standard == "stonith" else "resource"
        # After a change of any fence device, Pacemaker unfences again, and restarts the resources that require that.
        if kind == "stonith" and self._uses_unfencing() and not self.may_unfence:
            return ""
        plain = (crm_resource(resource.id, *_change(name, value)) for name, value in values.items())
        arguments = (kind, "update", resource.id, *map("=".join, values.items()))
        return self._edit(resource.id, "instance_attributes", values, arguments, *plain)

    def add_monitor(self, resource: str, role: str, interval_s: int) -> str:
        arguments = ("monitor", f"interval={interval_s}s", "timeout=20s", f"role={role}")
        monitor = self._monitor(resource, role, interval_s)
        xml = f'<primitive id="{resource}"><operations>{monitor}</operations></primitive>'
        return self._pcs_or_plain(("resource", "op", "add", resource, *arguments), modify(xml))

    def update_operation(self, operation: str, name: str, value: str) -> str:
        """Return the command that sets one property of an operation. pcs would reset its other properties."""
        return modify(f'<op id="{operation}" {name}="{value}"/>')

    def restart(self, resource: str, node: str) -> str:
        plain = crm_resource(resource, "--restart", "--node", node)
        return self._pcs_or_plain(("resource", "restart", resource, node), plain)

    def cleanup(self, resource: str, node: str) -> str:
        return join_commands(*cleanup_steps(resource, node))

    def delete_location(self, constraint: str) -> str:
        plain = shlex.join(["cibadmin", "--delete", "--xml-text", f'<rsc_location id="{constraint}"/>'])
        return self._pcs_or_plain(("constraint", "delete", constraint), plain)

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

    def _uses_unfencing(self) -> bool:
        pairs = self.cib.root.iterfind("configuration//meta_attributes/nvpair[@value='unfencing']")
        return any(pair.get("name") in ("provides", "requires") for pair in pairs)

    def create_device(self, node: str) -> str:
        """Return a command template, with placeholders in capitals, that creates a fence device for the node."""
        hosts = nvset_xml("instance_attributes", "NAME", {"pcmk_host_list": node})
        xml = f'<resources><primitive id="NAME" class="stonith" type="AGENT">{hosts}</primitive></resources>'
        option = crm_resource("NAME", *_change("OPTION", "VALUE"))
        arguments = ("stonith", "create", "NAME", "AGENT", f"pcmk_host_list={node}", "OPTIONS")
        return self._pcs_or_plain(arguments, modify(xml), option)

    def enable_device(self, device: Resource) -> str:
        plain = crm_resource(device.id, "--meta", *_change("target-role", "Started"))
        if device.meta["target-role"][1] != device.id:  # pcs would only delete the device's own value
            return plain
        return self._edit(device.id, "meta_attributes", ["target-role"], ("stonith", "enable", device.id), plain)

    def level(self, node: str, number: str, devices: Sequence[str], replaced: str = "") -> str:
        """Return the command that sets a node's fencing level to these devices.

        `replaced` is the ID of the node's existing level with this number, if it has one.
        """
        level = f'id="{replaced or f"level-{node}-{number}"}" target="{node}" index="{number}"'
        xml = f'<fencing-topology><fencing-level {level} devices="{",".join(devices)}"/></fencing-topology>'
        plain = modify(f"<configuration>{xml}</configuration>")
        if replaced:  # pcs would have to delete the level first, and the node could not be fenced with it meanwhile
            return plain
        return self._pcs_or_plain(("stonith", "level", "add", number, node, *devices), plain)
