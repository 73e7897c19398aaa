"""Report the outcome of scheduled backups to monitoring: `foodctl check`, a metric and an alert.

Each guardian (a daemon's supervisor) reads only the backup status file of its own clone. If a run cannot be attributed
to a clone on this node, its failure is therefore reported to all of them.

What an operator has set up on one node, a schedule or an upload, is also recorded in the CIB. The cluster then reports
when it is overdue, even if that node is gone. The nightly backups need no such record: every node expects its own.
"""

from __future__ import annotations

import argparse
import glob
import time
from pathlib import Path

from food.client.endpoints import PACEMAKER_CIB, RUN_DIR, STORE_LOCATION_FILE, dev_sockets, is_listening
from food.foodctl.backups.upload import UPLOAD_S_MAX, find_upload_program
from food.foodctl.endpoints import endpoints_named_by
from food.foodctl.messages import warn
from food.pacemaker import cli
from food.pacemaker.parameters import read_clones
from food.pacemaker.schedule_record import ScheduleRecord
from food.shared.cluster.resource_name import DEFAULT_RESOURCE
from food.shared.errors import Unavailable
from food.shared.files.backup_status import (
    BACKUP_STATUS_FILE,
    NIGHTLY_STATUS_FILE,
    read_backup_status,
    write_backup_status,
)
from food.shared.files.text_file import UnreadableFile
from food.shared.security.x509 import format_date

BACKUP_S_MAX = 3_600  # a run that has not finished by then counts as failed: it may have been killed


def local_clones() -> list[str]:
    """Return the names of the food resources that run on this node or are configured for it."""
    sockets = [*glob.glob(f"{glob.escape(RUN_DIR)}/*/client.sock"), *dev_sockets()]
    running = {Path(path).parent.name for path in sockets if is_listening(path)}
    try:
        configured = set(read_clones(PACEMAKER_CIB))
    except UnreadableFile:
        configured = {Path(path).stem for path in glob.glob(STORE_LOCATION_FILE.format("*"))}
    return sorted(running | configured)


def _is_in_cib(clone: str) -> bool:
    """Return whether this node's Pacemaker has the clone. Without root, return False."""
    try:
        return clone in read_clones(PACEMAKER_CIB)
    except UnreadableFile:
        return False


def _clone_to_back_up(options: argparse.Namespace, clones: list[str]) -> str | None:
    """Return the name of the food resource that the backup command addresses, or None if that is ambiguous."""
    if options.id:
        return str(options.id)
    endpoint = Path(",".join(endpoints_named_by(options) or ()))
    if endpoint.name == "client.sock" and endpoint.parent.name in clones:
        return endpoint.parent.name
    if len(clones) > 1:
        return None
    return clones[0] if clones else DEFAULT_RESOURCE


class Alarm:
    """The reporter of a scheduled backup's outcome to monitoring.

    It writes a status file with a warning and the time from which `foodctl check` and the metrics show that warning.
    Nothing is written without --overdue-h.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self._is_enabled = options.overdue_h is not None
        self._clones = local_clones()
        self.clone = _clone_to_back_up(options, self._clones)
        self._is_nightly = options.nightly
        self._unit = "food-backup" if options.nightly else f"food-backup@{self.clone}"
        self._status_file = NIGHTLY_STATUS_FILE if options.nightly else BACKUP_STATUS_FILE

    def begin(self) -> None:
        """Schedule a monitoring warning for the end of the allowed time, in case this backup is killed or hangs.

        A warning that is due earlier is kept.
        """
        if self.clone:
            deadline_s = time.time() + BACKUP_S_MAX
            if find_upload_program(self.clone):
                deadline_s += UPLOAD_S_MAX
            before = read_backup_status(self._status_file.format(self.clone))
            if not before or not before[0] or before[1] > deadline_s:
                text = f"of {format_date(time.time())} has not finished: see journalctl -u {self._unit}"
                self._write(self.clone, text, deadline_s)

    def succeed(self, overdue_h: int, *, is_recorded: bool) -> None:
        """Record a successful backup, which ends any monitoring warning.

        Unless the cluster has recorded it, leave a warning that is due in `overdue_h` hours.
        """
        if self.clone:
            remedy = f"see systemctl status {self._unit}.timer; if backups are no longer wanted, remove"
            text = (
                f"is overdue, the last one was made on {format_date(time.time())}: {remedy} "
                f"{BACKUP_STATUS_FILE.format(self.clone)}"
            )
            if is_recorded or self._is_nightly:
                text = ""
            self._write(self.clone, text, time.time() + 3600 * overdue_h, made_s=int(time.time()))
        if self._is_enabled and self._is_misaddressed():
            warn(f"the backup was made, but foodctl check will not report on this schedule: {self._address_problem()}")

    def record_in_cluster(self, overdue_h: int, *, is_uploaded: bool) -> bool:
        """Record a successful backup in the CIB, so that the cluster expects the next. Return whether that was done."""
        if self._is_nightly and not is_uploaded:  # it must not hide that a replaced node's schedule or upload has ended
            return False
        if not self._is_enabled or not self.clone or not _is_in_cib(self.clone):
            return False
        try:
            node = cli.run("crm_node", "--name").strip()
            ScheduleRecord(self.clone, node, int(time.time()), overdue_h, is_uploaded).store()
        except Unavailable as error:  # this must not fail the backup
            warn(f"the backup was made, but Pacemaker has no record of it, so foodctl check may warn: {error}")
            return False
        return True

    def fail(self, problem: str) -> None:
        """Record a failed backup, so that `foodctl check` warns from now on.

        `problem` completes a sentence that begins with "scheduled backup", for example "failed: disk full".
        """
        if self._is_misaddressed():
            for clone in self._clones:
                text = (
                    f"failed: {self._address_problem()}, then remove {BACKUP_STATUS_FILE.format(clone)}. It {problem}"
                )
                self._write(clone, text, 0)
        if self.clone:
            self._write(self.clone, f"{problem}; then run systemctl start {self._unit}", 0)

    def _is_misaddressed(self) -> bool:
        return bool(self._clones) and self.clone not in self._clones

    def _address_problem(self) -> str:
        named = f"the clone {self.clone}" if self.clone else "no clone"
        return (
            f"the backup command names {named}, and this node has {', '.join(self._clones)}: correct --id or the "
            "timer's name"
        )

    def _write(self, clone: str, text: str, from_s: float, made_s: int | None = None) -> None:
        if self._is_enabled and "/" not in clone:
            path = self._status_file.format(clone)
            if made_s is None and (before := read_backup_status(path)):
                _, _, made_s = before
            try:
                write_backup_status(path, text, from_s, made_s)
            except OSError as error:  # this must not fail the backup
                warn(f"{path} cannot be written, so foodctl check will not report on backups: {error.strerror}")
