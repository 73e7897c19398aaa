"""What the gateway tells its guardian, in lines on standard error. guardian/gateway_process.py reads them."""

from __future__ import annotations

import sys
import time

WARNING_PREFIX = "trouble: "  # is shown in food-state, while it is repeated
NOTICE_PREFIX = "note: "  # is logged
EXPIRES_PREFIX = "expires: "  # when the certificates do, in seconds since 1970: for `foodctl check`
REASONS = ("user", "origin", "host", "revoked", "login", "handshake", "connections")
LOG_EVERY_S = 60.0  # for each reason and cause: anybody can cause refusals


def report(kind: str, text: object) -> None:
    print(f"{kind}{text}", file=sys.stderr, flush=True)


class Refusals:
    """Counts the clients and requests that were turned away, and logs some."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(REASONS, 0)
        self._quiet_until: dict[tuple[str, str], float] = {}

    def add(self, reason: str, text: str, cause: str = "") -> None:
        """`cause` is one of few texts: no client can make one up."""
        self.counts[reason] += 1
        if (now := time.monotonic()) >= self._quiet_until.get((reason, cause), 0.0):
            self._quiet_until[reason, cause] = now + LOG_EVERY_S
            report(NOTICE_PREFIX, f"refused a client: {text}")

    def add_handshake(self, address: object, cause: str) -> None:
        host = address[0] if isinstance(address, tuple) else "an unknown address"
        self.add("handshake", f"no TLS with {host}: {cause}", cause)
