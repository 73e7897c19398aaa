"""The network between the hosts: a bridge in the client host's network namespace, and a veth pair for each node.

Everything is created inside namespaces and disappears with them: no name in /run/netns, no interface on the machine.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence

from lab import layout
from lab.errors import LabError

BRIDGE = "lab"
_COMMAND_TIMEOUT_S = 15.0


def run_in_network(pid: int, argv: Sequence[str], text: str) -> None:
    """Run a command in the network namespace of `pid`, with `text` on its standard input; LabError if it fails."""
    done = subprocess.run(
        ["nsenter", "--target", str(pid), "--net", "--", *argv],
        input=text,
        capture_output=True,
        text=True,
        check=False,
        timeout=_COMMAND_TIMEOUT_S,
    )
    if done.returncode != 0:
        raise LabError(f"{' '.join(argv)} in the lab's network failed: {done.stderr.strip()} (input: {text.strip()})")


def _ip(pid: int, lines: Sequence[str]) -> None:
    run_in_network(pid, ["ip", "-batch", "-"], "".join(line + "\n" for line in lines))


def create_bridge(client_pid: int) -> None:
    _ip(
        client_pid,
        [
            "link set lo up",
            # Otherwise the bridge takes the lowest address of its ports, and a reboot outdates the nodes' ARP entries.
            f"link add {BRIDGE} address 02:00:00:00:00:fe type bridge stp_state 0 forward_delay 0",
            f"addr add {layout.CLIENT_ADDRESS}/{layout.PREFIX_LENGTH} dev {BRIDGE}",
            f"link set {BRIDGE} up",
        ],
    )


def port_of(node: str, boot: int) -> str:
    """Return the name of the bridge's end of a node's veth pair.

    It includes the boot count, because the kernel may be slow to remove the previous pair.
    """
    return f"{node}-{boot}"


def connect_node(client_pid: int, node: str, node_pid: int, boot: int, links: int) -> None:
    """Connect a node that just booted. Its hardware address never changes, so that peers' ARP entries stay right.

    All links share an interface: faults.py tells them apart by their addresses.
    """
    port = port_of(node, boot)
    hardware = f"02:00:00:00:00:{layout.number_of(node):02x}"
    _ip(
        client_pid,
        [
            f"link add {port} type veth peer name eth0 address {hardware} netns {node_pid}",
            f"link set {port} master {BRIDGE} up",
        ],
    )
    _ip(
        node_pid,
        [
            "link set lo up",
            *(f"addr add {layout.address_of(node, link)}/{layout.PREFIX_LENGTH} dev eth0" for link in range(links)),
            "link set eth0 up",
        ],
    )


def disconnect_ports(client_pid: int, ports: Sequence[str]) -> None:
    """Disconnect nodes at the bridge.

    This precedes a power failure, so that peers do not see the killed processes close their connections.
    """
    _ip(client_pid, [f"link set {port} down" for port in ports])
