"""A watcher that behaves like an etcd client."""

from __future__ import annotations

import contextlib
import http.client
import threading
from base64 import b64decode
from itertools import cycle
from typing import Any, Self

from support.gateways import Endpoint
from support.waiting import eventually

RETRY_S = 0.1


def text(value: str) -> str:
    """Decode a base64 value from the JSON API."""
    return b64decode(value).decode()


class Follower:
    """Watches in a thread and, like an etcd client, resumes at the next gateway when the stream ends."""

    def __init__(self, *gateways: Endpoint, **keys: bytes):
        self.events: list[tuple[str, str]] = []
        self.revisions: list[int] = []  # of the events
        self.ended = False  # a stream has ended
        self._gateways, self._keys = cycle(gateways), keys
        self._after = 0
        self._is_closed = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._follow, daemon=True).start()
        eventually("the watch begins", lambda: self._after)
        return self

    def __exit__(self, *_: object) -> None:
        """Resume no more. The thread ends with its stream, and so never reaches a later test's gateway."""
        self._is_closed.set()

    def _follow(self) -> None:
        for gateway in self._gateways:
            start = {"start_revision": self._after + 1} if self._after else {}
            with contextlib.suppress(OSError, http.client.HTTPException):
                for response in gateway.watch(**self._keys, **start):
                    self._on_result(response.get("result", {}))  # or an error, after which the stream ends
            self.ended = self.ended or self._after > 0  # a stream that never began does not count
            if self._is_closed.wait(RETRY_S):
                return

    def _on_result(self, result: Any) -> None:
        for event in result.get("events", ()):
            self._after = int(event["kv"]["mod_revision"])
            self.revisions.append(self._after)
            self.events.append((text(event["kv"]["key"]), text(event["kv"].get("value", ""))))
        if result.get("created"):
            self._after = self._after or int(result["header"]["revision"])
