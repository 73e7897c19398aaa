"""What the CIB holds about food's mail alert: its registration, a request for a test mail, and failing mailers."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress

from food.conditions.catalog import Code, Condition
from food.pacemaker import cli, instances
from food.pacemaker.cib import Cib
from food.shared.errors import Unavailable

AGENT = "/usr/lib/food/alert-agent"
# Node attributes, after the resource's name and a hyphen.
TEST_ATTRIBUTE = "mail-test"  # each new value asks for one test mail
FAILURE_ATTRIBUTE = "mail-failure"  # followed by the recipient's digest. It says how the node's mailer has failed


def recipients(cib: Cib) -> set[str]:
    """Return the recipients of all alerts. A copy of the agent may be registered under any ID and path."""
    return {one.get("value", "") for one in cib.root.iterfind("configuration/alerts/alert/recipient")}


def attribute_name(resource: str, purpose: str, recipient: str) -> str:
    """Return the name of a node attribute that exists once for each recipient."""
    return f"{resource}-{purpose}-{zlib.crc32(recipient.encode(errors='replace')):08x}"


def failures(cib: Cib, resource: str) -> Iterator[Condition]:
    """Yield a condition for each online node whose last attempt to mail one of the recipients has failed."""
    names = [attribute_name(resource, FAILURE_ATTRIBUTE, recipient) for recipient in sorted(recipients(cib))]
    for node, attributes in sorted(cib.transient.items()):
        reasons = [attributes[name] for name in names if attributes.get(name)]
        if reasons and instances.is_online(cib, node):
            yield Code.MAILER_FAILS(node=node, reason=reasons[0])


def run_here() -> None:
    """Have Pacemaker run the alerts on this node. Otherwise only the node that writes the attributes runs them."""
    with suppress(Unavailable):  # the callers repeat it
        cli.run("attrd_updater", "--refresh")
