"""Tests for scheduled backups: which files the rotation keeps, and which status is recorded for the node."""

import errno
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import zoneinfo
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from support.foodctl import Foodctl
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HOUR_S, eventually

from food.client.client import Client
from food.daemon.storage import store
from food.foodctl import disk_space
from food.foodctl.backups import alarm, directory, unit_settings, upload
from food.foodctl.backups.file import Writer
from food.install.files import LOCAL
from food.shared.files.backup_status import read_backup_status
from food.shared.wire.restore_leases import RESTORE_LEASE


class Series:
    def __init__(self, cluster, client, directory):
        self.cluster, self.client, self.directory, self.note = cluster, client, directory / "files", directory / "note"
        self.directory.mkdir()

    def run(self):
        """Run a scheduled backup, and return the exit code and the set of new files."""
        before = self.files
        self.client.raise_revision(self.cluster.state.revision + 1)  # makes file names unique within one second
        self.result = Foodctl(self.cluster.endpoints)("backup", "--keep=2", "--overdue-h=26", self.directory)
        return self.result.code, self.files - before

    @property
    def files(self):
        return {*self.directory.glob("*")}

    def trouble(self, after_h=0):
        text, from_s, _ = read_backup_status(self.note)
        return text if time.time() + 3600 * after_h >= from_s else ""


@pytest.fixture
def series(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(alarm, "BACKUP_STATUS_FILE", str(tmp_path / "note"))
    monkeypatch.setattr(alarm, "local_clones", lambda: ["food"])
    monkeypatch.setattr(directory, "MOUNT_RECORD", str(tmp_path / "mounts"))
    monkeypatch.setattr(unit_settings, "PATH", str(tmp_path / "settings"))
    monkeypatch.setattr(upload, "UPLOAD_PROGRAM", str(tmp_path / "etc/{}.backup-upload"))
    with Client(cluster.endpoints) as client:
        for key in "abc":
            client.put(key, "")
        yield Series(cluster, client, tmp_path)


def test_time_of_the_last_backup_outlasts_a_failed_one(series):
    series.run()
    _, _, made_s = read_backup_status(series.note)
    assert abs(made_s - time.time()) < 60
    shutil.rmtree(series.directory)
    assert series.run()[0] and series.trouble() and read_backup_status(series.note)[2] == made_s


def test_rotation_keeps_newest_backups_and_foreign_files(series):
    _, (first,) = series.run()
    others = {first.with_name(name) for name in (first.name + ".keep", first.name[:-9] + "xx.backup", "notes")}
    for other in others:
        shutil.copy(first, other)
    made = [series.run()[1] for _ in range(3)]
    assert series.files == others | made[1] | made[2]
    assert not series.trouble(25) and "overdue" in series.trouble(27)


def test_emptied_or_rebootstrapped_store_does_not_rotate_good_backups_away(series):
    good = series.run()[1] | series.run()[1]
    series.client.delete_all("")
    assert [series.run()[0] for _ in range(4)] == [0] * 4
    assert len(series.files - good) == 2 and good < series.files and "twice" in series.result.err
    for key in "abc":
        series.client.put(key, "")
    info = series.cluster._info
    series.cluster._info = lambda node: info(node) | {"cluster": "another"}
    assert [series.run()[0] for _ in range(3)] == [0] * 3 and good < series.files


def test_failed_backup_changes_no_files_and_is_reported(series):
    good = series.run()[1] | series.run()[1]
    for fault, words in (
        (mock.patch.object(Writer, "finish", side_effect=OSError(28, "No space left on device")), "No space left"),
        (mock.patch.object(Writer, "finish"), "checksum"),
    ):
        with fault:
            assert series.run()[0] and series.files == good and words in series.trouble()
    series.client.grant(600, number=RESTORE_LEASE)
    assert series.run()[0] and series.files == good and "restore" in series.trouble()
    series.client.revoke(RESTORE_LEASE)
    assert series.run()[0] == 0 and not series.trouble()
    with mock.patch.object(Writer, "finish", side_effect=SystemExit(143)):
        assert series.run()[0] == 143
    assert not series.trouble() and "finished" in series.trouble(2)
    shutil.rmtree(series.directory)
    assert series.run()[0] and "mount" in series.trouble()


@pytest.mark.parametrize(
    ("text", "is_ignored"),
    [
        (b"export KEEP=90", True),
        (b"\xef\xbb\xbfKEEP=90", True),
        ("KEEP=90".encode("utf-16"), True),
        (b"KEEP=90\nOWNER=J\xf6rg", True),
        (b"export KEEP 90", True),
        (b"keep=90", True),
        (b"KEEP: 90", True),
        (b"KEEP_DAYS=90", True),
        (b"export DIRECTORY=/mnt/share", True),
        (b"BACKUP_DIR=/mnt/share", True),
        (b"OVERDUE=50", True),
        (b"# export KEEP=90\r\nKEEP = 2\r\nexport KEEP\r\nTMPDIR=/srv\r\n", False),
        (b"export KEEP=2", False),
        (b"# see \\\\server\\policies\\\nKEEP=90", True),
        (b"# this systemd has read the next line \\\nKEEP=2", False),
    ],
)
def test_settings_that_systemd_ignores_are_found(tmp_path, monkeypatch, text, is_ignored):
    monkeypatch.setattr(unit_settings, "PATH", str(tmp_path / "{}"))
    (tmp_path / "food").write_bytes(text)
    found = unit_settings.find_ignored_setting("food", {"DIRECTORY": "/srv", "KEEP": "2", "OVERDUE_H": "26"})
    assert found.startswith(str(tmp_path / "food")) if is_ignored else found == ""


def test_an_ignored_setting_stops_the_rotation_but_not_the_backup(series, tmp_path):
    (tmp_path / "settings").write_text("export KEEP=90")
    assert [series.run()[0] for _ in range(3)] == [0] * 3
    assert len(series.files) == 3 and "line 1" in series.trouble()


def install_uploader(script):
    program = Path(upload.UPLOAD_PROGRAM.format("food"))
    program.parent.mkdir(0o755, exist_ok=True)
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    return program


def test_the_schedule_uploads_each_verified_file_and_no_other(series, tmp_path, foodctl):
    record = tmp_path / "uploaded"
    install_uploader(f'test -s "$1" && echo "$@" >>{record}; echo progress')
    made = [path for _ in range(3) for path in series.run()[1]]
    assert not series.trouble()
    with mock.patch.object(Writer, "finish"):
        assert series.run()[0]
    assert not foodctl("-w", "json", "backup", "--keep=9", series.directory, code=0).json()["uploaded"]
    assert record.read_text().split() == [*map(str, made)]


@pytest.mark.parametrize(("ending", "shown"), [("exit 7", "status 7"), ("kill -9 $$", "signal 9")])
def test_a_failed_upload_keeps_the_backup_and_raises_the_alarm_without_its_output(series, ending, shown):
    install_uploader(f"echo hunter2; echo hunter2 >&2; {ending}")
    runs = [series.run() for _ in range(3)]
    assert [code for code, _ in runs] == [4] * 3 and series.files == runs[1][1] | runs[2][1]
    assert len(series.files) == 2 and shown in series.trouble() and "hunter2" not in series.trouble()
    install_uploader("true")
    assert series.run()[0] == 0 and not series.trouble()


def test_a_failed_upload_is_noticed_although_foodctl_inherits_an_ignored_sigchld(series):
    install_uploader("exit 7")
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert series.run()[0] == 4 and "status 7" in series.trouble()
    finally:
        signal.signal(signal.SIGCHLD, before)


def test_an_upload_that_hangs_is_killed_with_its_children(series, tmp_path, monkeypatch):
    lock = tmp_path / "held"
    install_uploader(f"exec 9>{lock}; flock 9; timeout {HOUR_S} sleep {HOUR_S} & wait")  # in another process group
    monkeypatch.setattr(upload, "UPLOAD_S_MAX", 0.3)
    code, made = series.run()
    assert (code, len(made)) == (4, 1) and "0.3 s" in series.trouble()
    eventually("the child's end", lambda: subprocess.run(["flock", "--nonblock", lock, "true"]).returncode == 0)


def test_an_upload_that_hangs_is_killed_although_proc_does_not_show_it(series, monkeypatch):
    """/proc can belong to another PID namespace."""
    install_uploader(f"exec sleep {HOUR_S}")
    monkeypatch.setattr(upload, "UPLOAD_S_MAX", 0.1)
    monkeypatch.setattr("food.shared.host.sessions._session_members", lambda session: [])
    assert series.run()[0] == 4


def test_an_unfinished_run_raises_the_alarm_only_after_the_time_for_its_upload(series):
    install_uploader("true")
    with mock.patch.object(Writer, "finish", side_effect=SystemExit(143)):
        series.run()
    assert not series.trouble(4.9) and "finished" in series.trouble(5.1)


def test_an_interrupted_upload_counts_as_failed_at_once(series):
    install_uploader(f"kill $PPID; exec sleep {HOUR_S}")
    assert series.run()[0] == 130 and "interrupted" in series.trouble()


def test_the_node_leaves_it_to_the_cluster_to_report_a_recorded_schedule_as_overdue(series):
    with mock.patch.object(alarm.Alarm, "record_in_cluster", return_value=True):
        series.run()
    assert not series.trouble(27)
    with mock.patch.object(Writer, "finish", side_effect=SystemExit(143)):
        series.run()
    assert "finished" in series.trouble(2)


def test_a_protected_link_to_the_upload_program_is_followed(series):
    program = install_uploader("true")
    program.rename(program.with_name("protected"))
    program.symlink_to("../etc/protected")
    assert series.run()[0] == 0


@pytest.mark.parametrize("name", ["TERM", "HUP"])
def test_an_upload_does_not_outlive_a_backup_that_is_told_to_stop(tmp_path, name):
    lock, program = tmp_path / "held", tmp_path / "upload"
    program.write_text(f"#!/bin/sh\nexec 9>{lock}; flock 9; sleep {HOUR_S} & wait\n")
    program.chmod(0o755)
    script = (
        "import pathlib, signal, sys; from food.foodctl.backups.upload import upload;"
        "signal.signal(signal.SIGHUP, signal.SIG_DFL); upload(pathlib.Path(sys.argv[1]), pathlib.Path())"
    )

    def is_uploading():
        return subprocess.run(["flock", "--nonblock", lock, "true"]).returncode != 0

    with subprocess.Popen([sys.executable, "-c", script, program], cwd=ROOT, stderr=subprocess.DEVNULL) as backup:
        eventually("the upload", is_uploading)
        backup.send_signal(signal.Signals[f"SIG{name}"])
    eventually("the upload's end", lambda: not is_uploading())


def test_a_stop_signal_kills_the_children_of_an_upload_that_has_just_ended(tmp_path, monkeypatch):
    lock, program = tmp_path / "held", tmp_path / "upload"
    program.write_text(f"#!/bin/sh\nexec 9>{lock}; flock 9; sleep {HOUR_S} &\n")
    program.chmod(0o755)

    def wait_and_get_signal(process):
        process.wait()
        signal.raise_signal(signal.SIGTERM)
        return process.returncode

    monkeypatch.setattr(subprocess.Popen, "poll", wait_and_get_signal)
    with pytest.raises(KeyboardInterrupt):
        upload.upload(program, tmp_path)
    monkeypatch.undo()
    eventually("the child's end", lambda: subprocess.run(["flock", "--nonblock", lock, "true"]).returncode == 0)


def test_a_stop_signal_kills_an_upload_after_any_step_of_its_start_or_of_the_wait(tmp_path, monkeypatch):
    program = tmp_path / "upload"
    program.write_text(f"#!/bin/sh\nexec sleep {HOUR_S}\n")
    program.chmod(0o755)
    monkeypatch.setattr(upload, "POLL_S", 0)
    started, calls = [], []

    def send_signal_when_due(frame, event, function):
        if event == "c_return":  # Python runs signal handlers after each call of a C function
            calls.append(function)
            if len(calls) == len(started):
                signal.raise_signal(signal.SIGTERM)

    class ObservedPopen(subprocess.Popen):
        def __init__(self, *args, **options):
            started.append(self)
            calls.clear()
            sys.setprofile(send_signal_when_due)
            super().__init__(*args, **options)

    monkeypatch.setattr(subprocess, "Popen", ObservedPopen)
    while calls[: len(started)].count(time.sleep) < 2:
        try:
            with pytest.raises(KeyboardInterrupt):
                upload.upload(program, tmp_path)
        finally:
            sys.setprofile(None)
        assert started[-1].returncode == -signal.SIGKILL


def link_to(program, target):
    program.unlink()
    program.symlink_to(target)


def move_to_open_directory(program):
    (shared := program.parent / "shared").mkdir()
    shared.chmod(0o777)
    program.symlink_to(program.rename(shared / "upload"))


def link_through_open_directory(program):
    (shared := program.parent / "shared").mkdir()
    shared.chmod(0o777)
    (shared / "current").symlink_to(program.rename(program.with_name("protected")))
    program.symlink_to("shared/current")


@pytest.mark.parametrize(
    ("spoil", "remedy"),
    [
        (lambda program: program.chmod(0o775), "chmod go-w"),
        (lambda program: program.chmod(0o1757), "chmod go-w"),
        (lambda program: program.parent.chmod(0o777), "chmod go-w"),
        (move_to_open_directory, "chmod go-w"),
        (link_through_open_directory, "chmod go-w"),
        pytest.param(
            lambda program: os.chown(program, 1, 1),
            "chown root",
            marks=pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give a file away"),
        ),
        (lambda program: program.chmod(0o644), "executable"),
        (lambda program: link_to(program, "missing"), "executable"),
        (lambda program: link_to(program, program.name), "executable"),
        (lambda program: program.write_bytes(program.read_bytes().replace(b"\n", b"\r\n")), "Windows line ends"),
        (lambda program: program.write_text(program.read_text(), "utf-8-sig"), "begins with a byte order mark"),
        (lambda program: program.write_text(program.read_text(), "utf-16"), "begins with a byte order mark"),
        (lambda program: program.write_bytes(b"#!/usr/bin/env sh\r\n"), "Windows line ends"),
    ],
)
def test_an_unprotected_or_unusable_upload_program_is_reported_and_not_run(series, tmp_path, spoil, remedy):
    spoil(install_uploader(f"touch {tmp_path}/ran"))
    code, made = series.run()
    assert (code, len(made)) == (4, 1) and remedy in series.trouble() and not (tmp_path / "ran").exists()


@pytest.mark.parametrize("words", [["collect"], ["backup"], ["backup", "--format=etcd"]])
def test_other_large_files_respect_disk_reserve(series, foodctl, words):
    disk = SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512)
    with (
        mock.patch("os.fstatvfs", return_value=disk),
        mock.patch.object(disk_space, "_local_data_directories", return_value=[]),
        mock.patch("food.foodctl.status.collect.collect", return_value={}),
    ):
        said = foodctl(*words, series.directory / "file", code=6).err
    assert not series.files and str(series.directory / "file") in said and "512 MiB" in said


def test_standard_output_respects_disk_reserve_if_it_is_a_file(tmp_path):
    disk = SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512)
    with (
        (tmp_path / "report").open("w") as file,
        mock.patch("sys.stdout", file),
        mock.patch("os.fstatvfs", return_value=disk),
        mock.patch.object(disk_space, "_local_data_directories", return_value=[]),
        pytest.raises(OSError, match="512 MiB"),
    ):
        disk_space.require_space(None, 1)


def test_a_system_error_names_its_path_and_a_remedy(series):
    with mock.patch("os.posix_fadvise", side_effect=OSError(errno.EIO, "Input/output error")):
        assert series.run()[0] == 6
    assert f"{series.directory}: Input/output error; " in series.trouble()


def test_the_wait_for_another_run_is_bounded(series, monkeypatch):
    monkeypatch.setattr(directory, "LOCK_WAIT_S", 0)
    with mock.patch.object(fcntl, "flock", side_effect=BlockingIOError(errno.EAGAIN, "")):
        assert series.run()[0] == 6
    assert "another backup" in series.trouble()


def test_a_share_without_locks_still_gets_its_backup(series):
    with mock.patch.object(fcntl, "flock", side_effect=OSError(errno.ENOLCK, "No locks available")):
        code, made = series.run()
    assert (code, len(made)) == (0, 1) and "No locks available" in series.result.err


def test_foodctl_and_the_daemon_agree_on_the_reserve():
    assert (disk_space.RESERVE_BYTES, disk_space.RESERVE_PART) == (store.RESERVE_BYTES, store.RESERVE_PART)


@only_long
def test_the_timers_hour_exists_on_every_day_in_every_time_zone():
    timers = "".join(path.read_text() for path in ROOT.glob("deploy/*.timer"))
    (hour,) = {*map(int, re.findall(r"^OnCalendar=\*-\*-\* (\d\d):00$", timers, re.M))}
    days = [datetime(2027, 1, 1, hour) + timedelta(days) for days in range(365)]
    zones = [*map(zoneinfo.ZoneInfo, zoneinfo.available_timezones())]
    assert zones, "install tzdata"
    times = (day.replace(tzinfo=zone) for zone in zones for day in days)
    assert [local for local in times if local.astimezone(UTC).astimezone(local.tzinfo).hour != hour] == []


def test_the_handbooks_cron_job_finds_foodctl_however_it_was_installed():
    page = (ROOT / "deploy/handbook/guides/backup.md").read_text()
    path = re.search(r"^PATH=(.*)\n0 4 \* \* \* root foodctl backup ", page, re.M)[1]
    assert {f"{LOCAL.prefix}/bin", "/usr/bin"} <= {*path.split(":")}


def test_mount_record_is_synced_before_the_rename_and_its_directory_after_it(tmp_path, monkeypatch):
    record, synced = tmp_path / "mounts", []
    monkeypatch.setattr(directory, "MOUNT_RECORD", str(record))
    monkeypatch.setattr(directory, "mount_of_directory", lambda _: SimpleNamespace(point="/mnt/backups"))
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.readlink(f"/proc/self/fd/{fd}"), record.exists())))
    directory.ExpectedMounts("food").record(tmp_path)
    assert synced == [(f"{record}.{os.getpid()}", False), (str(tmp_path), True)]
