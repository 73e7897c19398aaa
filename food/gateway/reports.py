"""Warnings and notices for the gateway's supervisor, as lines on stderr that guardian/gateway_process.py parses."""

from __future__ import annotations

import sys
import time

WARNING_PREFIX = "trouble: "  # shown in the food-state node attribute for as long as it is repeated
EXPIRED_PREFIX = "expired: "  # the same for the line that names all expired certificates
NOTICE_PREFIX = "note: "  # written to the log
EXPIRES_PREFIX = "expires: "  # certificate expiry times as Unix timestamps, for `foodctl check`
NEAR_LIMITS_PREFIX = "near limits: "  # the shared limits that are near, as JSON; repeated every second
CERTIFICATES_PREFIX = "certificates: "  # the warnings about them, as JSON; repeated every second
LISTENING = "listening"  # the notice that follows the first attempt to open each port, and its warnings
INHERITED = "inherited the ports"  # a notice before that one, if the etcd port has stayed open through a restart
LINGERING = "lingering"  # the last notice of a gateway that is ready to outlive its guardian
STDERR = 2
REASONS = ("user", "origin", "host", "revoked", "login", "handshake", "connections", "streams", "unread")
LOG_EVERY_S = 60.0  # log rate limit per reason and cause, because anyone can trigger refusals
ACCOUNTS_LOGGED_MAX = 20  # refused local accounts that get a log line each within LOG_EVERY_S


def report(prefix: str, text: object) -> None:
    print(f"{prefix}{text}", file=sys.stderr, flush=True)


class Refusals:
    """Counters of refused clients and requests, with rate-limited logging."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(REASONS, 0)
        self._quiet_until: dict[tuple[str, str], float] = {}
        self._accounts_quiet_until: dict[str, float] = {}  # by the refusal's text, which names the account

    def add(self, reason: str, text: str, cause: str = "") -> None:
        """Count a refusal, and log `text` unless the same reason and cause were logged recently.

        `cause` must come from a small fixed set, never from the client, because it is part of the rate limit's key.
        """
        self.counts[reason] += 1
        if reason == "user":
            self._log_account(text)
        elif (now := time.monotonic()) >= self._quiet_until.get((reason, cause), 0.0):
            self._quiet_until[reason, cause] = now + LOG_EVERY_S
            report(NOTICE_PREFIX, f"refused a client: {text}")

    def _log_account(self, text: str) -> None:
        """Log the refusal of a local account, unless the same text was logged recently.

        Each account has a rate limit of its own, or a health check that polls would hide a locked-out application.
        """
        now = time.monotonic()
        recent = {logged: until for logged, until in self._accounts_quiet_until.items() if now < until}
        if text not in recent and len(recent) < ACCOUNTS_LOGGED_MAX:
            recent[text] = now + LOG_EVERY_S
            report(NOTICE_PREFIX, f"refused a client: {text}")
        self._accounts_quiet_until = recent

    def add_handshake(self, address: object, cause: str) -> None:
        host = address[0] if isinstance(address, tuple) else "an unknown address"
        self.add("handshake", f"TLS handshake failed with {host}: {cause}", cause)
