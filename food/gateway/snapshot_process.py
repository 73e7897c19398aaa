"""The process that makes one snapshot in etcd's format for the gateway (snapshots.py).

Standard input has a line of JSON: the daemons, and the claim of the user who asks. Standard output gets a line of JSON,
with an error or with the file's size, and then the file. The process ends when standard input does.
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
from food.etcd_snapshot.spool import NoSpace
from food.etcd_snapshot.writer import Writer, writer_from_export
from food.gateway.proto.errors import FAILED_PRECONDITION, RESOURCE_EXHAUSTED, UNAVAILABLE, to_etcd_error

TIMEOUT_S = 7.0  # as for the gateway's own requests
TRIES_MAX = 3  # it begins again if the primary changes
NICENESS = 5  # applications go first, but the primary gives an export up if nobody reads on for 10 s
WITHOUT_PRIMARY = "Without a primary, `foodctl backup --stale --format etcd` saves what one node has"


class _UsersClient(Client):
    """A request without a claim would count as root's."""

    def __init__(self, endpoints: Sequence[str], credential: bytes):
        super().__init__(endpoints, TIMEOUT_S)
        self._claim = credential

    def _run(self, request: Request, timeout_s: float | None = None) -> Any:
        return super()._run(request._replace(credential=self._claim), timeout_s)


def main() -> None:
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    orders = json.loads(sys.stdin.readline())
    threading.Thread(target=_end_with_gateway, daemon=True).start()
    with suppress(OSError):
        os.nice(NICENESS)
    try:
        with _UsersClient(orders["endpoints"], bytes.fromhex(orders["claim"])) as client:
            writer = _fetched(client)
    except (FoodError, NoSpace) as error:
        return _say(error=_refusal(error))
    with closing(writer):
        _say(revision=writer.revision - 1, size=writer.size())
        sys.stdout.buffer.writelines(writer.chunks())
        sys.stdout.buffer.flush()
    return None


def _fetched(client: Client, tries: int = TRIES_MAX) -> Writer:
    try:
        export, users = client.export_with_users(whole=True)
        table = () if users.empty else users.for_loading()
        return writer_from_export(export.revision, export.keys, export.leases, export.pieces, table)
    except Refused:
        if tries == 1:
            raise
    return _fetched(client, tries - 1)


def _end_with_gateway() -> None:
    with suppress(OSError):  # the gateway has left a part of the file unread
        os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _say(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


def _refusal(error: FoodError | NoSpace) -> tuple[int, str]:
    """Never UNAVAILABLE: etcdctl would ask again for ever, and cron would hear of nothing."""
    if isinstance(error, NoSpace):
        return RESOURCE_EXHAUSTED, f"food: {error}"
    if isinstance(error, Unavailable):
        return FAILED_PRECONDITION, f"food: {error}. {WITHOUT_PRIMARY}"
    found = to_etcd_error(error)
    return FAILED_PRECONDITION if found.code == UNAVAILABLE else found.code, found.text
