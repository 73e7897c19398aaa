"""The end of a gateway: SIGTERM makes it drain and exit, and with SIGUSR1 from its guardian it lingers first.

Until the gateway listens, either signal ends it at once. G1, G3 and G4 apply too.

Rule G2. A gateway lingers for at most 60 s, because no guardian watches it, and it keeps its old access settings. That
time begins anew for as long as the next daemon loads its store, because the next gateway needs the keys from that
daemon. A lingering gateway imports no module, and holds only one file: a lock in the run directory, through which the
next stop finds and ends it. It also ends if a guardian starts whose gateway would not take over its ports.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal

from food.gateway.api import Services
from food.gateway.backend.daemons import Daemons
from food.gateway.listen.drain import announce_in_turns, drain, finish_calls
from food.gateway.listen.listeners import Listeners
from food.gateway.listen.port_handover import Lingering, is_daemon_loading
from food.gateway.reports import LINGERING, NOTICE_PREFIX, STDERR, report

LINGER_S_MAX = 60.0  # a gateway without a guardian has no watchdog, and keeps its old access settings
LOADING_POLL_S = 0.25
DRAIN_S_MAX = 2.0
LOCK_CLEAN_UP_S_MAX = 0.3
PR_SET_PDEATHSIG = 1


class Shutdown:
    def __init__(self, daemons: Daemons, services: Services, listeners: Listeners, run_dir: str):
        """Begin to handle the signals. `run_dir` is "" if no guardian has started this gateway."""
        self._daemons, self._services, self._listeners, self._run_dir = daemons, services, listeners, run_dir
        self._is_requested, self._must_end = asyncio.Event(), asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._end_soon)
        if run_dir:
            loop.add_signal_handler(signal.SIGUSR1, self._is_requested.set)

    def _end_soon(self) -> None:
        self._must_end.set()
        self._is_requested.set()

    async def run(self, parent_monitor: asyncio.Task[None]) -> None:
        """Wait for a signal, finish the clients' calls, and end the process."""
        await self._is_requested.wait()
        if not self._must_end.is_set() and (lingering := self._leave_guardian(parent_monitor)):
            if await lingering.serve_until_replaced(self._listeners, self._services.identity, self._must_end):
                await announce_in_turns(self._listeners, self._must_end)
                await finish_calls(self._listeners, self._must_end)
        else:
            await self._listeners.stop_listening()
        self._must_end.set()  # from here on, nothing postpones the exit
        _exit_within(DRAIN_S_MAX)
        await drain(self._listeners, self._daemons.knows_primary)
        if self._daemons.knows_primary():
            await self._services.locks.wait_for_clean_ups(LOCK_CLEAN_UP_S_MAX)
        os._exit(0)  # a normal exit would wait for threads, and for the daemons

    def _leave_guardian(self, parent_monitor: asyncio.Task[None]) -> Lingering | None:
        """Prepare to outlive the guardian, and tell it so. Return None if that is impossible."""
        try:
            null = os.open(os.devnull, os.O_WRONLY)
            lingering = Lingering(self._run_dir)
        except OSError as error:
            report(NOTICE_PREFIX, f"cannot keep the ports open for the next gateway: {error}")
            return None
        _exit_within(LINGER_S_MAX)
        self._time_limit = asyncio.create_task(self._end_at_time_limit())
        parent_monitor.cancel()
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, 0, 0, 0, 0)
        self._services.identity.is_lingering = True
        report(NOTICE_PREFIX, LINGERING)
        os.dup2(null, STDERR)  # nobody will read the guardian's pipe
        return lingering

    async def _end_at_time_limit(self) -> None:
        """End the lingering after LINGER_S_MAX, which begins anew for as long as the next daemon loads its store.

        The next gateway cannot take the ports earlier, because it gets the encryption keys from that daemon.
        """
        while not self._must_end.is_set():
            left_s, _ = signal.getitimer(signal.ITIMER_REAL)
            if is_daemon_loading(self._run_dir, self._services.identity):
                signal.setitimer(signal.ITIMER_REAL, LINGER_S_MAX)
            elif left_s <= DRAIN_S_MAX:
                self._end_soon()
            await asyncio.sleep(LOADING_POLL_S)


def _exit_within(seconds: float) -> None:
    """Have the kernel end this process in time even if its event loop stalls. An earlier deadline stays in force."""
    left_s, _ = signal.getitimer(signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, min(seconds, left_s or seconds))
