"""The blocking client's transport. food/aio/channels.py is the equivalent for asyncio.

A client has at most three sets of connections, however many threads use it:

- A caller that finds the direct `Channel` free polls its sockets itself, which saves two thread switches per request.
- All other callers wait while a background thread multiplexes their requests (shared_channel.py).
- While a finalizer blocks that thread, a spare shared channel takes over. One spare is enough, because Python starts no
  garbage collection while another one is running.

An exception such as KeyboardInterrupt can strike between any two steps, and leave a message half sent or a write sent
but not recorded. So the direct channel is used again only if its request ran to its end, and it never carries another
thread's request.
"""

from __future__ import annotations

import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from food.client.errors import FoodError
from food.client.retry import Outcome, Request, Requester
from food.client.shared_channel import Caller, NoThread, SharedChannel, Stalled
from food.client.sockets import CLOSED, FORKED, QUEUE_MAX, Sockets
from food.client.sockets import Settings as Settings
from food.client.status import Status, parse
from food.client.waiting import is_patched_by_gevent
from food.conditions.catalog import Code

STATUS_WAIT_S = 1.0  # how long `status` waits for unresponsive nodes
# The same for all members if a disk is slow. Finding a member, connecting and asking each wait for a sync.
SLOW_STATUS_WAIT_S = 5.0
# The shared channel's thread and sockets end after this long without a request, and an unused direct channel gets a
# watch. ZeroMQ would otherwise queue 60 MB of monitor events a day for each dead node.
IDLE_S = 60.0
CLOSE_WAIT_S = 0.5  # time allowed for closing sessions; otherwise the servers drop them eventually
USER = "user"  # the only key of `Channels._direct_user`

Method = Callable[..., Outcome]


class Channel:
    """A set of sockets on which one thread runs one blocking request at a time.

    It has its own session, which lets the servers deduplicate retried writes.
    """

    def __init__(self, sockets: Sockets, abandoned: list[int], waits_for_restore: bool):
        self.sockets = sockets
        self._requester = Requester(sockets.finder, abandoned, 0, waits_for_restore)
        # For a channel that is dropped: with its client, or by an exception. Not at exit, when a thread may still be
        # using it.
        self._finalizer = weakref.finalize(self, sockets.close)
        self._finalizer.atexit = False

    @property
    def used_at(self) -> float:
        return self._requester.started

    def run(self, started: float, timeout_s: float | None, request: Request) -> Outcome:
        return self._run_until_done(self._requester.submit(request, started, timeout_s))

    def status(self, started: float, timeout_s: float, start_query: Callable[[Sockets], StatusQuery]) -> Outcome:
        query = start_query(self.sockets)
        while query.should_continue():
            self._receive()
        return Outcome(query.status())

    def abandon(self) -> None:
        """Close this channel's sockets without contacting the servers.

        Its server-side session is queued, so that another channel of the client closes it before the next write.
        """
        self._requester.session.abandon()
        self._close_sockets()

    def close(self, timeout_s: float) -> None:
        """Close this channel's server-side session if the primary replies within `timeout_s`, then its sockets."""
        try:
            if self._requester.finish(time.monotonic(), timeout_s):
                self._run_until_done(None)
        finally:
            self._close_sockets()

    def _close_sockets(self) -> None:
        self.sockets.close()
        self._finalizer.detach()

    def _run_until_done(self, outcome: Outcome | None) -> Outcome:
        while outcome is None:
            now = time.monotonic()
            outcome = self._requester.expire(now)
            if outcome is None:
                self.sockets.send_due(self._requester, now)
                self.sockets.send_probes(now)
                outcome = self._receive()
            else:
                self.sockets.send_withdrawal(self._requester, now)
        return outcome

    def _receive(self) -> Outcome | None:
        sockets = self.sockets
        for endpoint, frame in sockets.receive(sockets.wait()):
            outcome = self._requester.receive(endpoint, frame, time.monotonic())
            if outcome:
                return outcome
        return None


class StatusQuery:
    """One round of status probes: to the known nodes and the primary that they name, or to all members."""

    def __init__(self, sockets: Sockets, timeout_s: float, everybody: bool):
        self._sockets = sockets
        self._everybody = everybody
        self._started = time.monotonic()
        self._deadline = self._started + min(timeout_s, STATUS_WAIT_S)
        self._slow_deadline = self._started + min(timeout_s, SLOW_STATUS_WAIT_S)

    def should_continue(self) -> bool:
        """Send any probes that are due, and return whether to keep waiting for replies."""
        finder, now = self._sockets.finder, time.monotonic()
        if self._everybody:
            finder.learn_others(now)
        if len(finder.replies_since(self._started)) >= len(finder.endpoints):
            return False
        finder.needs_primary = True
        self._sockets.send_probes(now)
        return now < self._deadline or (self._everybody and now < self._slow_deadline and self._has_slow_disk())

    def _has_slow_disk(self) -> bool:
        return any(found.code is Code.SLOW_DISK for own in self.status().conditions.values() for found in own)

    def status(self) -> Status:
        """Combine the replies received so far into a Status."""
        finder = self._sockets.finder
        answers = finder.replies_since(self._started)
        named = {answers[endpoint].get("node") for endpoint in finder.configured if endpoint in answers}
        # A node that is known by two addresses must count neither twice nor as unresponsive.
        duplicates = {one for one in finder.learned if one in answers and answers[one].get("node") in named}
        answers = {endpoint: answer for endpoint, answer in answers.items() if endpoint not in duplicates}
        nodes = {endpoint: parse(answer) for endpoint, answer in answers.items()}
        epochs = {e: -1 if node.epoch is None else node.epoch for e, node in nodes.items() if node.role == "primary"}
        leader = max(epochs, key=lambda endpoint: epochs[endpoint], default=None)
        by_endpoint = {endpoint: answers.get(endpoint) for endpoint in finder.endpoints if endpoint not in duplicates}
        return Status(leader, by_endpoint, dict(finder.failed))


class Channels:
    """The channels of one client, and the choice between them. Any number of threads may call its methods at once.

    It takes no lock, so that no exception, signal handler or fork can find or leave one taken.
    """

    def __init__(self, settings: Settings):
        self._settings = settings
        self._abandoned: list[int] = []  # sessions to close before the next write on any channel
        self._first_sockets = Sockets(settings, QUEUE_MAX)  # their keys and known members stay usable once closed
        self.defaults = self._first_sockets.finder.defaults
        self._direct: Channel | None = Channel(self._first_sockets, self._abandoned, settings.waits_for_restore)
        self._direct_user: dict[str, object] = {}  # a token of the call that may use `_direct`; `setdefault` is atomic
        self._shared: dict[tuple[int, bool], SharedChannel] = {}  # see `_shared_channel`
        self._pid = os.getpid()
        self._closed = False

    def __del__(self, warn: Callable[..., None] = warnings.warn) -> None:  # `warnings` may be gone at exit
        if not getattr(self, "_closed", True):
            for shared in self._shared.values():
                shared.stop_when_idle()
            warn("unclosed food.Client: use `with`, or call `client.close()`", ResourceWarning, source=self)

    def why_unusable(self) -> str:
        """Return why this process can send no more requests, or "" if it can."""
        return FORKED if self._pid != os.getpid() else CLOSED if self._closed else ""

    def run(self, request: Request, timeout_s: float | None) -> Any:
        """Run a request and return the reply's value. Raise FoodError if it fails."""
        may_go_direct = request.kind != "e" or self._may_watch_directly()
        value, error = self._call(Channel.run, SharedChannel.run, may_go_direct, timeout_s, request)
        if error:
            try:
                raise error
            finally:
                del error  # break the reference cycle through the error's traceback
        return value

    def status(self, timeout_s: float, everybody: bool) -> Status:
        start_query = partial(StatusQuery, timeout_s=timeout_s, everybody=everybody)
        status, error = self._call(Channel.status, SharedChannel.status, True, timeout_s, start_query)
        if error:
            raise error
        assert isinstance(status, Status)
        return status

    def close(self, wait_s: float = CLOSE_WAIT_S) -> None:
        """Close the sessions and the sockets. A channel that other threads are using is closed once they are done."""
        self._closed = True
        if self._pid != os.getpid():  # this is a forked child, and the sessions and sockets belong to its parent
            return
        deadline = time.monotonic() + wait_s
        for shared in list(self._shared.values()):  # a copy, because another thread may add a channel meanwhile
            shared.close(deadline)
        self._close_direct_if_free(deadline)

    def _close_direct_if_free(self, deadline: float) -> None:
        """Close the direct channel by the monotonic time `deadline`, unless another call is using it.

        That call then closes the channel when it is done, because it finds the client closed.
        """
        token = object()
        try:
            # `setdefault` is an atomic test-and-set: the call whose token is stored has reserved the channel.
            if self._direct_user.setdefault(USER, token) is token:
                channel = self._direct
                self._direct = None
                if channel:
                    channel.close(deadline - time.monotonic())
                del self._direct_user[USER]
        except BaseException:  # also after KeyboardInterrupt, or the direct channel would stay reserved
            self._abandon_direct(token)
            raise

    def _may_watch_directly(self) -> bool:
        """Return whether a watch may occupy the direct channel for up to a second, because nobody else needs it."""
        direct = self._direct
        return not self._shared or (direct is not None and time.monotonic() - direct.used_at > IDLE_S)

    def _call(self, direct: Method, shared: Method, may_go_direct: bool, timeout_s: float | None, work: Any) -> Outcome:
        """Call the method `direct` of the direct channel if that is free, or else `shared` of the shared channel."""
        if why := self.why_unusable():
            raise FoodError(why)
        token, started = object(), time.monotonic()
        outcome: Outcome | None = None
        try:
            if may_go_direct and self._direct_user.setdefault(USER, token) is token:
                if not self._direct:
                    self._direct = self._new_channel()
                outcome = direct(self._direct, started, timeout_s, work)
                del self._direct_user[USER]
        except BaseException:  # also after KeyboardInterrupt, or the direct channel would stay reserved
            self._abandon_direct(token)
            raise
        outcome = outcome or self._call_shared(
            direct, shared, Caller(started, timeout_s, self._has_working_channel), work
        )
        if self._closed:  # meanwhile, so `close` has missed this channel
            self.close()
        return outcome

    def _call_shared(self, direct: Method, shared: Method, caller: Caller, work: Any) -> Outcome:
        try:
            while True:
                with suppress(Stalled):  # this is raised only before the caller's deadline
                    return shared(self._choose_shared_channel(), caller, work)
        except NoThread:  # as in an `atexit` handler, while a daemon thread has the direct channel
            channel = self._new_channel()
        try:
            return direct(channel, caller.started, caller.timeout_s, work)
        finally:
            channel.abandon()

    def _abandon_direct(self, token: object) -> None:
        """Drop the direct channel and let the next caller create one, if the call with this token was using it."""
        if self._direct_user.get(USER) is token:
            channel, self._direct = self._direct, None
            try:
                if channel:
                    channel.abandon()
            finally:
                del self._direct_user[USER]

    def _new_channel(self) -> Channel:
        first = self._first_sockets
        sockets = Sockets(self._settings, QUEUE_MAX, first.finder.sibling(), first.keyring)
        return Channel(sockets, self._abandoned, self._settings.waits_for_restore)

    def _choose_shared_channel(self) -> SharedChannel:
        """Return the usual shared channel, or the spare while that is stalled. Never return the current thread's."""
        usual = self._shared_channel(is_spare=False)
        if not usual.is_stalled:
            return usual
        spare = self._shared_channel(is_spare=True)
        return usual if spare.is_own_thread else spare

    def _has_working_channel(self) -> bool:
        return not self._choose_shared_channel().is_stalled

    def _shared_channel(self, is_spare: bool) -> SharedChannel:
        """Return a shared channel, and create it on first use.

        Under gevent, its background thread is a greenlet, which runs only while the native thread that started it
        waits. So each thread of gevent's thread pool gets a channel of its own, which does not outlast its requests.
        """
        thread = threading.get_native_id() if is_patched_by_gevent("threading") else self._pid
        if shared := self._shared.get((thread, is_spare)):
            return shared
        first, idle_s = self._first_sockets, IDLE_S if thread == self._pid else 0.0
        shared = SharedChannel(self._settings, first.finder.sibling(), first.keyring, self._abandoned, idle_s)
        return self._shared.setdefault((thread, is_spare), shared)
