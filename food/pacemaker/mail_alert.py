"""What the CIB holds about food's mail alert: its registration, a request for a test mail, and failing mailers."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import suppress

from food.conditions.catalog import Code, Condition
from food.pacemaker import cli, instances
from food.pacemaker.cib import Cib
from food.shared.cluster.resource_name import DEFAULT_RESOURCE
from food.shared.errors import Unavailable

AGENT = "/usr/lib/food/alert-agent"
RESOURCE_OPTION, MAILER_OPTION = "food_resource", "food_mailer"  # deploy/alert-agent reads them
DEFAULT_MAILER = 'mail -s "$1" "$2"'  # as in that script
# Node attributes, after the resource's name and a hyphen.
TEST_ATTRIBUTE = "mail-test"  # each new value asks each node for one test mail
FAILURE_ATTRIBUTE = "mail-failure"  # followed by the recipient's digest. It says how the node's mailer has failed


def recipients(cib: Cib) -> set[str]:
    """Return the recipients of all alerts. A copy of the agent may be registered under any ID and path."""
    return {one.get("value", "") for one in cib.root.iterfind("configuration/alerts/alert/recipient")}


def configured_mailer(cib: Cib, resource: str, recipient: str) -> str:
    """Return the shell command that mails the recipient, or "" if only the alert agent knows it.

    That is so if a copy of the agent has a mailer of its own, or if a rule chooses the mailer.
    """
    for alert in cib.root.iterfind("configuration/alerts/alert"):
        for one in alert.iterfind("recipient"):
            options = cib.instance_attributes(alert) | cib.instance_attributes(one)
            is_ours = (options.get(RESOURCE_OPTION) or DEFAULT_RESOURCE, one.get("value")) == (resource, recipient)
            default = DEFAULT_MAILER if alert.get("path") == AGENT else ""
            if is_ours and alert.find(".//rule") is None and (mailer := options.get(MAILER_OPTION) or default):
                return mailer
    return ""


def requested_test(cib: Cib, resource: str) -> str:
    """Return the value that identifies the request for test mails, or "" if there is none."""
    online = (attributes for node, attributes in cib.transient.items() if instances.is_online(cib, node))
    return max((attributes.get(f"{resource}-{TEST_ATTRIBUTE}", "") for attributes in online), default="")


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
