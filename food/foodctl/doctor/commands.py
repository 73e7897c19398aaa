"""The commands that the doctor prints: those of pcs or, where that is missing, of Pacemaker's own tools.

Pacemaker's tools work beside crmsh, too. Each command does the same on every node.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import NamedTuple

from food.foodctl.doctor.cib import Cib, Resource

# pcs takes these from the agent.
TIMEOUTS_S = {"start": 60, "stop": 30, "promote": 30, "demote": 30}
MONITORS_S = {"Promoted": 10, "Unpromoted": 11}


def pcs(*words: str) -> str:
    return shlex.join(["pcs", *words])


def join_commands(*commands: str) -> str:
    return " && ".join(commands)


def crm_resource(resource: str, *words: str) -> str:
    return shlex.join(["crm_resource", "--resource", resource, *words])


def modify(xml: str) -> str:
    """Adds elements and attributes to the element that the outermost one names."""
    return shlex.join(["cibadmin", "--modify", "--xml-text", xml])


def _pairs(tag: str, owner: str, name: str, value: str) -> str:
    return f'<{tag} id="{owner}-{tag}"><nvpair id="{owner}-{name}" name="{name}" value="{value}"/></{tag}>'


def _change(name: str, value: str) -> tuple[str, ...]:
    return ("--set-parameter", name, "--parameter-value", value) if value else ("--delete-parameter", name)


class Commands(NamedTuple):
    """An empty value unsets."""

    cib: Cib
    has_pcs: bool

    def only_pcs(self, *commands: str) -> str:
        """For what Pacemaker's tools cannot do. Then the finding's remedy has to say it in words."""
        return join_commands(*commands) if self.has_pcs else ""

    def _either(self, words: Sequence[str], *plain: str) -> str:
        return pcs(*words) if self.has_pcs else join_commands(*plain)

    # The cluster and its nodes

    def option(self, name: str, value: str) -> str:
        actual = self.cib.option_name(name)
        plain = f"crm_attribute --name {actual} {f'--update {value}' if value else '--delete'}"
        if actual != name or name in self.cib.in_later_sets:  # pcs may lack a new name, and changes only the first set
            return plain
        return self._either(("property", "set", f"{name}={value}"), plain)

    def begin_standby(self, node: str) -> str:
        plain = shlex.join(["crm_attribute", "--node", node, "--name", "standby", "--update", "on"])
        return self._either(("node", "standby", node, "--wait"), plain, "crm_resource --wait")

    def end_mode(self, node: str, mode: str) -> str:
        """Standby or maintenance. pcs does not end one that lasts until the node's reboot."""
        plain = shlex.join(["crm_attribute", "--node", node, "--name", mode, "--delete"])
        if mode in self.cib.transient.get(node, {}):
            return f"{plain} --lifetime reboot"
        return self._either(("node", f"un{mode}", node), plain)

    def confirm_fencing(self, node: str) -> str:
        return self._either(("stonith", "confirm", node), shlex.join(["stonith_admin", "--confirm", node]))

    def unblock_quorum(self, absent: str) -> str:
        cancel = "corosync-cmapctl -s quorum.cancel_wait_for_all u8 1"
        return self._either(("quorum", "unblock"), self.confirm_fencing(absent), cancel)

    def expect_votes(self, votes: int) -> str:
        return self._either(("quorum", "expected-votes", str(votes)), f"corosync-quorumtool -e {votes}")

    # Resources

    def _monitor(self, resource: str, role: str, interval_s: int) -> str:
        name, role = f"{resource}-monitor-{interval_s}s", self.cib.role_name(role)
        return f'<op id="{name}" name="monitor" interval="{interval_s}s" timeout="20s" role="{role}"/>'

    def create_food(self) -> str:
        timed = (f'<op id="food-{op}" name="{op}" interval="0s" timeout="{time}s"/>' for op, time in TIMEOUTS_S.items())
        operations = "".join([*timed, *(self._monitor("food", *monitor) for monitor in MONITORS_S.items())])
        clone = (
            f'<resources><clone id="food-clone">{_pairs("meta_attributes", "food-clone", "promotable", "true")}'
            f'<primitive id="food" class="ocf" provider="food" type="food"><operations>{operations}</operations>'
            "</primitive></clone></resources>"
        )
        return self._either(("resource", "create", "food", "ocf:food:food", "promotable"), modify(clone))

    def meta(self, owner: str, name: str, value: str) -> str:
        plain = crm_resource(owner, "--meta", *_change(name, value))
        return self._either(("resource", "meta", owner, f"{name}={value}"), plain)

    def unset_meta(self, resource: Resource, name: str, default: str) -> str:
        """A value from rsc_defaults may be meant for other resources, so it is overridden and not removed."""
        owner = resource.meta[name][1]
        return self.meta(owner, name, "") if owner else self.meta(resource.top, name, default)

    def parameters(self, resource: Resource, **values: str) -> str:
        kind = "stonith" if resource.standard == "stonith" else "resource"
        plain = (crm_resource(resource.id, *_change(name, value)) for name, value in values.items())
        return self._either((kind, "update", resource.id, *map("=".join, values.items())), *plain)

    def add_monitor(self, resource: str, role: str, interval_s: int) -> str:
        words = ("monitor", f"interval={interval_s}s", "timeout=20s", f"role={role}")
        monitor = self._monitor(resource, role, interval_s)
        xml = f'<primitive id="{resource}"><operations>{monitor}</operations></primitive>'
        return self._either(("resource", "op", "add", resource, *words), modify(xml))

    def restart(self, resource: str, node: str) -> str:
        plain = crm_resource(resource, "--restart", "--node", node)
        return self._either(("resource", "restart", resource, node), plain)

    def cleanup(self, resource: str, node: str) -> str:
        plain = crm_resource(resource, "--cleanup", "--node", node)
        return self._either(("resource", "cleanup", resource, f"node={node}"), plain)

    def clear(self, resource: str) -> str:
        return self._either(("resource", "clear", resource), crm_resource(resource, "--clear"))

    def delete(self, tag: str, name: str) -> str:
        """An operation or a constraint."""
        words = ("resource", "op") if tag == "op" else ("constraint",)
        plain = shlex.join(["cibadmin", "--delete", "--xml-text", f'<{tag} id="{name}"/>'])
        return self._either((*words, "delete", name), plain)

    def allow(self, resource: str, node: str) -> str:
        xml = f'<constraints><rsc_location id="{resource}-on-{node}" rsc="{resource}" node="{node}" score="0"/>'
        return self._either(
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
        hosts = _pairs("instance_attributes", "NAME", "pcmk_host_list", node)
        xml = f'<resources><primitive id="NAME" class="stonith" type="AGENT">{hosts}</primitive></resources>'
        option = crm_resource("NAME", *_change("OPTION", "VALUE"))
        words = ("stonith", "create", "NAME", "AGENT", f"pcmk_host_list={node}", "OPTIONS")
        return self._either(words, modify(xml), option)

    def enable_device(self, device: str) -> str:
        plain = crm_resource(device, "--meta", *_change("target-role", "Started"))
        return self._either(("stonith", "enable", device), plain)

    def level(self, node: str, number: str, devices: Sequence[str], replaced: str = "") -> str:
        """`replaced` is the id of the level that the node has with this number."""
        level = f'id="{replaced or f"level-{node}-{number}"}" target="{node}" index="{number}"'
        xml = f'<fencing-topology><fencing-level {level} devices="{",".join(devices)}"/></fencing-topology>'
        plain = modify(f"<configuration>{xml}</configuration>")
        add = self._either(("stonith", "level", "add", number, node, *devices), plain)
        if replaced and self.has_pcs:
            return join_commands(pcs("stonith", "level", "delete", number, "target", node), add)
        return add
