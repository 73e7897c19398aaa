"""Findings about sbd's settings on this node.

Debian and Ubuntu keep them in /etc/default/sbd, RHEL and SLES in /etc/sysconfig/sbd. sbd ignores the other file.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from food.client.errors import Unavailable
from food.foodctl.doctor import fencing, sbd_quorum
from food.foodctl.doctor.facts import Facts
from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.doctor.locations import is_pair
from food.foodctl.pacemaker.cib import is_true, seconds
from food.foodctl.pacemaker.cli import run
from food.foodctl.pacemaker.commands import join_commands
from food.shared.unit_options import read_statements

USUAL_FILES = ("/etc/default/sbd", "/etc/sysconfig/sbd")
DELAY_START = "SBD_DELAY_START"
DROP_IN = "/etc/systemd/system/sbd.service.d/start-delay.conf"  # sorts after those of crmsh and the ha_cluster role
WATCHDOG_S = 5  # sbd's default, except on s390
DUMP_S = 5.0  # sbd's own I/O timeout is 3 s
START_S_MIN, START_S = 15, 60  # the time that sbd needs to start after its delay, and the time that a remedy allows
SYSTEMD_UNITS_S = {"h": 3600, "min": 60, "s": 1}


class SbdConfig(NamedTuple):
    files: list[str]  # those that sbd.service reads; the last one takes precedence
    settings: dict[str, str]  # as sbd gets them at its next start
    ignored: dict[str, dict[str, str]]  # by path: the settings in a usual file that sbd.service does not read
    start_timeout_s: int = 0  # of sbd.service; 0 if there is no limit
    enabled: bool = True  # whether Pacemaker's unit requires sbd's

    @property
    def disks(self) -> list[str]:
        return self._option("d") or re.findall(r"[^;\s]+", self.settings.get("SBD_DEVICE", ""))

    @property
    def watchdog_s(self) -> int:
        """The watchdog timeout that applies without a disk."""
        given = [self.settings.get("SBD_WATCHDOG_TIMEOUT"), *self._option("1")]
        return int(seconds(given[-1])) or WATCHDOG_S

    def _option(self, letter: str) -> list[str]:
        """Return the values of an option in SBD_OPTS, which takes precedence over the other settings."""
        return re.findall(rf"(?<!\S)-{letter}\s*(\S+)", self.settings.get("SBD_OPTS", ""))


def read_config() -> SbdConfig | None:
    """Read sbd's settings from where its systemd unit takes them. Return None if that cannot be determined."""
    with suppress(Unavailable, ValueError, OSError):
        properties = "Environment,EnvironmentFiles,TimeoutStartUSec,UnitFileState"
        unit = run("systemctl", "show", "sbd.service", f"--property={properties}")
        if files := re.findall(r"^EnvironmentFiles=(.+) \(ignore_errors=\w+\)$", unit, re.M):
            values = dict(re.findall(r"^(\w+)=(.*)$", unit, re.M))
            assignments = shlex.split(values.get("Environment", ""))
            settings = {name: value for name, _, value in (word.partition("=") for word in assignments)}
            for path in files:
                settings |= _read_settings(path)
            ignored = {path: _read_settings(path) for path in USUAL_FILES if path not in files}
            parts = re.findall(r"(\d+)(?:\.\d+)?(h|min|s)\b", values.get("TimeoutStartUSec", ""))  # 1min 30s
            timeout_s = sum(int(count) * SYSTEMD_UNITS_S[name] for count, name in parts)
            return SbdConfig(files, settings, ignored, timeout_s, values.get("UnitFileState") == "enabled")
    return None


def read_disk_timeouts(disks: list[str]) -> dict[str, int]:
    """Return the timeouts, such as "watchdog" and "msgwait", in the header of the first disk that can be read.

    sbd requires equal headers.
    """
    for disk in disks:
        with suppress(Unavailable):
            if found := re.findall(r"\((\w+)\) *: *(\d+)", run("sbd", "-d", disk, "dump", timeout_s=DUMP_S)):
                return {name: int(value) for name, value in found}
    return {}


def _read_settings(path: str) -> dict[str, str]:
    statements = read_statements(path)
    return {name: value for _, name, value in statements if value is not None and re.fullmatch(r"SBD_\w+", name)}


def examine(facts: Facts) -> Iterator[Finding]:
    if not fencing.has_sbd(facts.cib) or not (config := read_config()):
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
    header = read_disk_timeouts(config.disks)
    if not config.disks:
        yield from sbd_quorum.examine_diskless(facts, config.watchdog_s)
    elif "watchdog" in header and is_true(config.settings.get("SBD_PACEMAKER", "yes")):
        yield from sbd_quorum.examine_with_disk(facts, header["watchdog"])
    fences_by_sbd = fencing.has_sbd_disk(facts.cib) or fencing.trusts_watchdog(facts.cib)
    if fences_by_sbd and any(is_pair(facts, food) for food in facts.foods):
        yield from _start_delay(facts, config, header.get("msgwait", 2 * config.watchdog_s))


def explain_failed_start(corosync: Mapping[str, str]) -> str:
    """Return why sbd keeps Pacemaker from starting on this node, with the remedy, or "" if no reason is known."""
    config = read_config()
    if not config or not config.enabled or config.disks:
        return ""
    return sbd_quorum.explain_failed_start(corosync, config.watchdog_s)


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
        DANGER,
        "sbd-no-start-delay",
        f"{DELAY_START} is {f'below {needed_s} s' if seconds(delay) else 'off'} in {path}, so {facts.local} can reboot"
        " and run food again before its fencing is reported",
        "Set it to yes, on every node",
        join_commands(*commands),
    )
