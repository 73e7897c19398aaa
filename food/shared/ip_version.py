"""Which of a host name's addresses Corosync takes: `totem.ip_version` in corosync.conf(5). Looks no name up."""

from collections.abc import Iterable

from food.shared.addresses import parse_address

FAMILIES = {"ipv4": (4,), "ipv6": (6,), "ipv4-6": (4, 6), "ipv6-4": (6, 4)}  # in the order of preference
MAPPED = bytes(10) + b"\xff\xff"  # how an IPv4 address begins that is written as an IPv6 one


def family_of(address: str) -> int:
    """4 or 6; 0 for anything else."""
    found = parse_address(address)
    return 0 if not found or found.startswith(MAPPED) else 4 if len(found) == 4 else 6


def preferred_address(addresses: Iterable[str], ip_version: str) -> str:
    """The first address of the preferred family, in the resolver's order. Empty if none is allowed."""
    families = FAMILIES[ip_version]
    allowed = (address for address in addresses if family_of(address) in families)
    return min(allowed, key=lambda address: families.index(family_of(address)), default="")
