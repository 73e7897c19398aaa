"""Read the timeouts of sbd that the CIB does not hold: from this node's sbd configuration and the shared disks."""

from __future__ import annotations

import re
from typing import NamedTuple

from food.foodctl.doctor import fence_agents, fencing, sbd_config
from food.foodctl.doctor.cib import Cib, seconds


class SbdTimeouts(NamedTuple):
    msgwait_s: dict[str, float]  # by the id of the fence device; missing if its disks cannot be read
    watchdog_s: float = 0.0  # SBD_WATCHDOG_TIMEOUT; 0 if it is not known


def read_sbd_timeouts(cib: Cib) -> SbdTimeouts:
    config = sbd_config.read_config() if fencing.has_sbd(cib) else None
    settings = config.settings if config else {}
    msgwait_s = {}
    for device in fencing.devices(cib):
        if device.agent in fence_agents.SBD:
            given = device.parameters.get("devices") or device.parameters.get("sbd_device")
            disks = re.findall(r"[^,;\s]+", given or settings.get("SBD_DEVICE", ""))
            if found := sbd_config.read_disk_timeouts(disks).get("msgwait"):
                msgwait_s[device.id] = float(found)
    return SbdTimeouts(msgwait_s, seconds(settings.get("SBD_WATCHDOG_TIMEOUT")))
