"""Share the record of what has been mailed among the nodes, and choose the node that sends.

Both use private node attributes, which Pacemaker's attribute manager replicates, but does not write to the CIB. It
forgets a node's values when that node leaves, so each node has a copy of the record.

Stored format: the private node attributes `food-mailed-*`, `food-mailer-*`, `food-mailing-*` and `food-mail-tested-*`.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, urlencode

from food.alert.watch import Record
from food.pacemaker import cli
from food.pacemaker.facts.queries import NO_SUCH_ATTRIBUTE_CODES
from food.pacemaker.mail_alert import attribute_name

VALUE_LINE = re.compile(r'^name="[^"]*" host="([^"]*)" value="(.+)"$', re.MULTILINE)


class SharedRecord:
    """The record for one recipient, as the node `local` reads and writes it."""

    def __init__(self, resource: str, recipient: str, local: str) -> None:
        self._record_name = attribute_name(resource, "mailed", recipient)  # VERSION KEY=VALUE,KEY=VALUE
        self._claim_name = attribute_name(resource, "mailer", recipient)  # a number, while the node offers to send
        self._sending_name = attribute_name(resource, "mailing", recipient)  # set while the node's mailer runs
        self._tested_name = attribute_name(resource, "mail-tested", recipient)  # REQUEST, then the mailer's failure
        self._local = local
        self._copies: dict[str, str] = {}  # by node, as last read or written
        self._version = 0
        self._written = ""  # the latest copy that this process has written
        self.is_delivered = True  # whether the last read has found that copy, or a newer one, on a node

    def read(self) -> Record | None:
        """Return the newest copy of the record, or None if no node has one.

        A write shows only once Corosync has delivered it, which takes many seconds after the loss of a node. Until
        then this returns what was written, or the same mail would be sent at each look.
        """
        self._copies = _query(self._record_name)
        delivered = [_split(text) for text in self._copies.values()]
        written = [_split(self._written)] if self._written else []
        if not delivered and not written:
            return None
        self._version, pairs = max(delivered + written)
        self.is_delivered = (self._version, pairs) in delivered
        return dict(parse_qsl(pairs, separator=","))

    def write(self, record: Record, nodes: list[str]) -> None:
        """Store the record for each of the nodes, unless they all have it."""
        if all(self._copies.get(node) == self._encode(record) for node in nodes):
            return
        self._version += 1
        self._written = self._encode(record)
        for node in nodes:
            _change(self._record_name, node, f"--update={self._written}")
            self._copies[node] = self._written

    def _encode(self, record: Record) -> str:
        # Pacemaker 3 would print quotation marks and ampersands as XML entities.
        return f"{self._version} {urlencode(sorted(record.items()), safe='@').replace('&', ',')}".strip()

    def claim(self) -> None:
        """Offer to send. The latest claim wins, so one that a killed process has left behind blocks no later alert."""
        highest = max(map(int, _query(self._claim_name).values()), default=0)
        _change(self._claim_name, self._local, f"--update={highest + 1}")

    def withdraw(self) -> None:
        _change(self._claim_name, self._local, "--delete")

    def is_sender(self) -> bool:
        """Return whether no other node has a later claim."""
        claims = _query(self._claim_name)
        return max(claims, key=lambda node: (int(claims[node]), node), default=self._local) == self._local

    def begin_sending(self) -> None:
        _change(self._sending_name, self._local, "--update=1")

    def end_sending(self, node: str) -> None:
        _change(self._sending_name, node, "--delete")

    def other_sending_nodes(self) -> list[str]:
        return [node for node in _query(self._sending_name) if node != self._local]

    def test_results(self, request: str) -> dict[str, str]:
        """Return, for each node that has tried to send this test mail, how its mailer has failed, or ""."""
        results = {node: value.partition(" ") for node, value in _query(self._tested_name).items()}
        return {node: failure for node, (tested, _, failure) in results.items() if tested == request}

    def report_test(self, request: str, failure: str) -> None:
        _change(self._tested_name, self._local, f"--update={request} {failure}".strip())


def _split(copy: str) -> tuple[int, str]:
    """Return the version and the encoded pairs of a copy of the record."""
    version, _, pairs = copy.partition(" ")
    return int(version), pairs


def _query(name: str) -> dict[str, str]:
    """Return an attribute's values by node."""
    output = cli.run("attrd_updater", "--query", "--all", f"--name={name}", accepted=(0, *NO_SUCH_ATTRIBUTE_CODES))
    return dict(VALUE_LINE.findall(output))


def _change(name: str, node: str, action: str) -> None:
    cli.run("attrd_updater", "--private", f"--name={name}", f"--node={node}", action)
