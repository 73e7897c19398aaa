"""Fixtures for restores against a real primary's core. As in tests/conftest.py, they import food when they are used."""

import pytest


@pytest.fixture(scope="module")
def fake_primary():
    from support.fake_primary import FakePrimary
    from support.manual_timeouts import fake_cluster_with_long_timeouts

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("support.manual_timeouts.FakeCluster", FakePrimary)
        with fake_cluster_with_long_timeouts(1) as cluster:
            patch.undo()
            yield cluster


@pytest.fixture
def saves_in_tmp_path(tmp_path, monkeypatch):
    """Change to `tmp_path`, and let a restore save the current keys there, although a reboot may erase it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("food.foodctl.backups.replace_saved.mount_of_directory", lambda _: None)
    monkeypatch.setattr("food.foodctl.backups.replace_saved.EMPTIED_AT_BOOT", ())
