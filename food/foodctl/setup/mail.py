"""The option --mail: register the installed alert agent, and have each node send a test mail."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from food.alert.record import SharedRecord
from food.client.errors import Refused, Unavailable
from food.conditions.catalog import Code
from food.foodctl.setup.plan import Change
from food.foodctl.setup.request import Request
from food.pacemaker import cli, instances, mail_alert
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import queries
from food.pacemaker.facts.model import Facts
from food.pacemaker.mail_alert import MAILER_OPTION, RESOURCE_OPTION
from food.shared.cluster.resource_name import DEFAULT_RESOURCE

ADDRESS_CHARS_MAX = 254
TIMEOUT = "24h"  # an alert watches the cluster until nothing is left to mail (WATCH_S_MAX in food/alert/command.py)
TEST_S_MAX = 150.0  # a node's mailer may have to time out twice: with an earlier mail, and with this one
POLL_S = 0.5
RUN_EVERY_S = 5.0


def parse_recipients(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the values of --mail without repetitions. Raise ValueError for one that `mail` would misread."""
    for address in addresses:
        is_plain = address.isascii() and address.isprintable() and not {*address} & {*' ,;<>"|'}
        if not is_plain or not 0 < len(address) <= ADDRESS_CHARS_MAX or address.startswith(("-", "/", "./")):
            raise ValueError(
                f"--mail is {address!r}: expected one address of at most {ADDRESS_CHARS_MAX} ASCII characters, such as "
                "ops@example.com. Repeat the option for several addresses"
            )
    return tuple(dict.fromkeys(addresses))


def check(facts: Facts, request: Request) -> None:
    """Raise Refused if this node could not send the requested mails."""
    if not request.recipients or cli.is_installed("mail"):
        return
    if _registered(facts, request).find(f"instance_attributes/nvpair[@name='{MAILER_OPTION}']") is None:
        raise Refused(
            f"nothing was changed: --mail needs the command `mail`, which {facts.local} lacks. Install it on every "
            "node (bsd-mailx on Debian, s-nail on RHEL), and run this command again"
        )


def changes(facts: Facts, request: Request) -> Iterator[Change]:
    """Yield the change after which the alert runs the installed agent for exactly the requested recipients."""
    if not request.recipients:
        return
    current = _registered(facts, request)
    wanted = _wanted_alert(current, request)
    if _canonical(current) == _canonical(wanted):
        return
    text = f"Mail faults and each change of the primary to {', '.join(request.recipients)}"
    if dropped := [one for one in _recipients(current) if one not in request.recipients]:
        text += f", and no longer to {', '.join(dropped)}"
    # pcs cannot select node attributes.
    xml = f"<configuration><alerts>{ElementTree.tostring(wanted, 'unicode')}</alerts></configuration>"
    commands = [["--modify", "--allow-create", "--scope", "configuration", "--xml-text", xml]]
    if current.get("id"):  # merging would remove nothing
        commands.insert(0, ["--delete", "--xml-text", f'<alert id="{current.get("id")}"/>'])
    yield Change(text, join_commands(*(shlex.join(["cibadmin", *arguments]) for arguments in commands)))


def notes(before: Facts, request: Request) -> Iterator[str]:
    path = _registered(before, request).get("path", mail_alert.AGENT)
    if request.recipients and path != mail_alert.AGENT:
        yield (
            f"The alert no longer runs {path}. If you have changed the mailer in that script, set the alert's option "
            f"{MAILER_OPTION} (handbook/guides/monitoring.md)."
        )


def _registered(facts: Facts, request: Request) -> Element:
    """Return the resource's alert, or an empty element."""
    found = facts.cib.root.find(f"configuration/alerts/alert[@id='{request.name}-alert']")
    return Element("alert") if found is None else found


def _recipients(alert: Element) -> list[str]:
    return [one.get("value", "") for one in alert.iterfind("recipient")]


def _wanted_alert(current: Element, request: Request) -> Element:
    """Return the alert for this request. It keeps the options that the operator has given the current one."""
    name = f"{request.name}-alert"
    alert = Element("alert", id=name, path=mail_alert.AGENT)
    SubElement(alert, "select").extend([Element("select_nodes"), Element("select_attributes")])
    meta = SubElement(alert, "meta_attributes", id=f"{name}-meta")
    SubElement(meta, "nvpair", id=f"{name}-timeout", name="timeout", value=TIMEOUT)
    options = [deepcopy(pair) for pair in current.iterfind("instance_attributes/nvpair")]
    if request.name != DEFAULT_RESOURCE and all(pair.get("name") != RESOURCE_OPTION for pair in options):
        options.append(Element("nvpair", id=f"{name}-resource", name=RESOURCE_OPTION, value=request.name))
    if options:
        SubElement(alert, "instance_attributes", id=f"{name}-options").extend(options)
    for number, recipient in enumerate(request.recipients, 1):
        SubElement(alert, "recipient", id=f"{name}-recipient-{number}", value=recipient)
    return alert


def _canonical(alert: Element) -> list[tuple[str, list[tuple[str, str]]]]:
    """Return what an alert consists of, without the IDs and the order, which pcs chooses differently."""
    return sorted((one.tag, sorted(pair for pair in one.items() if pair[0] != "id")) for one in alert.iter())


@contextmanager
def requesting_test(facts: Facts, recipients: Sequence[str]) -> Iterator[str]:
    """Ask each node for a test mail, unless there is no recipient, and provide the value that identifies the request.

    Call this before a new cluster has a primary, so that one mail tells of both.
    """
    if not recipients:
        yield ""
        return
    attribute = ("attrd_updater", f"--name={facts.foods[0].resource.id}-{mail_alert.TEST_ATTRIBUTE}")
    test = str(time.time_ns())
    cli.run(*attribute, f"--update={test}")
    try:
        yield test
    finally:
        with suppress(Unavailable):
            cli.run(*attribute, "--delete")


def await_test(facts: Facts, recipients: Sequence[str], test: str) -> list[str]:
    """Wait until each node that runs food has tried its mailer for each recipient, and return those nodes.

    The mail about a lost node comes from another one, so this raises Unavailable unless all of the mailers work.
    """
    name = facts.foods[0].resource.id
    records = [SharedRecord(name, recipient, facts.local) for recipient in recipients]
    cib = queries.read_cib()
    # compat: 0.11 (its nodes lack food-writes, and send no test of their own. Afterward, food-health will do.)
    running = {node for node, attributes in cib.transient.items() if attributes.get(f"{name}-writes")}
    nodes = sorted({facts.local, *(node for node in running if instances.is_online(cib, node))})
    end_at = time.monotonic() + TEST_S_MAX
    run_at = 0.0
    while True:
        results = [record.test_results(test) for record in records]
        silent = [node for node in nodes if any(node not in result for result in results)]
        now = time.monotonic()
        if not silent or now >= end_at:
            break
        if facts.local in silent and now >= run_at:  # each other node's guardian does this when it sees the request
            mail_alert.run_here()
            run_at = now + RUN_EVERY_S
        time.sleep(POLL_S)
    failures = {node: failure for result in results for node, failure in sorted(result.items()) if failure}
    problems = [Code.MAILER_FAILS(node=node, reason=failure).text for node, failure in failures.items()]
    problems += (f"{node} has not tried it within {TEST_S_MAX:g} s: run foodctl doctor there" for node in silent)
    if problems:
        raise Unavailable(f"not every node has sent the test mail: {'; '.join(problems)}")
    return nodes
