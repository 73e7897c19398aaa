"""A fake cluster that passes writes through a real `Primary`, and checks the caller's permissions."""

from __future__ import annotations

from typing import Any

from support.blank import blank
from support.commands import command
from support.fake_cluster import FakeCluster

from food.core.environment import Environment
from food.core.raft.messages import Epoch, Member, MemberList
from food.core.raft.replica_state import ReplicaState
from food.core.roles.primary import Primary
from food.core.state import access, callers
from food.core.state.commands import LOG_VERSION
from food.core.state.machine import Result
from food.shared.security.encryption_keys import KEY_BYTES
from food.shared.wire.codec import pack, unpack
from food.shared.wire.credentials import PROOF_BYTES


class SolePrimary:
    """The primary of a new cluster with one member."""

    def __init__(self) -> None:
        member, epoch = Member("n1", "a"), Epoch(1, "a")
        self.local = ReplicaState(blank(member), "incarnation", Environment(("n1",), 1_000, log_version=LOG_VERSION))
        self.local.promise_epoch(epoch)
        self._primary = Primary(self.local, epoch, 0)
        self._primary.begin(MemberList(1, "c", (member,)))
        self._primary.raise_log_version(LOG_VERSION)
        self._commit()

    def propose(self, caller: bytes, packed: bytes) -> Result:
        self._primary.propose("request", packed, caller)
        (result,) = self._commit()
        return result

    def _commit(self) -> list[Result]:
        results: list[Result] = []
        while True:
            self._primary.publish(0)
            ready = self.local.take_ready(0)
            results += [result for _, result in ready.replies]
            if not ready.save:
                return results
            self._primary.on_saved(0)


class FakePrimary(FakeCluster):
    """A fake cluster with access control. Call `bootstrap` first.

    All requests are attributed to `caller`: root on a node, or the group food.
    """

    caller: bytes = callers.ROOT

    def bootstrap(self) -> None:
        """Replace the cluster with a new one."""
        self._sole = SolePrimary()
        self.local, self.state = self._sole.local, self._sole.local.state

    def write(self, caller: bytes, op: str, *args: Any) -> Result:
        return self._sole.propose(caller, command(op, *args))

    def _answer(self, node: int, frame: bytes) -> list[bytes]:
        number, kind, _ = unpack(frame, 4_000_000)
        if kind != "k":
            return super()._answer(node, frame)
        proof = {"proof": bytes(PROOF_BYTES)} if self.caller == callers.ROOT else {}
        return [pack([number, 0, {"server": bytes(KEY_BYTES), "secret": bytes(KEY_BYTES), **proof}])]

    def _execute(self, kind: str, body: Any) -> Result:
        if kind == "w":
            return self._sole.propose(self.caller, body)
        return self.state.check_access(self.caller, access.query_requirements(body[0], body[1:])) or super()._execute(
            kind, body
        )
