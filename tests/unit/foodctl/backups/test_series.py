"""Backups on a schedule: which files stay, and what the node is told."""

import shutil
import time
from unittest import mock

import pytest
from unit.patience import standing_in

from food.client.client import Client
from food.core.state.commands import LOG_VERSION
from food.foodctl.backups import series as backup_series
from food.foodctl.backups.file import Writer
from food.foodctl.command_line import main
from food.shared.marks import RESTORE_LEASE, read_backup_note


class Series:
    def __init__(self, cluster, client, directory):
        self.cluster, self.client, self.directory, self.note = cluster, client, directory / "files", directory / "note"
        self.directory.mkdir()

    def run(self):
        """The exit code, and the new files."""
        before = self.files
        self.client.raise_revision(self.cluster.state.revision + 1)  # so that files of one second differ
        words = ["backup", "--keep=2", "--overdue-h=26", str(self.directory)]
        return main(["--endpoints", self.cluster.endpoints[0], *words]), self.files - before

    @property
    def files(self):
        return {*self.directory.glob("*")}

    def trouble(self, after_h=0):
        text, from_s = read_backup_note(self.note)
        return text if time.time() + 3600 * after_h >= from_s else ""


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setattr(backup_series, "BACKUP_NOTE", str(tmp_path / "note"))
    with standing_in(1) as cluster, Client(cluster.endpoints) as client:
        cluster.state.log_version = LOG_VERSION
        for key in "abc":
            client.put(key, "")
        yield Series(cluster, client, tmp_path)


def test_it_keeps_the_newest_and_all_that_it_has_not_made(series):
    _, (first,) = series.run()
    others = {first.with_name(name) for name in (first.name + ".keep", first.name[:-9] + "xx.backup", "notes")}
    for other in others:
        shutil.copy(first, other)
    made = [series.run()[1] for _ in range(3)]
    assert series.files == others | made[1] | made[2]
    assert not series.trouble(25) and "overdue" in series.trouble(27)


def test_an_emptied_or_refounded_store_rotates_no_good_backup_away(series, capsys):
    good = series.run()[1] | series.run()[1]
    series.client.delete_all("")
    assert [series.run()[0] for _ in range(4)] == [0] * 4
    assert len(series.files - good) == 2 and good < series.files and "twice the keys" in capsys.readouterr().err
    for key in "abc":
        series.client.put(key, "")
    info = series.cluster._info
    series.cluster._info = lambda node: info(node) | {"cluster": "another"}
    assert [series.run()[0] for _ in range(3)] == [0] * 3 and good < series.files


def test_a_backup_that_fails_deletes_nothing_leaves_nothing_and_is_told(series):
    good = series.run()[1] | series.run()[1]
    for fault, words in (
        (mock.patch.object(Writer, "finish", side_effect=OSError(28, "No space left on device")), "No space left"),
        (mock.patch.object(Writer, "finish"), "the checksum, is missing"),
    ):
        with fault:
            assert series.run()[0] and series.files == good and words in series.trouble()
    series.client.grant(600, number=RESTORE_LEASE)
    assert series.run()[0] and series.files == good and "restore is unfinished" in series.trouble()
    series.client.revoke(RESTORE_LEASE)
    assert series.run()[0] == 0 and not series.trouble()
    with mock.patch.object(Writer, "finish", side_effect=SystemExit), pytest.raises(SystemExit):
        series.run()
    assert not series.trouble() and "has not ended" in series.trouble(2)
    shutil.rmtree(series.directory)
    assert series.run()[0] and "make it, or mount it" in series.trouble()
