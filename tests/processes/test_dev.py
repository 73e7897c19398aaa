"""`food dev` as a developer runs it: without root, Pacemaker or configuration."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, NoSpace, Unavailable
from food.dev import main


@pytest.fixture(autouse=True)
def runtime_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))


@contextmanager
def dev(directory: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    argv = [sys.executable, "-m", "food", "dev", str(directory), *options]
    with ended(subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)) as process:
        yield process


@contextmanager
def ended(process: subprocess.Popen[str]) -> Iterator[subprocess.Popen[str]]:
    try:
        yield process
    finally:
        process.terminate()
        process.communicate(timeout=HANG_TIMEOUT_S)


def processor_s(pid: int) -> float:
    """Return the CPU time used by a process and its children, in seconds."""
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    own_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return own_s + sum(processor_s(int(child)) for child in children)


def test_clients_find_the_dev_server_and_data_persists(tmp_path: Path) -> None:
    with dev(tmp_path / "data") as process:
        assert process.stdout
        assert process.stdout.readline() == (f"food dev: one node, data in {tmp_path}/data. Try: foodctl put lamp on\n")
        assert processor_s(process.pid) < 1, "on a machine that is not busy, it must be up in a second"
        with Client(timeout_s=HANG_TIMEOUT_S) as food:
            food.put("lamp", "on")
            with food.lease(ttl_s=600) as lease, food.lock("lock", lease) as term:
                food.put("fenced", "x", only_if=term)
        second = subprocess.run(process.args, cwd=ROOT, capture_output=True, text=True, check=False)
        assert (second.returncode, "already running" in second.stderr) == (1, True)
    assert process.returncode == 0
    with pytest.raises(Unavailable, match="food does not run on this machine"):
        Client()
    with dev(tmp_path / "data") as process:
        assert process.stdout and process.stdout.readline()
        with Client(timeout_s=HANG_TIMEOUT_S) as food:
            row = food.get("lamp")
            assert row and row.text == "on"


def test_clients_of_etcd_are_served_as_well(tmp_path: Path) -> None:
    with dev(tmp_path / "data", "--etcd-port", "23792") as process:
        assert process.stdout and process.stdout.readline()

        def put() -> str:
            argv = ["etcdctl", "--endpoints=127.0.0.1:23792", "put", "lamp", "on"]
            return subprocess.run(argv, capture_output=True, text=True, env=os.environ | {"ETCDCTL_API": "3"}).stdout

        eventually("etcdctl writes", lambda: put() == "OK\n")
        with Client(timeout_s=HANG_TIMEOUT_S) as food:
            row = food.get("lamp")
            assert row and row.text == "on"


def test_dev_server_fails_if_the_etcd_port_cannot_be_served(tmp_path, monkeypatch, capsys) -> None:
    with dev(tmp_path / "data", "--etcd-port", "23793") as process:
        assert process.stdout.readline()
        eventually("the gateway", lambda: "is unprotected" in process.stderr.readline())
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "second"))
        assert main([str(tmp_path / "other"), "--etcd-port", "23793"]) == 1
        assert "--etcd-port 23793: Address already in use: choose another port" in capsys.readouterr().err
        _, gateway = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        os.kill(int(gateway), signal.SIGKILL)
        assert process.wait(HANG_TIMEOUT_S) == 1 and "the etcd gateway has exited" in process.stderr.read()
    monkeypatch.setitem(sys.modules, "hpack", None)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "third"))
    assert main([str(tmp_path / "data"), "--etcd-port", "23793"]) == 1
    assert capsys.readouterr().err.endswith("-m pip install hpack\n")


def test_a_run_directory_that_cannot_be_made_is_named_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_RUNTIME_DIR", f"{tmp_path}/file")
    assert main([str(tmp_path / "data")]) == 1
    said = capsys.readouterr().err
    assert f"{tmp_path}/file/food" in said and "; set XDG_RUNTIME_DIR to a directory of yours" in said


def test_modules_in_the_current_directory_do_not_replace_pythons(tmp_path: Path) -> None:
    for name in ("secrets", "msgpack"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('imported from the current directory')")
    argv = [sys.executable, "-P", "-m", "food", "dev", "data"]  # -P: as the installed command does
    place = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(ROOT)}}
    with ended(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, **place)) as process:
        assert process.stdout and "one node" in process.stdout.readline()


@pytest.mark.parametrize("port", ["0", "65536"])
def test_an_etcd_port_that_cannot_exist_is_refused(port: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--etcd-port", port])
    assert f"etcd_port is {port}: must be a whole number from 1 to 65535" in capsys.readouterr().err


def test_a_store_above_its_quota_opens_and_can_be_emptied(tmp_path: Path) -> None:
    value = bytes(900_000)
    for quota_mib in ("2", "1"):
        with dev(tmp_path / "data", "--quota-mib", quota_mib) as process:
            assert process.stdout and process.stdout.readline()
            with Client(timeout_s=HANG_TIMEOUT_S) as food:
                if quota_mib == "2":
                    assert food.put("a", value) and food.put("b", value)
                with pytest.raises(NoSpace, match=f"its quota is {quota_mib}.0 MiB, set by quota_mib"):
                    food.put("c", value)
                if quota_mib == "1":
                    assert food.delete_all("") == 2 and food.put("c", value)


def test_a_wrong_quota_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["--quota-mib", "1G"])
    assert "quota_mib is '1G': must be a whole number from 1" in capsys.readouterr().err
