"""Tell the cluster what a command is about to do, for `foodctl history` (food/core/state/audit.py).

A command works without its notice, as it must if there is no primary, a member runs 0.11.0, or it lacks the role root.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from food.client.client import Client
from food.client.errors import FoodError
from food.client.retry import Request
from food.conditions.timeline import NOTICE_MS_MAX, Purpose

NOTICE_S = 5.0  # for the primary to commit it


def announce(client: Client, purpose: Purpose, node: str, lifetime_s: float) -> None:
    """Explain the next change of the primary or the members, if it concerns `node` and begins within `lifetime_s`."""
    lifetime_ms = min(int(1000 * lifetime_s), NOTICE_MS_MAX)
    with suppress(FoodError):
        client._run(Request("w", "notice", (str(purpose), node, lifetime_ms)), NOTICE_S)


@contextmanager
def announcing(client: Client, purpose: Purpose, node: str, lifetime_s: float) -> Iterator[None]:
    """Announce the block, and withdraw the notice if that fails. It could otherwise explain a later fault."""
    announce(client, purpose, node, lifetime_s)
    try:
        yield
    except (Exception, KeyboardInterrupt):
        announce(client, purpose, node, 0)
        raise


def announce_partial_restore(client: Client, keys: int) -> None:
    """Add a restore to the audit trail whose transactions the cluster cannot tell from an application's."""
    with suppress(FoodError):
        client._run(Request("w", "partial_restore", (keys,)), NOTICE_S)
