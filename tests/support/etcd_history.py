"""The records that etcd_load.py writes and etcd_judge.py reads. Times are monotonic seconds."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from support.etcd_model import Delete, Op, Put, Result, Txn

from food.gateway.proto import errors
from food.gateway.proto.messages import Message

NOT_EXECUTED = errors.NO_LEADER, errors.TOO_MANY_REQUESTS, errors.NO_SPACE


class Compact(NamedTuple):
    revision: int


class Grant(NamedTuple):
    lease: int
    ttl_s: int


class Renew(NamedTuple):
    lease: int


class Revoke(NamedTuple):
    lease: int


Request = Op | Compact | Grant | Renew | Revoke


class Error(NamedTuple):
    """The gRPC status of a call that did not succeed."""

    code: int
    text: str


class Call(NamedTuple):
    """A finished call. The result of a Grant or a Renew has the lease's TTL as its `total`."""

    request: Request
    endpoint: str
    start: float
    end: float
    outcome: Result | Error
    is_serializable: bool = False
    has_short_deadline: bool = False

    @property
    def succeeded(self) -> bool:
        return isinstance(self.outcome, Result)

    @property
    def has_written(self) -> bool:
        """Whether the answer shows that the call was committed to the log, even if it has changed no key."""
        return self.succeeded and _is_write(self.request)

    @property
    def is_unknown(self) -> bool:
        """Whether the call may or may not have taken effect: it timed out, or gRPC itself reported the error."""
        if self.succeeded or self.outcome in NOT_EXECUTED:
            return False
        return self.outcome.code == errors.UNAVAILABLE or not self.outcome.text.startswith(("etcdserver:", "food:"))

    @property
    def is_answered(self) -> bool:
        """Whether the outcome depends only on the store's contents, so that the model must have the same."""
        return not self.is_unknown and self.outcome not in NOT_EXECUTED


def _is_write(request: Request) -> bool:
    if isinstance(request, Txn):
        return any(map(_is_write, (*request.success, *request.failure)))
    return isinstance(request, Put | Delete | Grant | Revoke)


class Watched(NamedTuple):
    """What one watch received on one stream, with the time of each response.

    The reference watch covers all keys of the load and resumes without a gap. Its events are the store's history.
    """

    request: Message
    endpoint: str
    responses: list[tuple[float, Message]]
    is_reference: bool


@dataclass
class EtcdHistory:
    """The records of a load, which may still be running. Calls are in the order of their ends."""

    path: Path
    calls: list[Call] = field(default_factory=list)
    watches: list[Watched] = field(default_factory=list)
    _offset: int = 0

    def read(self) -> EtcdHistory:
        """Add the records that were written since the last call."""
        with self.path.open("rb") as file:
            file.seek(self._offset)
            while True:
                try:
                    record = pickle.load(file)
                except (EOFError, pickle.UnpicklingError):  # the last record may be incomplete
                    return self
                (self.calls if isinstance(record, Call) else self.watches).append(record)
                self._offset = file.tell()
