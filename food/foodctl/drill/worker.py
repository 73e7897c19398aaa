"""The process that freezes this node and waits for the power to go. It is detached from the operator's terminal."""

from __future__ import annotations

import os
import signal
import sys
import syslog
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress

from food.client.client import Client
from food.client.errors import FoodError, Unavailable
from food.client.status import NodeStatus
from food.conditions.entry import Trait
from food.foodctl.drill import processes
from food.foodctl.drill.journal import JournalWriter
from food.foodctl.drill.procedure import Group, Observation
from food.foodctl.drill.verdict import Setting
from food.foodctl.health.status_text import describe_failover_blockers
from food.foodctl.interface import OUTCOME_UNKNOWN
from food.foodctl.messages import warn
from food.pacemaker import cli
from food.pacemaker.facts.drill_result import Verdict
from food.shared.cluster.cmap import parse_cmap
from food.shared.wire.roles import Role

OBSERVE_EVERY_S = 0.2
STATUS_S = 0.5  # the peers name this node as the primary, so each query also waits for it, in vain
SILENT_S = 5.0  # a peer that has not answered for this long may be off
COROSYNC_S = 3.0
MEMBERS = "runtime.members."
SYSTEMD_DIRECTORY = "/run/systemd/system"


def run_detached(work: Callable[[], int]) -> int | None:
    """Run `work` in a child process that outlives this one and its terminal.

    Return the child's exit code, or None if it was killed. No ZeroMQ context may be open.
    """
    for stream in filter(None, (sys.stdout, sys.stderr)):
        with suppress(OSError):
            stream.flush()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        return code if code >= 0 else None
    code = OUTCOME_UNKNOWN
    try:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.setsid()
        _leave_login_session()
        code = work()
    except BaseException:  # os._exit would hide the traceback; the exit code stays OUTCOME_UNKNOWN
        traceback.print_exc()
    finally:
        os._exit(code)  # the child must never return into its parent's callers


def log_critical(text: str) -> None:
    """Write to the system log, because the terminal may be gone."""
    syslog.openlog("foodctl")
    syslog.syslog(syslog.LOG_DAEMON | syslog.LOG_CRIT, text)


def _leave_login_session() -> None:
    """Move this process to a systemd scope of its own, because logind may kill a session's processes at its end."""
    if os.path.isdir(SYSTEMD_DIRECTORY):
        manager = "org.freedesktop.systemd1", "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager"
        scope = f"food-drill-{os.getpid()}.scope", "fail", "1", "PIDs", "au", "1", str(os.getpid()), "0"
        with suppress(Unavailable):  # the journal still shows whether the drill was killed
            cli.run("busctl", "call", *manager, "StartTransientUnit", "ssa(sv)a(sa(sv))", *scope)


def _read_members() -> dict[str, int]:
    """Return how often each present member of Corosync has joined, by node ID."""
    values = parse_cmap(cli.run("corosync-cmapctl", MEMBERS, timeout_s=COROSYNC_S))
    present = (key.split(".")[2] for key, value in values.items() if key.endswith(".status") and value == "joined")
    return {number: int(values.get(f"{MEMBERS}{number}.join_count", 0)) for number in present}


def is_promoted(peer: NodeStatus) -> bool:
    """Return whether Pacemaker has promoted a peer, which it does only after a fencing was reported as successful.

    A takeover waits for no fencing, so an interim primary does not count.
    """
    return peer.role in (Role.CANDIDATE, Role.PRIMARY) and not peer.interim


class LocalMachine:
    """The `procedure.Machine` that acts on this node.

    `peers` has the endpoints of `client`, by node. `way_out` tells the operator how to end the pause by hand.
    """

    def __init__(self, setting: Setting, client: Client, peers: Mapping[str, str], lock: int, way_out: str) -> None:
        self._setting, self._client, self._peers, self._way_out = setting, client, peers, way_out
        self._processes = processes.find_processes()
        self._members = _read_members()
        self._frozen_at = 0.0
        self._answered_s = dict.fromkeys(peers, 0.0)  # when each peer last answered, counted from the freeze
        self._has_sigterm = False
        self._journal = JournalWriter(setting, lock)
        signal.signal(signal.SIGTERM, self._on_sigterm)

    def why_not_ready(self) -> str:
        """Return why the node must not be frozen now, or "" if it may. Call this immediately before the freeze.

        Only the primary may go on, so two nodes never freeze together, with nobody left to fence them.
        """
        if self._has_sigterm:
            return "the drill has received SIGTERM"
        if missing := [group.name.lower() for group, found in self._processes.items() if not found]:
            return f"the processes of {' and '.join(missing)} were not found on this node"
        status = self._client.status(everybody=True)
        daemons = {daemon.node: daemon for daemon in status.nodes.values()}
        if silent := [node for node in self._peers if node not in daemons]:
            return f"food on {silent[0]} does not answer at {self._peers[silent[0]]}, where the drill must watch it"
        primary = status.primary
        if primary is None or (primary.node, primary.epoch) != (self._setting.node, self._setting.epoch):
            return f"{self._setting.node} is no longer the primary"
        if primary.interim:  # the promoted node would take its role back, which would pass for a lie
            return f"{self._setting.node} is only the interim primary"
        if any(self._setting.node in (daemon.unfenced or ()) for daemon in daemons.values()):
            return "a peer still reports an earlier loss of this node"
        if primary.failover_ready is None or describe_failover_blockers(primary, ignored=Trait.ENDS_BY_DRILL):
            return "a failover would no longer work"
        return ""

    def freeze(self, group: Group) -> None:
        processes.send_signal(self._processes[group], signal.SIGSTOP)

    def resume(self, group: Group) -> None:
        processes.send_signal(reversed(self._processes[group]), signal.SIGCONT)

    def start_heartbeat(self) -> None:
        # The clock starts after the last message to a peer, so the journal never overstates how long the node ran.
        self._frozen_at = time.monotonic()
        self._journal.start_heartbeat(self._frozen_at)

    def record(self, verdict: Verdict) -> None:
        self._journal.record(verdict)

    def warn_of_silence(self, peer: str) -> None:
        node = self._setting.node
        text = (
            f"food on {peer} has stopped answering. If {peer} is off or rebooting, the fence device of {node} points "
            f"at the wrong machine: cut {node}'s power, start the cluster on both nodes, and correct the device's "
            "address, plug or pcmk_host_map"
        )
        log_critical(text)
        warn(text)

    def warn_of_delay(self) -> None:
        text = (
            f"the drill has failed: {self._setting.node} is still on. It stays frozen while Pacemaker repeats the "
            f"fencing, and continues once Pacemaker gives up. To end the pause sooner, {self._way_out}"
        )
        log_critical(text)
        warn(text)

    def observe(self) -> Observation:
        time.sleep(OBSERVE_EVERY_S)
        peers: list[NodeStatus] = []
        with suppress(FoodError):
            peers = [one for one in self._client.status().nodes.values() if one.node != self._setting.node]
        cluster = (*self._processes[Group.COROSYNC], *self._processes[Group.PACEMAKER])
        elapsed_s = time.monotonic() - self._frozen_at
        answered = {peer.node for peer in peers}
        self._answered_s.update((node, elapsed_s) for node in self._peers if node in answered)
        return Observation(
            elapsed_s,
            cluster_continued=any(map(is_promoted, peers)),
            fencing_abandoned=any(self._setting.node in (peer.unfenced or ()) for peer in peers),
            terminating=self._has_sigterm or any(map(processes.is_terminating, cluster)),
            corosync_runs=processes.is_running(cluster[0]),
            silent_peers=tuple(node for node, at_s in self._answered_s.items() if elapsed_s - at_s > SILENT_S),
        )

    def has_rejoined(self) -> bool:
        try:
            members = _read_members()
        except Unavailable:
            return False
        # Until it has noticed the pause, Corosync still shows the former membership.
        return members.keys() >= self._members.keys() and members != self._members

    def _on_sigterm(self, *_: object) -> None:
        self._has_sigterm = True
