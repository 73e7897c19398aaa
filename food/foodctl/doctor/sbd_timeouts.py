"""Read the timeouts of sbd that the CIB does not hold: from this node's sbd configuration and the shared disks."""

from __future__ import annotations

import re

from food.foodctl.doctor import fence_agents, fencing, sbd_config
from food.foodctl.doctor.facts import SbdTimeouts
from food.foodctl.pacemaker.cib import Cib, seconds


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
