"""Delete the promotion score and the node attributes that a killed guardian left in Pacemaker."""

import contextlib
import os
import select
import time

from food.guardian import locks
from food.guardian.cli_runner import CliRunner
from food.guardian.controllers.attributes import attribute_prefixes
from food.guardian.processes import SignalPipe, action_timeout_s, reap_children
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory
from food.pacemaker.tools import Instance

NOT_CLEARED = "Pacemaker's tools did not delete this node's promotion score and attributes in time"
ORPHANS_LIMIT_S = 2.0  # how long to wait for tools that the killed guardian had started
# No tool durations are known here, so the tools get this fraction of the action's timeout, which operators can raise.
# The agent's stop uses the rest for further attempts.
TIMEOUT_FRACTION = 1 / 3


def clear_pacemaker_state(
    files: RunDirectory, instance_id: str, node: str = "", *, interruptible: bool = False
) -> bool:
    """Delete this node's promotion score and attributes from Pacemaker, and return whether that succeeded.

    On failure the files in the run directory are kept, so that the next start or stop retries. If `interruptible`,
    SIGTERM and SIGINT end the attempt. `instance_id` is the parameter `id`, which by default names the resource, too.
    """
    poller = select.poll()
    signals = SignalPipe(poller)
    # Tools that the killed guardian had started hold this lock.
    orphans_exited = locks.wait_until_free(files.file(locks.TOOLS_LOCK), ORPHANS_LIMIT_S)
    ticket = None  # names the resource and the node, if systemd started the daemon
    with contextlib.suppress(ValueError):
        ticket = files.read_ticket("adopted")
    resource, ticket_node = ticket or (instance_id, "")
    files.load_attribute_names(attribute_prefixes(instance_id, resource))

    now = time.monotonic()
    # A reconciler that is stopping, and whose daemon has exited, runs exactly the deletions that are needed.
    instance = Instance(resource, node or ticket_node or os.uname().nodename)
    reconciler = Reconciler(now, watchdog_ms=0, instance=instance)
    reconciler.attributes.mark_unknown(files.attribute_names)
    reconciler.stop(now, TIMEOUT_FRACTION * action_timeout_s())
    reconciler.daemon_died("", now)
    tools = CliRunner(reconciler, poller)
    try:
        while not reconciler.may_exit(now):
            if signals.termination_requested() and interruptible:  # the call also drains the signal pipe
                return False
            while not tools.is_full() and (job := reconciler.next_job(now)):
                tools.start(job, now)
            wake_at = min(reconciler.wake_at(now), tools.read_at(now))
            poller.poll(max(0, wake_at - now) * 1000 + 1)
            now = time.monotonic()
            tools.read()
            for pid, status in reap_children():
                tools.on_child_exit(pid, status, now)
    finally:
        tools.kill_all()

    files.remove("moving")  # the marker of a failover in progress
    if not orphans_exited or not reconciler.is_cleared(now):  # an orphaned tool may restore what was deleted
        return False
    files.forget_attributes_and_adoption()
    return True
