"""Tests that a client reports an SELinux denial of client.sock. The process context and EACCES are faked."""

import errno
import os
import socket

import pytest
from support.manual_timeouts import timing_out
from support.waiting import HANG_TIMEOUT_S

from food.client import Client, Unavailable, selinux
from food.client.endpoints import local_socket

DENIED = r"SELinux.*nrpe_t.*/food/client.sock"


@pytest.fixture
def path(tmp_path, monkeypatch):
    """Return the path of a client.sock that this process, as nrpe_t, is denied."""
    (tmp_path / "context").write_text("system_u:system_r:nrpe_t:s0\0")
    monkeypatch.setattr(selinux, "OWN_CONTEXT", str(tmp_path / "context"))
    monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: errno.EACCES)
    (tmp_path / "run/food").mkdir(parents=True)
    return tmp_path / "run/food/client.sock"


@pytest.mark.parametrize("node_id", [None, "food"])
@pytest.mark.parametrize("visible", ["socket", "directory", "nothing"])
def test_the_denial_is_named_wherever_it_happens(path, visible, node_id):
    if visible == "socket":
        path.touch()
    elif visible == "nothing":
        path.parent.rmdir()
    with pytest.raises(Unavailable, match=DENIED):
        local_socket(node_id, str(path.parents[1]))


def test_the_denial_is_named_for_an_explicit_endpoint(path):
    failed = timing_out(lambda asking: asking.finder.failed)
    with failed, Client([str(path)], HANG_TIMEOUT_S) as client, pytest.raises(Unavailable, match=DENIED):
        client.get("key")


@pytest.mark.parametrize("cause", ["AppArmor's context", "no socket", "the modes"])
def test_other_causes_are_not_blamed_on_selinux(path, tmp_path, monkeypatch, cause):
    if cause == "AppArmor's context":
        (tmp_path / "context").write_text("docker-default (enforce)\n")
    elif cause == "no socket":
        monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: errno.ENOENT)
    else:
        path.parent.chmod(0o700)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(Unavailable, match="group food"):
        local_socket(None, str(path.parents[1]))


def test_group_member_passes_file_mode_check(path, monkeypatch):
    path.touch()
    path.chmod(0o660)
    monkeypatch.chdir(path.parent)  # the directories above are pytest's, and closed to other users
    path.parent.chmod(0o750)
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert selinux.selinux_denial(path.name)
    path.chmod(0o640)
    assert not selinux.selinux_denial(path.name)
