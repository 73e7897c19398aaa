"""Findings about sbd's settings on this node."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

from food.pacemaker.checks import false_fencing, sbd_quorum
from food.pacemaker.checks.finding import WARNING, Finding
from food.pacemaker.cib import is_true, seconds
from food.pacemaker.commands import join_commands
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.locations import is_pair
from food.pacemaker.facts.model import Facts, SbdConfig

DELAY_START = "SBD_DELAY_START"
DROP_IN = "/etc/systemd/system/sbd.service.d/start-delay.conf"  # sorts after those of crmsh and the ha_cluster role
START_S_MIN, START_S = 15, 60  # the time that sbd needs to start after its delay, and the time that a remedy allows


def examine(facts: Facts) -> Iterator[Finding]:
    config, header = facts.sbd.config, facts.sbd.header
    if not config:
        return
    path = config.files[-1]
    for other, settings in config.ignored.items():
        if names := [name for name, value in settings.items() if config.settings.get(name) != value]:
            yield Finding(
                WARNING,
                "sbd-ignored-file",
                f"sbd on {facts.local} reads {path}, so {', '.join(names)} in {other} has no effect",
                f"On every node, move the settings that you need to {path}, and delete {other}",
            )
    if not config.disks:
        yield from sbd_quorum.examine_diskless(facts, config.watchdog_s)
    elif "watchdog" in header and is_true(config.settings.get("SBD_PACEMAKER", "yes")):
        yield from sbd_quorum.examine_with_disk(facts, header["watchdog"])
    fences_by_sbd = fence_devices.has_sbd_disk(facts.cib) or fence_devices.trusts_watchdog(facts.cib)
    if fences_by_sbd and any(is_pair(facts, food) for food in facts.foods):
        yield from _start_delay(facts, config, header.get("msgwait", 2 * config.watchdog_s))


def _start_delay(facts: Facts, config: SbdConfig, needed_s: int) -> Iterator[Finding]:
    """Yield a finding if sbd's start delay is below `needed_s`, which is the delay that the value `yes` gives."""
    delay, path = config.settings.get(DELAY_START, ""), config.files[-1]
    if is_true(delay) or seconds(delay) >= needed_s:
        return
    commands = []
    if 0 < config.start_timeout_s < needed_s + START_S_MIN:  # systemd would end the start, and not start Pacemaker
        commands += [
            f"mkdir -p {os.path.dirname(DROP_IN)}",
            f"printf '[Service]\\nTimeoutStartSec={needed_s + START_S}\\n' >{DROP_IN}",
            "systemctl daemon-reload",
        ]
    # sbd reads the file when it starts, so the next boot is covered without a restart.
    edit = ["sed", "-i", "-e", f"$a {DELAY_START}=yes", "-e", f"/^{DELAY_START}=/d", path]
    has_lines = os.path.isfile(path) and os.path.getsize(path)  # sed appends nothing to an empty file
    commands.append(shlex.join(edit) if has_lines else f"echo {DELAY_START}=yes >>{shlex.quote(path)}")
    yield Finding(
        false_fencing.harm(facts)[0],
        "sbd-no-start-delay",
        f"{DELAY_START} is {f'below {needed_s} s' if seconds(delay) else 'off'} in {path}, so {facts.local} can reboot"
        " and run food again before its fencing is reported",
        "Set it to yes, on every node",
        join_commands(*commands),
    )
