"""Findings about how sbd and Corosync's quorum work together.

sbd without a disk resets its node whenever it does not trust the quorum (src/sbd-cluster.c in sbd). That is so if
`two_node` is set and the peer's sbd has left, and at any time if a quorum device's sync_timeout exceeds the watchdog
timeout. No step of a remedy may lead through one of these states.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from food.pacemaker.checks import false_fencing
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.cib import seconds
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import drill_times, fence_devices, fence_gate
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.sbd_config import GUIDE, SYNC_TIMEOUT_MS, describe_mismatch, sync_timeout_s

SYNC_MARGIN_S = 5  # by which a recommended watchdog timeout exceeds sync_timeout, as in crmsh
WATCHDOG_S = SYNC_TIMEOUT_MS // 1000 + SYNC_MARGIN_S


def watchdog_only(facts: Facts) -> Finding:
    """Return the finding for two nodes whose sbd has neither a disk nor a quorum device."""
    edit = "add the device to corosync.conf, and remove two_node, auto_tie_breaker and wait_for_all"
    return Finding(
        DANGER,
        "watchdog-only",
        "sbd has only a watchdog, so when one of the two nodes dies, the other one may reset itself",
        f"Give sbd a shared disk, or add a quorum device on a third machine ({GUIDE}). Adding the device to the running"
        " cluster can reset both nodes. So install corosync-qdevice on both, and then finish each of these steps on"
        f" both before the next: {_steps(facts, edit)}",
    )


def examine_vote_wait(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if Corosync stops waiting for the quorum device before a surviving node can have its vote."""
    needed_s = max(drill_times.longest_vote_wait_s(facts), fence_gate.heuristic_window_s(facts))
    if (sync_s := sync_timeout_s(facts.corosync)) <= needed_s:
        edit = "remove `timeout` and `sync_timeout` from the section `device` of corosync.conf"
        yield Finding(
            DANGER,
            "short-sync-timeout",
            f"the quorum device may need {needed_s:.0f} s to vote, but its sync_timeout is {sync_s} s, so a node that"
            " loses its peer can lose its quorum, and reset itself",
            "Changing that in the running cluster can reset both nodes, so finish each of these steps on both before"
            f" the next: {_steps(facts, edit)}",
        )


def examine_reaction(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if a node that regains its quorum during its fencing would never be reset.

    Pacemaker reports the fencing all the same. The node's own Pacemaker then exits without stopping any resource, and
    systemd starts it again before the watchdog runs out.
    """
    if fence_devices.trusts_watchdog(facts.cib) and facts.cib.option("fence-reaction").lower() != "panic":
        yield Finding(
            WARNING,
            "no-fence-panic",
            "a node whose link returns during its watchdog fencing counts as fenced, but its resources keep running",
            "Let it reset itself when it learns of its fencing",
            facts.commands.option("fence-reaction", "panic"),
        )


def _steps(facts: Facts, edit: str) -> str:
    """Return the steps that give two nodes a quorum device with its default timeouts. `edit` changes corosync.conf."""
    steps = [f"`{command}`" for command in _longer_fencing_commands(facts, WATCHDOG_S)]
    steps.append("`systemctl stop pacemaker`")
    # While sbd has two_node, it resets the node that stops its Corosync last.
    if facts.corosync.get("quorum.two_node") == "1" or facts.is_two_node_deleted:
        steps.append("`corosync-cmapctl -s quorum.two_node u8 0`")
    steps += [
        "`systemctl stop corosync`",
        _watchdog_step(WATCHDOG_S),
        edit,
        "`systemctl enable corosync-qdevice && systemctl start --no-block corosync-qdevice pacemaker`",
    ]
    return _numbered(steps)


def examine_diskless(facts: Facts, watchdog_s: int) -> Iterator[Finding]:
    """Yield a finding if the timeouts of watchdog fencing do not allow for the quorum device's sync_timeout.

    `watchdog_s` is the timeout with which sbd will start next.
    """
    sync_s = sync_timeout_s(facts.corosync)
    if sync_s > watchdog_s:
        commands = _longer_fencing_commands(facts, sync_s + SYNC_MARGIN_S)
        steps = [*(f"`{command}`" for command in commands), _watchdog_step(sync_s + SYNC_MARGIN_S)]
        yield Finding(
            DANGER,
            "sbd-sync-timeout",
            f"{describe_mismatch(sync_s, watchdog_s)}, so sbd and Pacemaker will not start again on {facts.local}",
            f"Finish each of these steps on every node before the next: {_numbered(steps)}",
        )
    # A node that is cut off can keep its quorum for sync_timeout, and only then does its watchdog start to run out.
    elif sync_s and 0 < seconds(facts.cib.option("stonith-watchdog-timeout")) < sync_s + watchdog_s:
        name = facts.cib.options.name_in_effect("stonith-watchdog-timeout")
        level, harm = false_fencing.harm(facts)
        yield Finding(
            level,
            "sbd-sync-timeout",
            f"{name} is below the sum of the quorum device's sync_timeout"
            f" ({sync_s} s) and sbd's watchdog timeout ({watchdog_s} s): a node that is cut off can count as fenced"
            f" while it still runs, {harm}",
            "Raise it to twice the watchdog timeout",
            join_commands(*_longer_fencing_commands(facts, watchdog_s)),
        )


def examine_with_disk(facts: Facts, watchdog_s: int) -> Iterator[Finding]:
    """Yield a finding if sbd could not fall back on the quorum. `watchdog_s` is the timeout in the disk's header."""
    sync_s = sync_timeout_s(facts.corosync)
    if sync_s > watchdog_s:
        needed_s = sync_s + SYNC_MARGIN_S
        yield Finding(
            WARNING,
            "sbd-sync-timeout",
            f"{describe_mismatch(sync_s, watchdog_s)}, so sbd distrusts the quorum, and resets every node that"
            " loses its disks",
            f"To survive that, stop the cluster, and initialize the disks again with a watchdog timeout of {needed_s} s"
            f" and a msgwait of {2 * needed_s} s. Fencing then takes that msgwait,"
            f" which {facts.cib.options.name_in_effect('stonith-timeout')} must exceed",
        )


def _watchdog_step(watchdog_s: int) -> str:
    step = f"set SBD_WATCHDOG_TIMEOUT={watchdog_s} in sbd's settings, unless it is higher"
    if watchdog_s > WATCHDOG_S:  # SBD_DELAY_START=yes would then exceed systemd's default limit
        step += f", and give sbd.service a TimeoutStartSec of at least {3 * watchdog_s} s"
    return step


def _numbered(steps: list[str]) -> str:
    return "; ".join(f"({number}) {step}" for number, step in enumerate(steps, 1))


def _longer_fencing_commands(facts: Facts, watchdog_s: int) -> list[str]:
    """Return the commands that raise Pacemaker's timeouts to suit this watchdog timeout.

    They must run before sbd gets that timeout: Pacemaker exits if stonith-watchdog-timeout is below it. A negative
    stonith-watchdog-timeout follows sbd's by itself.
    """
    if not fence_devices.trusts_watchdog(facts.cib):
        return []
    commands, wait_s = [], 2 * watchdog_s
    limit_s = math.ceil(1.2 * wait_s)
    if fence_devices.fencing_timeout_s(facts.cib) < limit_s:
        commands.append(facts.commands.option("stonith-timeout", f"{limit_s}s"))
    if 0 < seconds(facts.cib.option("stonith-watchdog-timeout")) < wait_s:
        commands.append(facts.commands.option("stonith-watchdog-timeout", f"{wait_s}s"))
    return commands
