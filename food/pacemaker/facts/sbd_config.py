"""Read sbd's settings from this node's files and from the shared disks.

Debian and Ubuntu keep them in /etc/default/sbd, RHEL and SLES in /etc/sysconfig/sbd. sbd ignores the other file.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from functools import cache

from food.pacemaker.cib import Cib, seconds
from food.pacemaker.cli import run
from food.pacemaker.facts import fence_agents, fence_devices
from food.pacemaker.facts.model import Sbd, SbdConfig
from food.shared.errors import Unavailable
from food.shared.unit_options import read_statements

USUAL_FILES = ("/etc/default/sbd", "/etc/sysconfig/sbd")
GUIDE = "handbook/guides/layouts.md#set-up-two-servers-with-only-their-watchdogs"
SYNC_TIMEOUT_MS = 30_000  # the default of quorum.device.sync_timeout
DUMP_S = 5.0  # sbd's own I/O timeout is 3 s
SYSTEMD_UNITS_S = {"h": 3600, "min": 60, "s": 1}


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


def _read_header(disk: str) -> dict[str, int]:
    """Return the timeouts, such as "watchdog" and "msgwait", in a disk's header, or {} if it cannot be read."""
    try:
        dump = run("sbd", "-d", disk, "dump", timeout_s=DUMP_S)
    except Unavailable:
        return {}
    return {name: int(value) for name, value in re.findall(r"\((\w+)\) *: *(\d+)", dump)}


def read_sbd(cib: Cib) -> Sbd:
    """Read this node's sbd configuration, and the headers of the disks that it or a fence device names."""
    config = read_config() if fence_devices.has_sbd(cib) else None
    settings, read_once = config.settings if config else {}, cache(_read_header)

    def header(disks: list[str]) -> dict[str, int]:
        return next(filter(None, map(read_once, disks)), {})  # sbd requires equal headers, so any readable one will do

    msgwait_s = {}
    for device in fence_devices.devices(cib):
        if device.agent in fence_agents.SBD:
            given = device.parameters.get("devices") or device.parameters.get("sbd_device")
            disks = re.findall(r"[^,;\s]+", given or settings.get("SBD_DEVICE", ""))
            if disk_msgwait_s := header(disks).get("msgwait"):
                msgwait_s[device.id] = float(disk_msgwait_s)
    return Sbd(msgwait_s, seconds(settings.get("SBD_WATCHDOG_TIMEOUT")), config, header(config.disks if config else []))


def _read_settings(path: str) -> dict[str, str]:
    statements = read_statements(path)
    return {name: value for _, name, value in statements if value is not None and re.fullmatch(r"SBD_\w+", name)}


def sync_timeout_s(corosync: Mapping[str, str]) -> int:
    """Return the quorum device's sync_timeout, rounded down as by sbd, or 0 without a quorum device."""
    if not corosync.get("quorum.device.model"):
        return 0
    given = corosync.get("quorum.device.sync_timeout", "")
    return (int(given) if given.isdecimal() else SYNC_TIMEOUT_MS) // 1000


def describe_mismatch(sync_s: int, watchdog_s: int) -> str:
    return f"the quorum device's sync_timeout ({sync_s} s) exceeds sbd's watchdog timeout ({watchdog_s} s)"


def explain_failed_start(corosync: Mapping[str, str]) -> str:
    """Return why sbd keeps Pacemaker from starting on this node, with the remedy, or "" if no reason is known."""
    config, sync_s = read_config(), sync_timeout_s(corosync)
    if not config or not config.enabled or config.disks or sync_s <= config.watchdog_s:
        return ""
    # A longer watchdog timeout would let sbd start, but Pacemaker exits if its own timeout in the CIB is then shorter.
    return (
        f"sbd keeps Pacemaker from starting, because {describe_mismatch(sync_s, config.watchdog_s)}. On every node,"
        " remove the quorum device from corosync.conf and reboot. Then run the doctor again"
    )
