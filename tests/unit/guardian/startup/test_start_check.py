"""Tests for checking the next start while food is running (food/guardian/startup/start_check.py)."""

from __future__ import annotations

import os
from pathlib import Path

from support.fake_cli import write_secret

from food.conditions.catalog import Code, Condition
from food.guardian.startup.last_good import LastGoodParameters
from food.guardian.startup.preflight import keys_packet
from food.guardian.startup.start_check import StartCheck


def complaints(directory: Path, before: str, after: str) -> list[Condition] | None:
    """Start with the configuration `before`, change it to `after` unless that is empty, and return the conditions."""
    data_dir, config = directory / "data", directory / "food.toml"
    data_dir.mkdir()
    (data_dir / "food.db").touch()
    config.write_text(f'data_dir = "{data_dir}"\n{before}')
    given = {"id": "food", "config": str(config), "key_file": ""}
    last_good = LastGoodParameters(given | {"data_dir": str(data_dir)})
    parameters = last_good.load_and_resolve(given).parameters
    last_good.persist(parameters, 0.0)
    last_good.on_child_exit(os.waitpid(last_good._writer._pid, 0)[0], 0.0)
    config.write_text(after or config.read_text())
    check = StartCheck(last_good)
    check.begin_if_due(given, parameters, None, 1.0)
    return check.on_child_exit(os.waitpid(check._task._pid, 0)[0])


def test_unchanged_file_raises_no_condition(tmp_path: Path) -> None:
    secret = f'key_file = "{write_secret(tmp_path / "secret")}"\n'
    assert complaints(tmp_path, secret, "") == []


def test_typo_that_would_create_a_new_store_is_reported(tmp_path: Path) -> None:
    """After a power loss, all nodes would start with an empty store, and bootstrap a new cluster."""
    secret = f'key_file = "{write_secret(tmp_path / "secret")}"\n'
    typo = f'{secret}data_dir = "/srv/fod"\nport = 10002\n'
    assert complaints(tmp_path, secret, typo) == [Code.CONFIGURATION_CHANGED(settings="port=10002, data_dir=/srv/fod")]


def test_a_changed_secret_is_noticed(tmp_path: Path) -> None:
    given = {"id": "food", "data_dir": str(tmp_path / "data"), "key_file": str(write_secret(tmp_path / "secret"))}
    last_good = LastGoodParameters(given)
    effective = last_good.load_and_resolve(given)
    keys = keys_packet(effective.secret, "food")
    check = StartCheck(last_good)
    for secret, is_other in ((bytes(range(64)), False), (bytes(range(100, 164)), True)):
        write_secret(tmp_path / "secret", secret)
        check.expedite()
        check.begin_if_due(given, effective.parameters, keys, 1.0)
        found = check.on_child_exit(os.waitpid(check._task._pid, 0)[0])
        assert found == [] and check.has_other_secret == is_other
