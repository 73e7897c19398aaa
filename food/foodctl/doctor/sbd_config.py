"""Findings about sbd's settings on this node.

Debian and Ubuntu keep them in /etc/default/sbd, RHEL and SLES in /etc/sysconfig/sbd. sbd ignores the other file.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from food.client.errors import Unavailable
from food.foodctl.doctor import fencing
from food.foodctl.doctor.cib import is_true, seconds
from food.foodctl.doctor.cli import run
from food.foodctl.doctor.facts import Facts
from food.foodctl.doctor.finding import DANGER, WARNING, Finding
from food.foodctl.doctor.locations import is_pair
from food.shared.unit_options import read_statements

USUAL_FILES = ("/etc/default/sbd", "/etc/sysconfig/sbd")
DELAY_START = "SBD_DELAY_START"


class SbdConfig(NamedTuple):
    files: list[str]  # those that sbd.service reads; the last one takes precedence
    settings: dict[str, str]  # as sbd gets them at its next start
    ignored: dict[str, dict[str, str]]  # by path: the settings in a usual file that sbd.service does not read


def read_config() -> SbdConfig | None:
    """Read sbd's settings from where its systemd unit takes them. Return None if that cannot be determined."""
    with suppress(Unavailable, ValueError, OSError):
        unit = run("systemctl", "show", "sbd.service", "--property=Environment,EnvironmentFiles")
        if files := re.findall(r"^EnvironmentFiles=(.+) \(ignore_errors=\w+\)$", unit, re.M):
            assignments = shlex.split(" ".join(re.findall(r"^Environment=(.*)$", unit, re.M)))
            settings = {name: value for name, _, value in (word.partition("=") for word in assignments)}
            for path in files:
                settings |= _read_settings(path)
            return SbdConfig(files, settings, {path: _read_settings(path) for path in USUAL_FILES if path not in files})
    return None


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
    fences_by_sbd = fencing.has_sbd_disk(facts.cib) or fencing.trusts_watchdog(facts.cib)
    delay = config.settings.get(DELAY_START, "")
    if fences_by_sbd and any(is_pair(facts, food) for food in facts.foods) and not _is_delay(delay):
        # sbd reads the file when it starts, so the next boot is covered without a restart.
        edit = ["sed", "-i", "-e", f"$a {DELAY_START}=yes", "-e", f"/^{DELAY_START}=/d", path]
        has_lines = os.path.isfile(path) and os.path.getsize(path)  # sed appends nothing to an empty file
        yield Finding(
            DANGER,
            "sbd-no-start-delay",
            f"{DELAY_START} is off in {path}, so {facts.local} can reboot and run food again before its fencing is"
            " reported",
            "Turn that setting on, on every node",
            shlex.join(edit) if has_lines else f"echo {DELAY_START}=yes >>{shlex.quote(path)}",
        )


def _is_delay(value: str) -> bool:
    return is_true(value) or seconds(value) > 0
