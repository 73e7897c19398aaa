"""The real daemon, partitioned from its peers while the file `cut` exists in its data directory."""

from __future__ import annotations

import sys
from typing import Any

from food.core.raft.messages import Message
from food.daemon.__main__ import main
from food.daemon.daemon import Daemon

_handle_peer_frame, _publish, _send = Daemon._handle_peer_frame, Daemon.publish, Daemon.send


def _is_cut(self: Daemon) -> bool:
    return self._store.path.with_name("cut").exists()


def _cut_receive(self: Daemon, *arguments: Any) -> None:
    if not _is_cut(self):
        _handle_peer_frame(self, *arguments)


def _cut_publish(self: Daemon, message: Message) -> None:
    if not _is_cut(self):
        _publish(self, message)


def _cut_send(self: Daemon, node: str, message: Message) -> None:
    if not _is_cut(self):
        _send(self, node, message)


Daemon._handle_peer_frame = _cut_receive  # type: ignore[method-assign,assignment]  # replaced, like the next two
Daemon.publish = _cut_publish  # type: ignore[method-assign]  # as above
Daemon.send = _cut_send  # type: ignore[method-assign]  # as above
sys.exit(main())
