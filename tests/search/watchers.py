"""The clients that watch keys at one node, and the oracles for their replies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from food.core.requests.watches import WAIT_MS
from food.core.state.machine import Result
from search.clients import Clients
from search.harm import SilentWatch, WrongEvents

if TYPE_CHECKING:
    from search.node import Node

WATCHERS_MAX = 4  # at one node


class Watch(NamedTuple):
    """A request for the changes after a revision, to the keys from `first` up to `end`."""

    first: bytes
    end: bytes | None
    after: int
    sent_ms: int = 0

    def covers(self, key: bytes) -> bool:
        return self.first <= key and (self.end is None or key < self.end)


class Watchers:
    """Each watcher resumes at the node's next tick after a reply. One of all keys is there from the start."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._idle = [Watch(b"", None, 1)]
        self._sent: list[Watch] = []
        self.replies: list[tuple[Watch, Result]] = []  # not yet checked

    @property
    def all(self) -> list[Watch]:
        return self._idle + self._sent

    def add(self, watch: Watch) -> None:
        if len(self.all) < WATCHERS_MAX:
            self._idle.append(watch)

    def on_disconnect(self) -> None:
        self._idle, self._sent = self.all, []

    def resume(self) -> None:
        node = self._node
        while self._idle and (members := node.local.log.members):
            watch = self._idle.pop()._replace(sent_ms=node.now_ms)
            self._sent.append(watch)
            node.core.watch(watch, [members.cluster, watch.first, watch.end, watch.after], node.now_ms)

    def check_replies(self) -> None:
        """Raise Harm for a wrong or missing reply. A client must have read the node's present state before."""
        node, clients = self._node, self._node.world.clients
        while self.replies:
            watch, result = self.replies.pop()
            self._sent.remove(watch)
            revision = watch.after
            if result.status == "compacted":
                revision = clients.revision  # it reads the keys again
            elif result.status == 0:
                _, revision, events = result.value
                _check_events(clients, watch, revision, events)
                if not events and node.local.state.revision < clients.revision and node.is_cut_off:
                    raise SilentWatch(f"{node.name} is cut off, and still reports no change after revision {revision}")
            self._idle.append(watch._replace(after=revision))
        for watch in self._sent:
            if node.now_ms - watch.sent_ms > WAIT_MS:
                raise SilentWatch(f"{node.name} has not replied to a watch for {node.now_ms - watch.sent_ms} ms")


def _check_events(clients: Clients, watch: Watch, revision: int, events: list[Any]) -> None:
    """Raise WrongEvents unless the events are exactly the watched changes up to `revision`, in order."""
    text = f"a watch from revision {watch.after} to {revision}"
    if not watch.after <= revision <= max(clients.revision, watch.after):
        raise WrongEvents(f"{text} runs backward, or ahead of the store's revision {clients.revision}")
    seen, former = set(), watch.after + 1
    for key, value, changed, *_ in events:
        is_put = value is not None
        if not former <= changed <= revision or not watch.covers(key) or (key, is_put) in seen:
            raise WrongEvents(f"{text} has a misplaced event for {key.decode()} at revision {changed}")
        if is_put:
            clients.on_write_seen(key, changed)
        elif key not in clients.locks.lease_ids or clients.exists(key, changed):
            raise WrongEvents(f"{text} invents the deletion of {key.decode()} at revision {changed}")
        seen.add((key, is_put))
        former = changed
    changes = [(key, True) for key, created in clients.writes.items() if watch.after < created <= revision]
    for key, deleted_by in clients.locks.deleted_by.items():
        if deleted_by <= revision and clients.exists(key, max(watch.after, clients.writes[key])):
            changes.append((key, False))
    for key, is_put in changes:
        if watch.covers(key) and (key, is_put) not in seen:
            raise WrongEvents(f"{text} lacks the {'creation' if is_put else 'deletion'} of {key.decode()}")
