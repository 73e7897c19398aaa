"""Find out whether a witness runs on one of the cluster's own nodes, whose loss it would not survive."""

import socket
from collections.abc import Iterable, Mapping

from food.shared.net.addresses import is_loopback, parse_address

DISCARD_PORT = 9


def find_witness_host(addresses: Iterable[str], links: Mapping[str, Iterable[str]], local_node: str) -> str:
    """Return the node that has one of the witness's numeric `addresses`, or "". `links` has each node's known ones.

    Loopback proves nothing, because each node may have its own tunnel to a remote witness.
    """
    for address in addresses:
        if is_loopback(address):
            continue
        for node, known in links.items():
            if parse_address(address) in map(parse_address, known):
                return node
        if _is_local(address):
            return local_node
    return ""


def _is_local(address: str) -> bool:
    """Return whether this machine has the address. Connecting a UDP socket only chooses a route, and sends nothing."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, DISCARD_PORT))
            return parse_address(probe.getsockname()[0]) == parse_address(address)
    except OSError:
        return False
