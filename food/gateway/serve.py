"""Everything that runs in the gateway's process."""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import resource
from contextlib import suppress

from food.gateway.api import Services
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.listen.listeners import Listeners
from food.gateway.reports import NOTICE_PREFIX, report

BEAT_S = 1.0
STDERR = 2
# Python searches new objects for garbage once there are so many. Its own limit of 700 is reached by a few requests at
# the same time, and the searches took a twentieth of the processor time. 500 reads at the same time hold about 15,000.
GC_THRESHOLD = 30_000


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Uses uvloop if it is installed: it is faster, and needs less memory for a connection with TLS."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


async def serve(args: argparse.Namespace) -> None:
    """Runs until one of its tasks fails. Then the process ends, so that clients go on at another node."""
    raise_open_file_limit()
    gc.set_threshold(GC_THRESHOLD)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(live_with_parent(os.getppid(), args.beats))
        daemons = Daemons(args.daemons.split(","))
        listeners, identity = Listeners(args, tasks), Identity(daemons)
        await identity.wait_for_cluster()
        keep_threads_from_preempting()
        services = Services(daemons, identity)
        if args.progress_s:
            services.watches.feed.progress_s = args.progress_s
        await services.logins.refresh()
        tasks.create_task(services.logins.run())
        tasks.create_task(identity.run())
        tasks.create_task(services.watches.run())
        tasks.create_task(listeners.renew_certificates(services))
        await listeners.open(services)
        if args.port and args.local == "open":
            who = "whoever reaches it" if args.plaintext else "every local user"
            report(
                NOTICE_PREFIX,
                f"port {args.port} is open: {who} can read and write every key; etcd_local=group closes it",
            )


def raise_open_file_limit() -> None:
    """Every connection takes one, and the usual limit of 1024 is too low."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def keep_threads_from_preempting() -> None:
    """Each request wakes a thread of ZeroMQ's. If no processor is idle, it would interrupt the event loop to send this
    one request. With SCHED_BATCH it waits for its turn, and then sends all that there are."""
    with suppress(OSError):  # if the kernel refuses, the gateway is only slower
        for thread in map(int, os.listdir("/proc/self/task")):
            if thread != os.getpid():
                os.sched_setscheduler(thread, os.SCHED_BATCH, os.sched_param(0))


class ParentGone(Exception):
    """The guardian has ended. The next one starts a gateway of its own."""


async def live_with_parent(parent: int, beats: bool) -> None:
    """Ends with the parent. Sends the guardian a heartbeat each second: an empty line on standard error."""
    while os.getppid() == parent:
        if beats:
            os.write(STDERR, b"\n")
        await asyncio.sleep(BEAT_S)
    raise ParentGone(f"process {parent}, which started this one, has ended")
