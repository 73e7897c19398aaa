"""Tests for where a client finds food if it is given no endpoints."""

import os
from pathlib import Path

import pytest

from food.client.endpoints import dev_run_dir, local_socket
from food.client.errors import Unavailable


@pytest.mark.parametrize(
    "uid, logged_in, variable, expected",
    [
        (1000, True, "/run/mine", "/run/mine/food"),
        (1000, False, "/run/mine", "/run/mine/food"),
        (1000, True, "", "/run/user/1000/food"),
        (1000, False, "", "/home/ann/.cache/food"),
        (0, False, "", "/run/user/0/food"),
    ],
)
def test_food_dev_has_a_directory_also_without_a_login_session(monkeypatch, uid, logged_in, variable, expected):
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.setenv("XDG_RUNTIME_DIR", variable)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getuid", lambda: uid)
        patch.setattr(os.path, "isdir", lambda path: logged_in and path == f"/run/user/{uid}")
        found = dev_run_dir()
    assert found == expected


def test_food_dev_is_suggested_only_outside_a_cluster(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("food.client.endpoints.CLUSTER_SECRET", str(tmp_path / "authkey"))
    monkeypatch.setattr("food.client.endpoints.STORE_LOCATION_FILE", str(tmp_path / "{}.place"))
    monkeypatch.setattr("food.client.endpoints.PACEMAKER_CIB", str(tmp_path / "cib"))
    for command, next_file in (("food dev", "authkey"), ("foodctl setup", "kv.place"), ("foodctl doctor", "end")):
        with pytest.raises(Unavailable, match=command):
            local_socket(None, str(tmp_path / "run"))
        (tmp_path / next_file).touch()


def test_local_instance_must_be_unambiguous(tmp_path: Path) -> None:
    run_dir = str(tmp_path)
    with pytest.raises(Unavailable, match="--endpoints"):
        local_socket(None, run_dir)
    for name in ("a", "b"):
        os.mkdir(tmp_path / name)
        (tmp_path / name / "client.sock").touch()
    with pytest.raises(Unavailable, match=r"a, b.*--id"):
        local_socket(None, run_dir)
    assert local_socket("b", run_dir) == f"{run_dir}/b/client.sock"


@pytest.mark.parametrize(
    ("running", "traces", "configured", "taken"),
    [
        ("kv", "run/kv kv.place", None, True),
        ("kv", "run/food", None, False),
        ("kv", "food.place", None, False),  # after a boot
        ("kv", "locks.place", "kv locks", False),
        ("kv", "run/food food.place", "kv", True),  # deleted or renamed
        ("kv", "", "kv food", True),  # it runs on other nodes only
        ("food", "run/kv kv.place", "kv food", True),
    ],
)
def test_client_without_id_does_not_substitute_another_clone_for_stopped_one(
    running: str, traces: str, configured: str | None, taken: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.client.endpoints.STORE_LOCATION_FILE", f"{tmp_path}/{{}}.place")
    monkeypatch.setattr("food.client.endpoints.PACEMAKER_CIB", f"{tmp_path}/cib.xml")
    own, run_dir = f"run/{running}/client.sock", f"{tmp_path}/run"
    for name in (own, *traces.split()):
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
    if configured:  # otherwise simulate a user who may not read the CIB
        (tmp_path / "cib.xml").write_text("".join(f'<primitive class="ocf" id="{one}"/>' for one in configured.split()))
    assert local_socket(running, run_dir) == f"{tmp_path}/{own}"
    if taken:
        assert local_socket(None, run_dir) == f"{tmp_path}/{own}"
    else:
        with pytest.raises(Unavailable, match=r"kv running.*--id"):
            local_socket(None, run_dir)
