"""Findings about safeguards that the CIB expects of this node, but whose files are missing, as on a replacement.

The files that food's parameters name are not examined here, because the daemons report those themselves.
food/pacemaker/checks/node_needs.py lists all that a node needs, and checks what the CIB does not show.
"""

from __future__ import annotations

import os
import pwd
import subprocess
from collections.abc import Iterator

from food.foodctl.backups.upload import UPLOAD_PROGRAM
from food.foodctl.doctor.checks.backups import backups_ended
from food.pacemaker import mail_alert
from food.pacemaker.checks import node_needs
from food.pacemaker.checks.finding import WARNING, Finding
from food.pacemaker.facts import drill_times, fence_devices
from food.pacemaker.facts.drill_result import JOURNAL_FILE, Verdict
from food.pacemaker.facts.locations import may_run
from food.pacemaker.facts.model import Facts
from food.pacemaker.schedule_record import read_schedule_records
from food.shared.files.backup_status import BACKUP_STATUS_FILE, NIGHTLY_STATUS_FILE

FENCE_FILE_PARAMETERS = ("identity_file", "passwd_script", "password_script")
ALERT_USER = "hacluster"
PROBE_S = 5.0


def examine(facts: Facts) -> Iterator[Finding]:
    yield from _alert_agents(facts)
    yield from _backups(facts)
    yield from _drill(facts)
    yield from _fence_device_files(facts)
    yield from node_needs.examine(facts)


def _alert_agents(facts: Facts) -> Iterator[Finding]:
    for alert in facts.cib.root.iterfind("configuration/alerts/alert"):
        path = alert.get("path", "")
        if not os.access(path, os.X_OK):
            text = f"{facts.local} cannot run the alert {alert.get('id')}, because it has no executable file {path}"
            remedy = "Copy it from another node, with the files that it reads"
            if path == mail_alert.AGENT:
                remedy = "Install the current version of food on this node"
            yield Finding(WARNING, "no-alert-agent", text, remedy)
        elif _is_denied_to_alert_user(path):
            text = f"{facts.local} cannot run the alert {alert.get('id')}, because {ALERT_USER} may not execute {path}"
            remedy = "Let that user read and execute it, and enter its directories, without a supplementary group"
            yield Finding(WARNING, "no-alert-agent", text, remedy)


def _is_denied_to_alert_user(path: str) -> bool:
    """Return whether the user that runs Pacemaker's alerts may not run a program. Only root can find that out."""
    try:
        user = pwd.getpwnam(ALERT_USER)
        argv = ["test", "-r", path, "-a", "-x", path]
        # Pacemaker drops the user's supplementary groups.
        probe = subprocess.run(argv, user=user.pw_uid, group=user.pw_gid, extra_groups=[], timeout=PROBE_S, check=False)
    except (KeyError, OSError, subprocess.TimeoutExpired):
        return False
    return probe.returncode != 0


def _fence_device_files(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for each missing file of a fence device that this node uses against another."""
    others = [node for node in facts.nodes if node != facts.local]
    used = {device.id: device for node in others for level in fence_devices.usable(facts, node) for device in level}
    for device in (one for one in used.values() if may_run(facts, one, facts.local)):
        for parameter in FENCE_FILE_PARAMETERS:
            value = device.parameters.get(parameter, "")
            program = value.partition(" ")[0]  # a script may have arguments
            if value.startswith("/") and not os.path.exists(value) and not os.path.exists(program):
                text = f"{facts.local} lacks the file that {parameter} of the fence device {device.id} names"
                yield Finding(WARNING, "node-lacks", text, "Restore that file, or this node cannot use the device")


def _backups(facts: Facts) -> Iterator[Finding]:
    for food in facts.foods:
        for record in read_schedule_records(facts.cib, food.resource.id):
            if record.node != facts.local or record.is_overdue(facts.now):  # every node reports an overdue one
                continue
            uploader = UPLOAD_PROGRAM.format(record.clone)
            lacks_uploader = record.is_uploaded and not os.path.lexists(uploader)
            has_nightly_upload = record.is_uploaded and os.path.lexists(NIGHTLY_STATUS_FILE.format(record.clone))
            if not has_nightly_upload and not os.path.lexists(BACKUP_STATUS_FILE.format(record.clone)):
                also = f", nor the upload program {uploader}" if lacks_uploader else ""
                yield backups_ended(record, f"this machine has no record of that schedule{also}")
            elif lacks_uploader:
                yield backups_ended(record, f"its upload program {uploader} is gone")


def _drill(facts: Facts) -> Iterator[Finding]:
    """Yield a finding if another machine has passed this node's drill, which leaves its journal on the machine."""
    node = facts.local
    result = drill_times.current_result(facts, node)
    if result is None or result.verdict is not Verdict.PASSED or os.path.lexists(JOURNAL_FILE):
        return
    if drill_times.can_drill(facts, node):
        text = f"another machine has passed the drill of {node}, so the fence device may not turn this one off"
        yield Finding(WARNING, "drill-outdated", text, f"Repeat the drill on {node}", "foodctl drill")
