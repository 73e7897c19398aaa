"""The subprocess that builds one etcd-format snapshot for services/snapshots.py.

It reads one line of JSON from standard input: the daemons' endpoints and the caller's credential (`claim`). It writes
one line of JSON to standard output, with either an error or the revision and file size, and then the file. It exits
when standard input is closed.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Any

from food.client.client import Client
from food.client.errors import FoodError, Refused, Unavailable
from food.client.retry import Request
from food.client.target import Target
from food.conditions.refusals import Reason
from food.etcd_snapshot.spool import NoSpace
from food.etcd_snapshot.writer import Writer, writer_from_export
from food.gateway.proto.errors import FAILED_PRECONDITION, RESOURCE_EXHAUSTED, UNAVAILABLE, to_etcd_error
from food.shared.error_text import install_exception_hooks

TIMEOUT_S = 7.0  # as for the gateway's own requests
TRIES_MAX = 3  # the export restarts if the primary changes
NICENESS = 5  # yield to applications, but only mildly: the primary aborts an export that is not read for 10 s
WITHOUT_PRIMARY = "Without a primary, `foodctl backup --stale --format etcd` saves what one node has"


class _UsersClient(Client):
    """A client that sends the user's credential with every request, which would otherwise run as root."""

    _waits_for_restore = False  # as for the gateway's other requests: etcd's clients retry by themselves

    def __init__(self, endpoints: Sequence[str], credential: bytes):
        self._set_up(Target(endpoints), TIMEOUT_S)
        self._credential = credential

    def _run(self, request: Request, timeout_s: float | None = None) -> Any:
        return super()._run(request._replace(credential=self._credential), timeout_s)


def main() -> None:
    install_exception_hooks()
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    job = json.loads(sys.stdin.readline())
    threading.Thread(target=_exit_with_gateway, daemon=True).start()
    with suppress(OSError):
        os.nice(NICENESS)
    try:
        with _UsersClient(job["endpoints"], bytes.fromhex(job["claim"])) as client:
            writer = _export(client)
    except (FoodError, NoSpace) as error:
        return _print_json(error=_error_status(error))
    with closing(writer):
        _print_json(revision=writer.revision - 1, size=writer.size())
        sys.stdout.buffer.writelines(writer.chunks())
        sys.stdout.buffer.flush()
    return None


def _export(client: Client, tries: int = TRIES_MAX) -> Writer:
    """Read all keys, leases and users into a writer of etcd's snapshot format, and return the writer.

    If the export is refused, as after a change of primary, start over, for at most `tries` attempts in total.
    """
    try:
        export, users = client.export_with_users(whole=True)
        table = () if users.is_initial else users.for_loading()
        primary = client.status().primary
        cluster = (primary and primary.cluster) or ""
        return writer_from_export(export.revision, export.keys, export.leases, export.pieces, table, cluster)
    except Refused as error:
        if tries == 1 or error.reason == Reason.IMPORTING:  # a restore would outlast the retries
            raise
    return _export(client, tries - 1)


def _exit_with_gateway() -> None:
    """Exit the process as soon as the gateway closes standard input."""
    with suppress(OSError):  # the gateway has left a part of the file unread
        os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _print_json(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


def _error_status(error: FoodError | NoSpace) -> tuple[int, str]:
    """Return the gRPC status code and text for a failed snapshot.

    The code is never UNAVAILABLE: etcdctl would retry forever, and a cron job would never report the failure.
    """
    if isinstance(error, NoSpace):
        return RESOURCE_EXHAUSTED, f"food: {error}"
    if isinstance(error, Unavailable):
        return FAILED_PRECONDITION, f"food: {error}. {WITHOUT_PRIMARY}"
    etcd_error = to_etcd_error(error)
    return FAILED_PRECONDITION if etcd_error.code == UNAVAILABLE else etcd_error.code, etcd_error.text
