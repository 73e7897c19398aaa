"""Tests for the run directory in which a client finds `food dev`."""

import os

import pytest

from food.client.endpoints import dev_run_dir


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
