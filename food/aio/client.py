"""The client: everything that an application asks of food, and what foodctl asks besides."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from food.aio.keys import ChunkedExport, Keys
from food.aio.leases import Lease, Locking, Queue, Term, terms
from food.client.conditions import Text
from food.client.errors import BadRequest, FoodError, ProtocolError, Refused
from food.client.retry import Request
from food.client.status import Promotion, Status, parse_history
from food.client.users import NO_USERS, ROOT, SHARED, Users, parse_users
from food.conditions.refusals import Reason
from food.shared.restore_leases import RESTORE_GRANT_LEASE

HISTORY_S = 1.0  # for each member's answer to `history`


class Members(NamedTuple):
    """A member list that is committed."""

    number: int
    members: list[tuple[str, str]]  # node and store


class Client(Keys):
    """A connection to the cluster, for any number of threads or tasks. A child process needs one of its own."""

    def lease(self, ttl_s: float = 10.0) -> Lease:
        """`async with food.lease(ttl_s=40) as lease:`. Its keys expire within `ttl_s` after this process dies.

        The default is too short to outlast the loss of a node: see `Lease`.
        """
        return Lease(self, ttl_s)

    def lock(self, key: Text, lease: Lease, name: Text = "", wait_s: float | None = None) -> Locking:
        """`async with food.lock("backup", lease) as term:`. Only one holder at a time, whose `name` is the key's value.

        Raises Taken after `wait_s`. Without `wait_s`, it waits indefinitely.
        """
        return Locking(key, name, lease, wait_s)

    def elect(self, key: Text, name: Text, lease: Lease) -> AsyncIterator[Term]:
        """`async for term in food.elect("cron/leader", "host1", lease):` does something on one machine at a time.

        Each iteration starts when this process becomes the leader. It stays the leader until the lease is lost or you
        call `term.end()`, and then waits for its next term. The key's value is the leader's name.
        """
        return terms(key, name, lease)

    def queue(self, name: Text) -> Queue:
        """A work queue, whose jobs are keys with the prefix `name/`."""
        return Queue(self, name)

    # --- The cluster ---

    async def status(self, *, everybody: bool = False) -> Status:
        """Asks the nodes that the client knows, and the primary that they name. With `everybody`, all members."""
        return await self._channels.status(self.timeout_s, everybody)

    async def history(self, stale: bool = False) -> list[Promotion]:
        """The last promotions, the newest one last. With `stale` no primary is needed, and the newest may be missing.

        All members are asked, since one whose disk was replaced knows only the promotions after that.
        """
        answers = [await self._list("history", (), stale)]
        known = (await self.status()).best_informed  # it says who answers, so nobody waits for a node that is off
        for member in known.members if known else ():
            if member.answers and member.endpoint:
                with suppress(FoodError):  # it has died meanwhile, or runs an older food
                    answers.append(await self._run(Request("s", "history", (), member.endpoint), HISTORY_S))
        try:
            found = {promotion.epoch: promotion for answer in answers for promotion in parse_history(answer)}
        except ValueError as error:
            raise ProtocolError(str(error)) from None
        return sorted(found.values())

    async def raise_revision(self, revision: int) -> int:
        """Raises the store's revision to at least this one. Returns the store's revision."""
        return await self._revision(Request("w", "raise", (revision,)))

    async def import_step(self, step: str, *args: Any) -> int:
        """For `foodctl restore`: begin, rows, end or give_up, as food/client/WIRE.md describes them. Raises Refused."""
        try:
            return await self._revision(Request("w", f"import_{step}", args))
        except BadRequest as error:
            if error.reason == Reason.UNKNOWN_OPERATION:
                raise Refused("imports need food 0.2.0 or newer on every member: update them") from None
            raise

    async def change_members(self, number: int, op: str, node: str, store: str, force: bool = False) -> Members:
        """Adds or removes a store if the current member list has this number, so repeating it is harmless.

        Raises Refused.
        """
        match await self._run(Request("m", op, (number, node, store, force))):
            case [int(found), str(_), [*members]]:
                return Members(found, [_member(member) for member in members])
        raise ProtocolError("a change of members was answered without a list")

    async def found_cluster(self, endpoint: str, nodes: Sequence[str]) -> None:
        """Tells the node at `endpoint` which nodes are to found the cluster together. Raises Refused."""
        await self._run(Request("m", "found", (list(nodes),), endpoint))

    async def survive(self, endpoint: str) -> list[str]:
        """Tells the node at `endpoint` to give up all other members, and returns their nodes. Raises Refused."""
        match await self._run(Request("m", "survive", (), endpoint)):
            case [*nodes] if all(type(node) is str for node in nodes):
                return nodes
        raise ProtocolError("the node did not say whom it gives up")

    # --- Users and roles ---

    async def users_on(self) -> bool:
        """Whether users have been turned on."""
        try:
            return bool((await self._run(Request("r", "auth", ("status",))))[0])
        except BadRequest:  # an older food has none
            return False

    async def users_ever_changed(self) -> bool:
        """Return whether users or roles were ever changed, even if all of them have been deleted since."""
        try:
            return bool((await self._run(Request("r", "auth", ("status",))))[1] > 1)
        except BadRequest:  # an older food has none
            return False

    async def export_with_users(self, stale: bool = False, whole: bool = False) -> tuple[ChunkedExport, Users]:
        """Begin an export as `export_pieces` does, and return it with the users and roles of the same moment.

        Raises Refused if they have just changed. An unfinished restore's temporary grant is left out, unless the export
        is `whole`: then it includes the lease that records the grant.
        """
        users, export = await self.users(stale), await self.export_pieces(stale, whole)
        may_have_grant = not whole and not users.empty and ROOT in users.users[SHARED].roles
        has_grant = may_have_grant and RESTORE_GRANT_LEASE in await self._list("leases", (), stale)
        if await self.users(stale) != users:
            raise Refused("users or roles were changed while the backup began: begin again")
        return export, users.with_shared_as_root(False) if has_grant else users

    async def users(self, stale: bool = False) -> Users:
        """All users and roles. Raises PermissionDenied without the role root."""
        try:
            return parse_users(await self._run(Request("s" if stale else "r", "auth", ())))
        except BadRequest:
            return NO_USERS

    async def change_users(self, change: str, *args: Any) -> None:
        """Makes one of the changes that deploy/handbook/users.md lists. Raises PermissionDenied, Refused."""
        try:
            await self._run(Request("w", "auth", (change, [*args])))
        except BadRequest as error:
            if error.reason == Reason.UNKNOWN_OPERATION:
                raise Refused("users and roles need food 0.2.0 or newer on every member: update them") from None
            raise
        except Refused as error:
            if error.reason != Reason.NO_USERS:  # then there is nothing to change
                raise


def _member(member: Any) -> tuple[str, str]:
    match member:
        case [str(node), str(store)]:
            return node, store
    raise ProtocolError("a member list holds something other than [node, store]")
