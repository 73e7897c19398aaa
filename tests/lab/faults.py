"""Generate the nftables rules that simulate network partitions. The supervisor loads them with `nft`.

Only the other nodes' addresses are matched, so the client host always gets through.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lab import layout
from lab.errors import LabError

_PROTOCOLS = {"food": "meta l4proto tcp ", "corosync": "meta l4proto udp ", "all": ""}
_HOOKS = {"in": ("input",), "out": ("output",), "both": ("input", "output")}
_MATCH = {"input": "ip saddr", "output": "ip daddr"}
LINKS = tuple(_PROTOCOLS)
DIRECTIONS = tuple(_HOOKS)


@dataclass(frozen=True)
class Cut:
    """The packets that one node drops.

    `links` is food (TCP), corosync (UDP) or all. `direction` is relative to the node. `link` limits the cut to the
    Corosync link with this number.
    """

    links: str = "all"
    direction: str = "both"
    percent: int = 100
    peers: tuple[str, ...] = ()  # empty: all other nodes
    link: int | None = None

    def __post_init__(self) -> None:
        if self.links not in LINKS:
            raise LabError(f"links={self.links!r}: one of {', '.join(LINKS)}")
        if self.direction not in DIRECTIONS:
            raise LabError(f"direction={self.direction!r}: one of {', '.join(DIRECTIONS)}")
        if not 1 <= self.percent <= 100:
            raise LabError(f"percent={self.percent}: 1 to 100")


def ruleset(node: str, nodes: Sequence[str], cuts: Sequence[Cut], links: int = 1) -> str:
    """Return an nftables script that replaces the node's table with one that implements `cuts`."""
    rules: dict[str, list[str]] = {"input": [], "output": []}
    for cut in cuts:
        peers = cut.peers or tuple(other for other in nodes if other != node)
        numbers = range(links) if cut.link is None else [cut.link]
        addresses = ", ".join(layout.address_of(peer, number) for number in numbers for peer in peers)
        chance = "" if cut.percent == 100 else f"numgen random mod 100 < {cut.percent} "
        for hook in _HOOKS[cut.direction]:
            rules[hook].append(f"{_MATCH[hook]} {{ {addresses} }} {_PROTOCOLS[cut.links]}{chance}drop")
    lines = ["table inet food_lab", "delete table inet food_lab", "table inet food_lab {"]
    for hook, drops in rules.items():
        lines.append(f"  chain {hook} {{ type filter hook {hook} priority 0; policy accept;")
        lines.extend(f"    {drop}" for drop in drops)
        lines.append("  }")
    return "\n".join([*lines, "}"]) + "\n"
