"""Tests for replacing invalid parameters with their last good values (food/guardian/startup/last_good.py)."""

from __future__ import annotations

import errno
import json
import os
import resource
from pathlib import Path
from typing import Any

import pytest
from support.fake_cli import write_secret

from food.guardian.startup.last_good import WRITTEN, LastGoodParameters, write_json
from food.shared.parameter_files import read_json
from food.shared.parameters import GATEWAY_ERROR, InvalidParameter
from food.shared.security.encryption_keys import INSECURE, KeyUnusable


def given(directory: Path, **more: str) -> dict[str, object]:
    return {"id": "food", "data_dir": f"{directory}/data/", "key_file": str(directory / "secret"), **more}


def keep(directory: Path, **more: str) -> str:
    """Persist these parameters as the guardian does after a successful start, and return the error text, if any."""
    arguments = given(directory, **more)
    last_good = LastGoodParameters(arguments)
    last_good.persist(last_good.load_and_resolve(arguments).parameters, 0.0)
    return last_good.on_child_exit(os.waitpid(last_good._writer._pid, 0)[0], 0.0)


def chosen(directory: Path, name: str, **more: str) -> Any:
    arguments = given(directory, **more)
    return LastGoodParameters(arguments).load_and_resolve(arguments).parameters[name]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    write_secret(tmp_path / "secret")
    return tmp_path


def test_the_file_holds_no_secret_and_no_plaintext(directory: Path) -> None:
    keep(directory, watchdog_ms="2000")
    found = json.loads((directory / "data.parameters").read_text())
    assert found["key_file"] == str(directory / "secret") and found["watchdog_ms"] == 2000
    assert "plaintext" not in found


@pytest.mark.parametrize("text", ["", "{", "[1]", "7", '{"watchdog_ms": 1}', '{"watchdog_ms": null}', "[" * 60_000])
def test_a_damaged_file_means_the_default(directory: Path, text: str) -> None:
    (directory / "data.parameters").write_text(text)
    assert chosen(directory, "watchdog_ms", watchdog_ms="2s") == 1500


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_file_of_another_user_is_not_read(directory: Path) -> None:
    keep(directory, watchdog_ms="2000")
    assert chosen(directory, "watchdog_ms", watchdog_ms="2s") == 2000
    os.chown(directory / "data.parameters", 65534, 65534)
    assert chosen(directory, "watchdog_ms", watchdog_ms="2s") == 1500


def test_a_key_file_is_replaced_only_by_one_that_was_in_use(directory: Path) -> None:
    with pytest.raises(KeyUnusable, match="/nowhere"):
        chosen(directory, "key_file", key_file="/nowhere")
    with pytest.raises(InvalidParameter, match="absolute"):
        chosen(directory, "key_file", key_file="nowhere")
    keep(directory)
    for wrong in ("/nowhere", "nowhere"):
        assert chosen(directory, "key_file", key_file=wrong) == str(directory / "secret")


def test_what_is_not_reloadable_is_refused(directory: Path) -> None:
    keep(directory)
    with pytest.raises(InvalidParameter, match=r"port.*'x'"):
        chosen(directory, "port", port="x")


def test_partial_write_keeps_the_old_file_and_leaks_no_descriptor(tmp_path: Path) -> None:
    path, descriptors = str(tmp_path / "record"), os.listdir("/proc/self/fd")
    assert write_json(path, {"founded": True}) == WRITTEN
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4, limits[1]))  # write_json(2) returns early, as on a nearly full disk
    try:
        result = write_json(path, {"founded": False})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert result != WRITTEN and read_json(path) == {"founded": True}
    assert set(os.listdir("/proc/self/fd")) <= set(descriptors)


def test_the_file_is_synced_before_the_rename_and_its_directory_after_it(tmp_path: Path, monkeypatch) -> None:
    path, synced = tmp_path / "record", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.readlink(f"/proc/self/fd/{fd}"), path.exists())))
    assert write_json(str(path), {"founded": True}) == WRITTEN
    assert synced == [(f"{path}.new", False), (str(tmp_path), True)]


def test_write_failure_is_reported(directory: Path) -> None:
    error = keep(directory, data_dir=f"{directory}/nowhere/data")
    assert "nowhere/data.parameters" in error and os.strerror(errno.ENOENT) in error


def test_very_long_invalid_value_is_truncated(directory: Path) -> None:
    arguments = given(directory, watchdog_ms="9s" * 50_000)
    (text,) = LastGoodParameters(arguments).load_and_resolve(arguments).warnings
    assert len(text) < 600 and text.endswith("watchdog_ms=1500")


# --- The configuration file ---


GOOD = 'port = 10002\nwatchdog_ms = 2000\nplaintext = "no"\n'
BROKEN = ["port = ", "prot = 7000", 'port = "many"', 'user = "a b"', "\udcff", None]


def configured(directory: Path, text: str | None) -> dict[str, object]:
    """Write `text` to the configuration file, or delete the file for None, and return parameters that use it."""
    path = directory / "food.toml"
    path.unlink(missing_ok=True)
    if text is not None:
        path.write_text(text, errors="surrogateescape")
    return given(directory, config=str(path))


@pytest.mark.parametrize("text", BROKEN)
def test_a_broken_configuration_file_is_replaced_by_its_last_good_content(directory: Path, text: str | None) -> None:
    (directory / "data").mkdir()
    (directory / "data" / "food.db").touch()
    configured(directory, GOOD)
    assert keep(directory, config=f"{directory}/food.toml") == ""
    arguments = configured(directory, text)
    effective = LastGoodParameters(arguments).load_and_resolve(arguments)
    assert (effective.parameters["port"], effective.parameters["watchdog_ms"]) == (10002, 2000)
    (refused,) = effective.warnings
    assert "last good" in refused


def test_a_broken_configuration_file_without_a_good_one_before_is_refused(directory: Path) -> None:
    arguments = configured(directory, "port = ")
    with pytest.raises(InvalidParameter, match="TOML"):
        LastGoodParameters(arguments).load_and_resolve(arguments)


def test_broken_configuration_file_does_not_create_a_new_store(directory: Path) -> None:
    """The file may have been edited because the data was moved."""
    configured(directory, GOOD)
    keep(directory, config=f"{directory}/food.toml")
    arguments = configured(directory, "port = ")
    with pytest.raises(InvalidParameter, match="TOML"):
        LastGoodParameters(arguments).load_and_resolve(arguments)
    (directory / "data").mkdir()
    with pytest.raises(InvalidParameter, match="TOML"):
        LastGoodParameters(arguments).load_and_resolve(arguments)


def test_a_single_reloadable_value_of_the_configuration_file_is_replaced_by_itself(directory: Path) -> None:
    configured(directory, GOOD)
    keep(directory, config=f"{directory}/food.toml")
    arguments = configured(directory, 'port = 10005\nwatchdog_ms = "2s"\n')
    effective = LastGoodParameters(arguments).load_and_resolve(arguments)
    assert (effective.parameters["port"], effective.parameters["watchdog_ms"]) == (10005, 2000)
    assert effective.warnings[0].endswith("watchdog_ms=2000") and len(effective.warnings) == 1


@pytest.mark.parametrize(("value", "is_valid"), [("certificat", False), ("", True)])
def test_a_lost_configuration_file_has_the_gateway_that_it_had(directory: Path, value: str, is_valid: bool) -> None:
    (directory / "data").mkdir()
    (directory / "data" / "food.db").touch()
    configured(directory, f'port = 10002\netcd_port = 2379\netcd_local = "{value}"\n')
    assert keep(directory, config=f"{directory}/food.toml") == ""
    arguments = configured(directory, None)
    found = LastGoodParameters(arguments).load_and_resolve(arguments).parameters
    assert (found["port"], bool(found["etcd_port"]), GATEWAY_ERROR not in found) == (10002, is_valid, is_valid)
    # 0.11.0 would take this content without its invalid value, and so open the port with the default for that.
    assert ("config" in read_json(f"{directory}/data.parameters")) == is_valid


def test_plaintext_does_not_come_from_the_last_good_configuration_file(directory: Path) -> None:
    (directory / "data").mkdir()
    (directory / "data" / "food.db").touch()
    arguments = configured(directory, f'plaintext = "{INSECURE}"\n') | {"key_file": ""}
    last_good = LastGoodParameters(arguments)
    last_good.persist(last_good.load_and_resolve(arguments).parameters, 0.0)
    assert last_good.on_child_exit(os.waitpid(last_good._writer._pid, 0)[0], 0.0) == ""
    arguments = configured(directory, None)
    effective = last_good.load_and_resolve(arguments)
    assert effective.parameters["plaintext"] == "no" and effective.secret
    assert effective.warnings[0].endswith("plaintext=no")
