"""Choose among a host's addresses as Corosync does: `totem.ip_version` in corosync.conf(5). No name is looked up."""

from collections.abc import Iterable

from food.shared.net.addresses import parse_address

FAMILIES = {"ipv4": (4,), "ipv6": (6,), "ipv4-6": (4, 6), "ipv6-4": (6, 4)}  # in the order of preference
MAPPED = bytes(10) + b"\xff\xff"  # the prefix of an IPv4-mapped IPv6 address


def family_of(address: str) -> int:
    """Return an address's IP version, 4 or 6. Return 0 if it is invalid or IPv4-mapped."""
    found = parse_address(address)
    return 0 if not found or found.startswith(MAPPED) else 4 if len(found) == 4 else 6


def preferred_address(addresses: Iterable[str], ip_version: str) -> str:
    """Return the first address of the family that `ip_version` prefers, or "" if it allows none of them."""
    families = FAMILIES[ip_version]
    allowed = (address for address in addresses if family_of(address) in families)
    return min(allowed, key=lambda address: families.index(family_of(address)), default="")
