"""Tell the operator what fapolicyd and firewalld need after an installation, without changing either."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from food.shared.host import fapolicyd, firewalld

DEFAULT_PORTS = (9999, 10000, 10001)


def warnings(python: str) -> Iterator[str]:
    if fapolicyd.is_running():
        yield (
            "fapolicyd runs here, and does not trust the files that were just installed. Before food starts or"
            f" restarts, run: {fapolicyd.command_to_trust(python)}"
        )
    # The clone may not exist yet, so its ports and peers are unknown. The doctor checks those.
    with suppress(firewalld.UnknownFirewall):
        firewall = firewalld.Firewall()
        if closed := firewall.closed(DEFAULT_PORTS, None):
            yield (
                "firewalld blocks food's default ports. Unless the clone has another `port`, open them in the zone of"
                f" the cluster's network: {firewalld.command_to_open(firewall.zones_for(None)[0], closed)}"
            )
