"""`food alert`: watch the cluster, and send the mails that become due, until none can."""

from __future__ import annotations

import contextlib
import sys
import time
from pathlib import Path
from xml.etree import ElementTree

from food.alert import compose, mailer
from food.alert.compose import Message
from food.alert.facts import PRIMARY
from food.alert.record import SharedRecord
from food.alert.view import View, build_view
from food.alert.watch import Mail, Record, Watch, seen_row
from food.pacemaker import cli, instances, mail_alert
from food.pacemaker.cib import Cib
from food.pacemaker.fencing_history import HISTORY_COMMAND, FencingHistory
from food.shared.errors import Unavailable

USAGE = """usage: food alert RESOURCE RECIPIENT SHELL_COMMAND
SHELL_COMMAND gets the subject as $1, the recipient as $2, and the text on standard input.
The watch follows changes of the alert's option food_mailer, and ends once RECIPIENT is no longer in the CIB."""
EXIT_USAGE = 2
CONTROLLER = b"pacemaker-contr\n"  # as /proc/PID/comm abbreviates it
POLL_S = 1.0
CLAIM_S = 2.0  # the node that was the sender until this one's claim may be about to record a mail
SENDING_S_MAX = mailer.TIMEOUT_S + CLAIM_S
RETRY_S = 30.0
RECLAIM_S = 2 * mailer.TIMEOUT_S  # the node with the latest claim may have lost its watch
FAILED_LOOKS_MAX = 30  # in a row
WATCH_S_MAX = 10 * 3600  # the registered timeout must cover this twice, because one alert waits behind the watch


def main(arguments: list[str]) -> int:
    if len(arguments) != 3:
        print(USAGE, file=sys.stderr)
        return EXIT_USAGE
    try:
        Alert(*arguments).run()
    except Unavailable as error:
        if _is_pacemaker_stopping():  # it waits for its alerts
            return 0
        print(f"food alert: {error}", file=sys.stderr)
        return 1
    return 0


def _is_pacemaker_stopping() -> bool:
    """Return whether the controller has exited, which it does before Pacemaker's other daemons."""
    for path in Path("/proc").glob("[0-9]*/comm"):
        with contextlib.suppress(OSError):
            if path.read_bytes() == CONTROLLER:
                return False
    return True


class Alert:
    def __init__(self, resource: str, recipient: str, command: str) -> None:
        self._resource = resource
        self._recipient = recipient
        self._given_mailer = command
        self._mailer = command
        self._recipients: set[str] | None = None  # of all alerts, at the last look
        self._tested = ""  # the last request for a test mail that this process has seen
        self._tested_primary = ""  # the primary that its test mail has named
        self._local = cli.run("crm_node", "--name").strip()
        self._shared = SharedRecord(resource, recipient, self._local)
        self._failure_name = mail_alert.attribute_name(resource, mail_alert.FAILURE_ATTRIBUTE, recipient)
        self._failure = ""  # that attribute's value on this node
        self._has_tried = False  # whether this process has run the mailer
        self._watch = Watch(time.monotonic())
        self._send_at = 0.0
        self._claim_at = 0.0
        self._waiting_since: float | None = None  # for another node's mailer

    def run(self) -> None:
        """Watch until nothing is left to mail. Raises Unavailable if Pacemaker's tools keep failing."""
        end_at = time.monotonic() + WATCH_S_MAX
        failed_looks = 0
        while time.monotonic() < end_at:
            try:
                if self._look():
                    break
                failed_looks = 0
            except Unavailable:
                failed_looks += 1
                if _is_pacemaker_stopping() or failed_looks >= FAILED_LOOKS_MAX:
                    raise
            time.sleep(POLL_S)
        self._shared.withdraw()

    def _look(self) -> bool:
        """Compare the cluster with the record, send a mail if one is due, and return whether the watch is over."""
        stored = self._shared.read()  # first, so that the view is never older than the record
        cib = Cib(ElementTree.fromstring(cli.run("cibadmin", "--query")))
        if not instances.has_dc(cib) or not instances.is_online(cib, self._local):  # the status is out of date
            return False
        view = self._read_view(cib, stored)
        if view is None or not self._follow_configuration(cib):
            return True
        self._failure = cib.attributes(self._local).get(self._failure_name, "")
        if view.primary and view.writer and self._send_test(mail_alert.requested_test(cib, self._resource), view):
            return False
        now = time.monotonic()
        record = self._watch.update(view, stored, now)
        if self._tested_primary:  # the test mail has named the first primary
            record = self._watch.update(view, {PRIMARY: self._tested_primary} | record, now)
            record["test"] = self._tested  # compat: 0.11, whose alert and foodctl read it
        if not self._may_send(now) or self._awaits_other_mailer(now):
            return False
        if self._shared.read() != stored:  # the former sender has recorded a mail, and has withdrawn since
            return False
        self._write_record(record, view)
        if mail := self._watch.next_mail(view, record, now):
            self._send_and_record(mail, view)
        if not self._watch.is_idle or not self._shared.is_delivered:  # the next alert would not know what this one sent
            return False
        if self._failure and not self._has_tried:  # otherwise the condition would outlast the repair
            self._shared.withdraw()  # a mailer that hangs must not hold up the other nodes
            self._send(compose.about_repair(view, self._local))
        return True

    def _follow_configuration(self, cib: Cib) -> bool:
        """Take the mailer from the CIB, and return whether the recipient still gets mails."""
        self._mailer = mail_alert.configured_mailer(cib, self._resource, self._recipient) or self._given_mailer
        recipients = mail_alert.recipients(cib)
        if self._recipients is not None and recipients - self._recipients:
            mail_alert.run_here()  # Pacemaker would start their watches only at the next event
        self._recipients = recipients
        return self._recipient in recipients

    def _send_test(self, request: str, view: View) -> bool:
        """Run this node's mailer once for each request, whichever node is the sender. Return whether it has run now."""
        if request in ("", self._tested):
            return False
        self._tested = request
        if self._local in self._shared.test_results(request):
            return False
        if self._send(compose.about_test(view, self._local)):
            self._tested_primary = view.primary
        self._shared.report_test(request, self._failure)
        return True

    def _read_view(self, cib: Cib, stored: Record | None) -> View | None:
        """Return the cluster's state, or None if the resource does not exist."""
        resource = next((one for one in cib.resources if one.id == self._resource), None)
        if resource is None:
            return None
        fencing = FencingHistory(ElementTree.fromstring(cli.run(*HISTORY_COMMAND)))
        return build_view(cib, resource, fencing, time.time(), seen_row(stored))

    def _may_send(self, now: float) -> bool:
        """Claim the sending if it is time to, and return whether this node is the sender."""
        if now >= self._claim_at:
            self._shared.claim()
            self._claim_at = now + RECLAIM_S
            self._send_at = now + CLAIM_S
        return now >= self._send_at and self._shared.is_sender()

    def _awaits_other_mailer(self, now: float) -> bool:
        """Return whether the former sender's mailer still runs. With a slow relay, this node would repeat its mail."""
        nodes = self._shared.other_sending_nodes()
        if not nodes:
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = now
        elif now - self._waiting_since >= SENDING_S_MAX:  # that alert was killed
            for node in nodes:
                self._shared.end_sending(node)
        return bool(nodes)

    def _write_record(self, record: Record, view: View) -> None:
        """Store the record on this node, too. It may be the only one that is online, and may never have run food."""
        self._shared.write(record, sorted({*view.online, self._local}))

    def _send_and_record(self, mail: Mail, view: View) -> None:
        if not self._failure:  # a mailer that has hung before must not hold up the other nodes
            self._shared.begin_sending()
        if self._send(mail.message):
            self._write_record(mail.record, view)
        self._shared.end_sending(self._local)

    def _send(self, message: Message) -> bool:
        """Run the mailer, tell the other nodes whether it works, and return whether it has accepted the mail."""
        failure = mailer.send(self._mailer, self._recipient, *message)
        self._has_tried = True
        if failure:
            self._claim_at = self._send_at = time.monotonic() + RETRY_S
            self._shared.withdraw()  # another node's mailer may work
        if failure != self._failure:
            with contextlib.suppress(Unavailable):  # a mail that was sent must still be recorded
                action = f"--update={failure}" if failure else "--delete"
                cli.run("attrd_updater", f"--name={self._failure_name}", f"--node={self._local}", action)
        self._failure = failure
        return not failure
