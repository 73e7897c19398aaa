"""Tests for the backups that are on by default: which clones get them, their share of the disk, and their alarm."""

import os
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
from support.foodctl import Foodctl
from support.paths import ROOT

from food.client.client import Client
from food.foodctl import disk_space
from food.foodctl.backups import alarm, directory, nightly, rotation, upload
from food.foodctl.backups.file import Writer
from food.guardian.startup import start_check
from food.pacemaker.schedule_record import ScheduleRecord
from food.shared.files import backup_status

HOUR_S = 3600
WEEK_S = 7 * 24 * HOUR_S


class Node:
    """A machine with systemd on which food was installed and started a week ago."""

    def __init__(self, root):
        self.root = root
        self.directory = root / "backups/nightly"
        self.running_since_s = time.time() - WEEK_S
        for name in ("run/food", "systemd", "units/timers.target.wants"):
            (root / name).mkdir(parents=True)
        (root / "run/food/client.sock").touch()
        self.enable("food-backup.timer", self.running_since_s)
        (root / "food.place").touch()
        os.utime(root / "food.place", (self.running_since_s, self.running_since_s))

    def link(self, timer):
        return self.root / "units/timers.target.wants" / timer

    def enable(self, timer, at_s):
        self.link(timer).symlink_to(timer)
        os.utime(self.link(timer), (at_s, at_s), follow_symlinks=False)

    def warning(self, after_h=0):
        with mock.patch("time.time", return_value=time.time() + after_h * HOUR_S):
            running = {"id": "food", "run_dir": "/run/food/food"}
            conditions, _ = start_check._with_backup([], running, time.time() - self.running_since_s)
        return "".join(condition.text for condition in conditions)

    @property
    def files(self):
        return {*self.directory.glob("*")}


@pytest.fixture
def node(tmp_path, monkeypatch):
    for module in (alarm, backup_status):
        monkeypatch.setattr(module, "BACKUP_STATUS_FILE", f"{tmp_path}/{{}}.own")
        monkeypatch.setattr(module, "NIGHTLY_STATUS_FILE", f"{tmp_path}/{{}}.nightly")
    monkeypatch.setattr(backup_status, "UNIT_DIRECTORY", str(tmp_path / "units"))
    monkeypatch.setattr(backup_status, "SYSTEMD_RUNS", str(tmp_path / "systemd"))
    monkeypatch.setattr(nightly, "RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(nightly, "STORE_LOCATION_FILE", f"{tmp_path}/{{}}.place")
    monkeypatch.setattr(start_check, "location_file", lambda *_: f"{tmp_path}/food.place")
    monkeypatch.setattr(nightly, "is_listening", lambda path: "stopped" not in Path(path).parts)
    for module in (alarm, nightly):
        monkeypatch.setattr(module, "local_clones", lambda: os.listdir(tmp_path / "run"))
    monkeypatch.setattr(directory, "MOUNT_RECORD", str(tmp_path / "mounts"))
    monkeypatch.setattr(upload, "UPLOAD_PROGRAM", str(tmp_path / "upload"))
    return Node(tmp_path)


@pytest.fixture
def night(node, cluster, monkeypatch):
    """Provide a function that runs the timer's command, and returns the new files."""
    monkeypatch.setattr(rotation, "make_client", lambda _: Client(cluster.endpoints))

    def run(*options, code=0):
        before = node.files
        client.raise_revision(cluster.state.revision + 1)  # makes file names unique within one second
        Foodctl()(*options, "backup", "--nightly", "--keep=14", node.directory, code=code)
        return node.files - before

    with Client(cluster.endpoints) as client:
        for key in "abc":
            client.put(key, "x" * 1000)
        yield run


def add_clones(node, *names):
    for name in names:
        (node.root / "run" / name).mkdir()
        (node.root / "run" / name / "client.sock").touch()


def test_each_running_clone_without_a_schedule_gets_a_private_backup(node, night):
    add_clones(node, "stopped", "timer", "cron", "lapsed")
    node.enable("food-backup@timer.timer", 0)
    backup_status.write_backup_status(f"{node.root}/cron.own", "", time.time() + HOUR_S, 1)
    backup_status.write_backup_status(f"{node.root}/lapsed.own", "", time.time() - HOUR_S, 1)
    made = night()
    assert sorted(path.name.partition("-")[0] for path in made) == ["food", "lapsed"]
    assert {path.stat().st_mode & 0o077 for path in (node.directory, *made)} == {0}
    assert not node.warning(25) and "overdue" in node.warning(27)


def test_a_run_at_boot_waits_for_food_but_not_beyond_its_timeout(node, night, monkeypatch):
    add_clones(node, "stopped")
    (node.root / "stopped.place").touch()
    (node.root / "run/food/client.sock").unlink()
    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)

    def sleep(seconds):
        clock.now_s += seconds
        if clock.now_s > 100:
            (node.root / "run/food/client.sock").touch()

    clock.sleep = sleep
    monkeypatch.setattr(nightly, "time", clock)
    assert [path.name.partition("-")[0] for path in night("--timeout=300", code=3)] == ["food"]
    assert "\nSuccessExitStatus=3\n" in (ROOT / "deploy/food-backup.service").read_text()
    assert clock.now_s == 300
    (node.root / "stopped.place").unlink()  # it has never run here
    assert night("--timeout=300") and clock.now_s == 300


def test_a_failure_is_reported_and_does_not_stop_the_other_clones(node, night, monkeypatch):
    add_clones(node, "other")
    finish, failures = Writer.finish, [OSError(5, "Input/output error")]

    def fail_once(writer):
        if failures:
            raise failures.pop()
        finish(writer)

    monkeypatch.setattr(Writer, "finish", fail_once)
    assert [path.name.partition("-")[0] for path in night(code=6)] == ["other"]
    assert "Input/output error" in node.warning()
    night()
    assert not node.warning()


def test_only_a_nightly_backup_with_an_upload_replaces_the_clusters_record(node, night, monkeypatch):
    monkeypatch.setattr(alarm, "_is_in_cib", lambda _: True)
    monkeypatch.setattr(alarm.cli, "run", lambda *_: "n1")
    with mock.patch.object(ScheduleRecord, "store") as store:
        night()
        assert not store.called
        (node.root / "upload").symlink_to("/bin/true")
        night()
        assert store.called


@pytest.mark.parametrize(("total", "free", "kept"), [(35, 30, 3), (1000, 1.5, 2), (5, 4, 1), (0, 0, 5)])
def test_the_oldest_go_beyond_a_tenth_of_the_disk_or_its_free_space(node, night, total, free, kept):
    """`total` and `free` count backups. The latter applies while the directory has four of them."""
    made = [path for _ in range(4) for path in night()]
    size_bytes = made[0].stat().st_size
    foreign = node.directory / "notes-20200101T000000Z-0.backup"
    foreign.write_bytes(made[0].read_bytes())

    def usage(_):
        return SimpleNamespace(total=total * size_bytes, free=(free + 4 - len(node.files - {foreign})) * size_bytes)

    with mock.patch("shutil.disk_usage", usage):
        made += night()
    assert node.files == {foreign, *made[-kept:]}


def test_a_lack_of_space_spares_the_last_backup_of_lost_keys_and_of_a_former_cluster(node, night, cluster):
    night()
    full = night()
    with Client(cluster.endpoints) as client:
        client.delete_all("")
    with mock.patch("shutil.disk_usage", return_value=SimpleNamespace(total=1, free=1)):
        night()
        emptied = night()
        info = cluster._info
        cluster._info = lambda name: info(name) | {"cluster": "another"}
        assert night() | emptied | full == node.files


def test_a_second_loss_of_keys_does_not_cost_the_backup_from_before_the_first(node, night, cluster):
    spared = night()
    with Client(cluster.endpoints) as client, mock.patch("shutil.disk_usage") as usage:
        usage.return_value = SimpleNamespace(total=1, free=1)
        for lost in ("ab", "c"):
            for key in lost:
                client.delete(key)
            spared |= night()
    assert node.files == spared


def test_a_backup_does_not_fill_the_disk_of_the_cib(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_space, "_local_data_directories", lambda: ["/proc"])
    monkeypatch.setattr(disk_space, "PACEMAKER_CIB", str(tmp_path / "cib.xml"))
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_frsize=2**20, f_blocks=10_000, f_bavail=512))
    with mock.patch.object(disk_space, "mount_of_directory") as mount:
        mount.return_value.may_share_space_with.return_value = False
        disk_space.require_space(str(tmp_path / "file"), 1)
        (tmp_path / "cib.xml").touch()
        with pytest.raises(OSError, match="512 MiB"):
            disk_space.require_space(str(tmp_path / "file"), 1)


def test_a_restart_delays_the_alarm_only_for_a_run_that_catches_up(node):
    node.running_since_s = time.time()
    assert not node.warning(0.9) and "overdue" in node.warning(1.1)


def first_start(node):
    node.running_since_s = time.time()
    (node.root / "food.place").touch()


def disable(node):
    node.link("food-backup.timer").unlink()


def enable_now(node):
    disable(node)
    node.enable("food-backup.timer", time.time())


def mask(node):
    (node.root / "units/food-backup.timer").symlink_to(os.devnull)


def end_own_schedule(node):
    backup_status.write_backup_status(f"{node.root}/food.own", "", time.time(), 1)


def schedule_own(node):
    node.enable("food-backup@food.timer", 0)
    end_own_schedule(node)  # from then on, the cluster's record has the alarm


def enable_own_timer_without_starting_it(node):
    node.enable("food-backup@food.timer", time.time())


@pytest.mark.parametrize("change", [first_start, enable_now, end_own_schedule, enable_own_timer_without_starting_it])
def test_a_backup_is_overdue_only_after_a_night_in_which_it_could_run(node, change):
    assert "overdue" in node.warning()
    change(node)
    assert not node.warning(25) and "overdue" in node.warning(27)


@pytest.mark.parametrize("change", [disable, mask, schedule_own])
def test_the_alarm_ends_with_the_timers_duty(node, change):
    backup_status.write_backup_status(f"{node.root}/food.nightly", "failed", 0, None)
    assert "failed" in node.warning()
    change(node)
    assert not node.warning(1000)


def test_no_backup_is_expected_that_the_timer_cannot_make(node):
    assert backup_status.judge_backups("food", None) == ("", None)
    (node.root / "systemd").rmdir()
    assert not node.warning(1000)


@pytest.mark.parametrize("words", [["--nightly"], ["--nightly", "--keep=2", "--overdue-h=9"]])
def test_wrong_usage_is_refused(node, words):
    assert "--keep" in Foodctl()("backup", *words, node.directory, code=2).err
