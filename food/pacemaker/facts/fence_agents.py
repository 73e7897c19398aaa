"""Classify fence agents by whether their success proves that the node is off, from their sources and metadata."""

from __future__ import annotations

from food.pacemaker.cib import Resource, is_true


def _agents(names: str) -> frozenset[str]:
    return frozenset(f"fence_{name}" for name in names.split())


# These agents only cut the node off from storage or a network.
FABRIC = _agents("aws_vpc_net brocade cisco_mds ifmib mpath sanbox2 scsi")
# These agents do nothing to the node, or succeed even if it is unreachable. Names without a prefix are cluster-glue's.
UNSURE = _agents("compute crosslink dummy evacuate heuristics_ping rcd_serial") | {"null", "ssh", "external/ssh"}
KDUMP = "fence_kdump"  # succeeds only if the node's kernel has crashed
WATCHDOG = "fence_watchdog"
GATE = "fence_food_gate"  # never succeeds: fence_gate.py
SBD = frozenset({"fence_sbd", "external/sbd"})  # with a shared disk
CYCLE_BY_DEFAULT = _agents("gce")  # fence_sbd also cycles, but it waits until the node must have reset itself
# The agents test only whether this parameter is present, and fence-agents 4.12 passes a false value on to them.
MISSING_AS_OFF = ("missing_as_off", "missing-as-off")
ALWAYS_MISSING_AS_OFF = _agents("zvmip")  # regardless of the parameter missing_as_off
VIRTUAL = _agents(
    "aliyun aws azure_arm docker ecloud gce hetzner_cloud ibm_powervs ibm_vpc kubevirt ldom lpar nutanix_ahv openstack "
    "ovm pve rhevm skalar vbox virsh virt vmware vmware_rest vmware_soap vmware_vcloud xenapi xvm zvm zvmip"
) | {"external/ec2", "external/libvirt", "external/vcenter", "external/vmware", "external/xen0"}


def action_of(device: Resource, requested: str) -> str:
    """Return the action that the fence agent receives when Pacemaker requests `requested` ("off" or "reboot")."""
    return device.parameters.get(f"pcmk_{requested}_action", requested).lower()


def leaves_running(device: Resource, requested: str) -> bool:
    """Return whether the node may still be running after this device reports success."""
    by_network = any(is_true(device.parameters.get(name)) for name in ("network_fencing", "network-fencing"))
    other_action = action_of(device, requested) not in ("off", "reboot")
    return device.agent in FABRIC | UNSURE or by_network or other_action


def unfences(device: Resource) -> bool:
    """Return whether Pacemaker runs the device's action `on` when a node joins.

    A fabric agent asks for that in its metadata, so it needs no meta attribute.
    """
    return device.agent in FABRIC or device.option("provides").lower() == "unfencing"


def cycles(device: Resource, requested: str) -> bool:
    """Return whether the device power-cycles the node without verifying that it was off."""
    method = device.parameters.get("method", "cycle" if device.agent in CYCLE_BY_DEFAULT else "onoff")
    return method.lower() == "cycle" and action_of(device, requested) == "reboot" and device.agent not in SBD
