"""Checks passwords, and what a call needs that the gateway answers by itself.

A failed login costs its client PENALTY_S, this node one hash, and the primary nothing: the hash is read at this node.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from food.gateway.backend.caller import CALLER, GATEWAY, acting_as
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.proto.errors import DENIALS, LOGIN_FAILED, NO_AUTH, NO_LEADER, UNAVAILABLE, EtcdError, refuse_if
from food.gateway.proto.messages import Message
from food.gateway.reports import Refusals
from food.gateway.services.auth.tokens import Tokens
from food.shared import credentials, passwords, queries
from food.shared.codec import pack

PENALTY_S = 0.5  # by then this node also knows of a user that was made a moment ago
WAITING_MAX = 200  # for their hash: 10 s of work
RIGHT_MAX = 10_000  # passwords that were checked, and need not be again: Go's client logs in for each new stream
REFRESH_EVERY_S = 5.0  # the tokens' ends, and the cluster's secret, which may be changed while food runs
BUSY = UNAVAILABLE, "food: too many passwords wait to be checked: try again"  # clients repeat a call only at this code
CHECK_S = 0.5
NO_KEYS = UNAVAILABLE, "food: logins need the cluster's keys, and this gateway has none: is plaintext set?"

Found = TypeVar("Found")


class Logins:
    def __init__(self, daemons: Daemons, identity: Identity, refusals: Refusals):
        self.tokens = Tokens()
        self._daemons, self._identity, self._refusals = daemons, identity, refusals
        self._hasher = ThreadPoolExecutor(1)  # a flood of logins takes one processor at most
        self._waiting = 0
        self._pepper = os.urandom(passwords.HASH_BYTES)  # of this process, for the keys of these two:
        self._checks: dict[bytes, asyncio.Task[bool]] = {}  # under way
        self._right: set[bytes] = set()
        self._users_on = False  # as last heard

    async def refresh(self) -> None:
        with suppress(EtcdError):
            self.tokens.use_secret(await self._daemons.secret(), self._identity.cluster)
        if self._identity.status.users_on is not None:
            self._users_on = self._identity.status.users_on
        ends = self.tokens.expiries
        ends.merge(None, time.time())
        if self._users_on:
            for table in await self._daemons.exchange_token_expiries(ends.pack()):
                ends.merge(table, time.time())

    async def run(self) -> None:
        while True:
            await asyncio.sleep(REFRESH_EVERY_S)
            await self.refresh()

    def begin_call(self, token: str, common_name: str | None) -> None:
        """Both servers call this first in each call's task."""
        CALLER.set(self.tokens.caller(token, common_name))

    async def require(self, need: str) -> None:
        """`need`: "log in" or "administer". Raises EtcdError. Without users, such calls work while no daemon does."""
        try:
            async with asyncio.timeout(None if self._users_on else CHECK_S):
                self._users_on = await self._daemons.query(queries.authorize(need), stale=True)
        except (EtcdError, TimeoutError) as error:
            self._users_on |= error.args in DENIALS or bool(self._identity.status.users_on)
            if self._users_on:
                raise error if isinstance(error, EtcdError) else EtcdError(*NO_LEADER) from None

    # --- Passwords ---

    async def hash_password(self, password: str) -> bytes:
        return await self._in_turn(passwords.hash_password, password.encode(errors="replace"))

    async def _in_turn(self, work: Callable[..., Found], *args: bytes) -> Found:
        refuse_if(self._waiting >= WAITING_MAX, BUSY)
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._hasher, work, *args)
        finally:
            self._waiting -= 1

    async def authenticate(self, request: Message) -> Message:
        name, password = request["name"], request["password"].encode(errors="replace")
        if credentials.for_user(name) == credentials.NOBODY:  # no user has such a name
            name = ""
        user = await self._user(name, stale=True)
        if not await self._matches(name, password, user):
            await asyncio.sleep(PENALTY_S)
            tried, user = user, await self._user(name, stale=True)
            if user == tried or not await self._matches(name, password, user):
                raise self._failed(name, user)
        newest = await self._user(name, stale=False)
        if not newest or (newest != user and not await self._matches(name, password, newest)):
            raise self._failed(name, newest)
        refuse_if(not self.tokens.has_key, NO_KEYS)
        return {"header": self._identity.header(), "token": self.tokens.issue(name, newest[1])}

    async def _user(self, name: str, stale: bool) -> queries.Password | None:
        """Its password's hash and its generation; None if there is no such user. Raises EtcdError if users are off."""
        with acting_as(GATEWAY):
            enabled, user = await self._daemons.query_auth(queries.login(name), stale=stale) or (False, None)
        if not enabled and stale:
            return await self._user(name, stale=False)
        refuse_if(not enabled, NO_AUTH)
        return user

    async def has_password(self, name: str, password: str) -> bool:
        """Whether setting it would change nothing that anybody wants changed. Raises EtcdError for all but root."""
        _, user = await self._daemons.query_auth(queries.login(name)) or (False, None)
        if not user or passwords.is_bcrypt(user[0]):
            return False
        return await self._matches(name, password.encode(errors="replace"), user)

    async def _matches(self, name: str, password: bytes, user: Any) -> bool:
        """Equal checks are made once. The name counts, or the time would tell which names have no user."""
        stored = user[0] if user else b""
        key = hmac.digest(self._pepper, pack([name, stored, password]), "sha256")
        if key in self._right:
            return True
        if key not in self._checks:
            self._checks[key] = asyncio.create_task(self._in_turn(passwords.verify_password, password, stored))
            self._checks[key].add_done_callback(partial(self._on_checked, key))
        try:
            return await asyncio.shield(self._checks[key])
        except OSError as error:
            raise EtcdError(UNAVAILABLE, f"food: {error}") from None

    def _on_checked(self, key: bytes, check: asyncio.Task[bool]) -> None:
        del self._checks[key]
        if not check.cancelled() and not check.exception() and check.result():
            if len(self._right) >= RIGHT_MAX:
                self._right.clear()
            self._right.add(key)

    def _failed(self, name: str, user: Any) -> EtcdError:
        """An unknown name is not logged: it may be a password that was typed in the wrong place."""
        self._refusals.add("login", f"a wrong password for the user {name!a}" if user else "a login of an unknown user")
        return EtcdError(*LOGIN_FAILED)
