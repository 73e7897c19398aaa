"""Find out whether this node's own network keeps every other machine from reaching it.

A primary whose interface has failed may still reach the fence device, and fence its healthy peer. It then looks like
any other survivor, although it serves no remote client.
"""

from __future__ import annotations

import fcntl
import socket
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from struct import Struct
from typing import NamedTuple

from food.conditions.catalog import Code, Condition
from food.shared.net.addresses import is_loopback, parse_address

CHECK_EVERY_MS = 2_000  # while no peer replies
DUMP_PART_BYTES, DUMP_PARTS_MAX, DUMP_TIMEOUT_S = 64 * 1024, 64, 0.1
ROUTES_BYTES_MAX = 64 * 1024  # enough for hundreds of routes
# From Linux's rtnetlink.h, if_addr.h, sockios.h, if.h and route.h.
RTM_NEWADDR, RTM_GETADDR, NLMSG_DONE, NLM_F_DUMP_REQUEST, IFA_ADDRESS, IFA_LOCAL = 20, 22, 3, 0x301, 1, 2
SIOCGIFFLAGS, IFF_UP, IFF_RUNNING, RTF_GATEWAY = 0x8913, 0x1, 0x40, 0x2
_NLMSGHDR, _IFADDRMSG, _RTATTR, _IFREQ = Struct("IHHII"), Struct("4xI"), Struct("HH"), Struct("16sH22x")
ROUTE_TABLES = (("/proc/net/route", 0, 3), ("/proc/net/ipv6_route", 9, 8))  # path, and columns of interface and flags


class Interface(NamedTuple):
    name: str
    is_up: bool
    has_carrier: bool
    has_router: bool  # so it is no direct cable to the peer


class NetworkCheck:
    """Checks this node's interfaces once at the start, and then while no peer replies.

    The check runs in a thread, because the kernel can block it for seconds while a driver resets its device.
    """

    def __init__(self) -> None:
        self._condition: Condition | None = None
        self._thread: threading.Thread | None = None
        self._checked_ms = 0
        self._last_seen: dict[str, list[Interface]] = {}  # by address

    def poll(self, addresses: Iterable[str], now_ms: int, *, has_reply: bool) -> Condition | None:
        """Start a check if one is due, and return the last result. A reply from a peer shows that an address works."""
        if has_reply:
            self._condition = None
        is_due = not has_reply and now_ms - self._checked_ms >= CHECK_EVERY_MS
        if self._thread is None or (is_due and not self._thread.is_alive()):
            self._checked_ms = now_ms
            self._thread = threading.Thread(target=self._run, args=(list(addresses),), name="network", daemon=True)
            with suppress(RuntimeError):  # too little memory for a thread; the next check tries again
                self._thread.start()
        return None if has_reply else self._condition

    def _run(self, addresses: list[str]) -> None:
        self._condition = self.check(addresses)

    def check(self, addresses: Iterable[str]) -> Condition | None:
        """Return a condition if none of the addresses that food listens on works, and None if one does or may."""
        remote = [address for address in addresses if not is_loopback(address)]
        if not remote or not all(any(parse_address(address)) for address in remote):  # such as the wildcard address
            return None
        try:
            interfaces = read_interfaces(remote)
            self._last_seen |= {address: found for address, found in interfaces.items() if found}
            return link_condition({address: found or self._unplugged(address) for address, found in interfaces.items()})
        except OSError:
            return None

    def _unplugged(self, address: str) -> list[Interface]:
        """Return the interfaces that last had the address and now lack a carrier.

        systemd-networkd and NetworkManager can remove an interface's addresses and routes when it loses its carrier.
        """
        found = []
        for former in self._last_seen.get(address, ()):
            with suppress(OSError):  # the interface is gone
                found.append(_read_interface(former.name, has_router=former.has_router))
        return [interface for interface in found if not interface.has_carrier]


def link_condition(interfaces: Mapping[str, list[Interface]]) -> Condition | None:
    """Return a condition unless one of the addresses, given with the interfaces that have it, works.

    A direct cable also loses its carrier when the peer is switched off. That alone is therefore not critical.
    """
    causes, may_be_cable = [], False
    for address, with_address in interfaces.items():
        if any(interface.has_carrier for interface in with_address):
            return None
        may_be_cable = may_be_cable or any(interface.is_up and not interface.has_router for interface in with_address)
        states = [
            f"{interface.name} ({address}) {'has no carrier' if interface.is_up else 'is down'}"
            for interface in with_address
        ]
        causes += states or [f"no interface has the address {address}"]
    return (Code.NO_CARRIER if may_be_cable else Code.NETWORK_DOWN)(cause=", ".join(causes))


def read_interfaces(addresses: Iterable[str]) -> dict[str, list[Interface]]:
    """Return the interfaces that have each address. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        assigned, routed = list(_read_addresses(netlink)), set(_read_routed_interfaces())
    named = [(packed, socket.if_indextoname(index)) for packed, index in assigned]
    return {
        address: [
            _read_interface(name, has_router=name in routed)
            for packed, name in named
            if packed == parse_address(address)
        ]
        for address in addresses
    }


def _read_interface(name: str, *, has_router: bool) -> Interface:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
        _, flags = _IFREQ.unpack(fcntl.ioctl(netlink, SIOCGIFFLAGS, _IFREQ.pack(name.encode(), 0)))
    return Interface(name, bool(flags & IFF_UP), bool(flags & IFF_RUNNING), has_router)


def _read_addresses(netlink: socket.socket) -> Iterator[tuple[bytes, int]]:
    """Yield each of this machine's packed addresses with the index of its interface. Raises OSError."""
    netlink.settimeout(DUMP_TIMEOUT_S)
    request = _NLMSGHDR.pack(_NLMSGHDR.size + _IFADDRMSG.size, RTM_GETADDR, NLM_F_DUMP_REQUEST, 0, 0)
    netlink.send(request + _IFADDRMSG.pack(0))
    for _ in range(DUMP_PARTS_MAX):
        for kind, message in _records(netlink.recv(DUMP_PART_BYTES), _NLMSGHDR):
            if kind == NLMSG_DONE:
                return
            if kind != RTM_NEWADDR:
                raise OSError("the kernel did not list the addresses")
            fields = dict(_records(message[_IFADDRMSG.size :], _RTATTR))
            yield fields.get(IFA_LOCAL) or fields.get(IFA_ADDRESS, b""), _IFADDRMSG.unpack_from(message)[0]
    raise OSError("too many addresses")


def _records(data: bytes, header: Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and payload of each netlink message or attribute. Both are aligned to 4 bytes."""
    offset = 0
    while offset + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += (max(length, header.size) + 3) & ~3


def _read_routed_interfaces() -> Iterator[str]:
    """Yield the names of the interfaces that have a route through a gateway."""
    for path, name, flags in ROUTE_TABLES:
        try:
            with open(path, errors="replace") as file:
                rows = [line.split() for line in file.readlines(ROUTES_BYTES_MAX)]
        except FileNotFoundError:  # IPv6 is disabled
            continue
        yield from (row[name] for row in rows if row[flags] != "Flags" and int(row[flags], 16) & RTF_GATEWAY)
