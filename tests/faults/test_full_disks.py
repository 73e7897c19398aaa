"""A real agent, guardian and daemon whose data directory or run directory fills up."""

from __future__ import annotations

import contextlib
import errno
import os
import time

import pytest
from faults.single_node import (
    GENERIC,
    NOT_RUNNING,
    OK,
    PERMISSION,
    PROMOTED,
    fill,
    left_nothing,
    mounted,
    refused,
)
from support.agent_node import RECURRING
from support.marks import only_long
from support.problems import is_stated
from support.real_node import RealNode
from support.waiting import eventually

from food.client.client import Client
from food.client.errors import NoSpace, OutcomeUnknown, Unavailable
from food.conditions.catalog import Code
from food.core.raft.replica_state import FLUSH_MS
from food.core.state.leases import ITERATION_MS_MAX
from food.daemon.daemon import SPACE_CHECK_IDLE_MS
from food.guardian import locks


def write_until_refused(client: Client, first: int) -> tuple[int, NoSpace]:
    """Write large values under keys numbered from `first`. Return the number of the key that was refused, and why."""
    for number in range(first, 1000):
        try:
            client.put(b"%d" % number, bytes(100_000))
        except NoSpace as refusal:
            return number, refusal
    raise AssertionError("no write was refused")


def wait_until_space_is_settled(client: Client) -> None:
    """Wait until the daemon has flushed its state, and has measured the free space after that.

    Each is due after an interval of the daemon's clock. That clock skips long pauses, but it counts a short pause
    between two requests in full, however busy the machine is.
    """
    for interval_ms in (FLUSH_MS, SPACE_CHECK_IDLE_MS):
        for _ in range(0, interval_ms, ITERATION_MS_MAX):
            time.sleep(ITERATION_MS_MAX / 1000)
            client.get(b"absent")


def test_filling_disk_refuses_writes_early_and_allows_deletes(node: RealNode) -> None:
    """The daemon keeps an eighth of the 64 MiB free. It refuses writes until there is space, but keeps running."""
    with mounted(node.data_dir, "size=64m"):
        node.up()
        with node.client() as client:
            # The daemon reserves space for flushing what was written, and frees some of it after the flush. So a
            # refusal lasts only if no write was accepted since the last flush.
            flushed, (written, why) = 0, write_until_refused(client, 0)
            while written > flushed:
                wait_until_space_is_settled(client)
                flushed, (written, why) = written, write_until_refused(client, written)
            assert str(node.data_dir) in str(why) and "8 are reserved" in str(why)
            assert not why.maybe_executed and written > 100
            assert client.get(b"0") and client.get(b"%d" % (written - 1)) and not client.get(b"%d" % written)
            assert client.range(b"", limit=5)
            with pytest.raises(NoSpace):
                client.cas(b"0", 2, b"smaller, but who knows")
            assert node("monitor") == PROMOTED
            eventually("crm_mon shows it", lambda: is_stated(Code.NO_SPACE(), node.cli.attribute("food-state")))
            assert str(node.data_dir) in node.report()["self"]["no_space"]
            for number in range(written):
                assert client.delete(b"%d" % number)
            eventually("writes again", lambda: not node.report()["self"]["no_space"])
            assert client.put(b"again", bytes(100_000))
        assert "disk space recovered" in node.log
        assert node("stop") == OK


@only_long
def test_disk_filled_by_others_stops_the_daemon_with_a_reason_and_loses_no_write(node: RealNode) -> None:
    with mounted(node.data_dir, "size=64m"):
        node.up()
        with node.client() as client:
            client.put(b"before", b"v")
        with node.client(timeout_s=2) as client:
            fill(node.data_dir)
            acknowledged = []

            def write() -> bool:
                with contextlib.suppress(OutcomeUnknown, NoSpace, Unavailable):
                    client.put(b"%d" % len(acknowledged), bytes(1_000_000))
                    acknowledged.append(len(acknowledged))
                return not node.pid(locks.DAEMON_LOCK)

            eventually("its death", write)
        refused(node, "monitor", NOT_RUNNING, "disk is full: free disk space")
        assert node("demote") == OK and node("stop") == OK
        refused(node, "start", GENERIC, "disk is full: free disk space")
        assert node("stop") == OK
        left_nothing(node)
        (node.data_dir / "filler").unlink()
        node.up()
        with node.client() as client:
            assert client.get(b"before")
            assert all(client.get(b"%d" % number) for number in acknowledged)
        assert node("stop") == OK


@only_long
def test_a_full_run_directory_is_named_and_prevents_no_stop(node: RealNode) -> None:
    run = node.run_dir.parent
    with mounted(run, "size=64k"):
        fill(run)
        refused(node, "start", PERMISSION, os.strerror(errno.ENOSPC))
        (run / "filler").unlink()
        assert node("start") == OK and node("stop") == OK
        fill(run)
        node.up()  # the lock files have kept their blocks
        eventually("the log says it", lambda: f"{node.run_dir}/attributes" in node.log)
        node.kill(locks.DAEMON_LOCK)
        moving = node.run_dir / "moving"
        eventually("the time of its death", lambda: moving.exists() and moving.stat().st_mtime < time.monotonic())
        assert node("demote") == OK
        eventually("a failed monitor", lambda: node("monitor", **RECURRING) == NOT_RUNNING)
        assert "is full" in node.reason
        assert node("stop") == OK and node.cli.score is None
