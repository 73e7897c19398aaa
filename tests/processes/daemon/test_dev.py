"""`food dev` as a developer runs it: without root, Pacemaker or configuration."""

from __future__ import annotations

import errno
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
import zmq
from support.bit_flips import flip_in_process
from support.daemons import on_disk
from support.foodctl import Foodctl
from support.gateways import Endpoint
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client, NoSpace, Unavailable
from food.dev import _default_directory, main
from food.foodctl import endpoints
from food.foodctl.command_line import parser

START_RATIO_MAX = 7  # about a second on a 2 GHz processor


@pytest.fixture(autouse=True)
def runtime_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))


@contextmanager
def dev(directory: Path, *options: str, suggests: str = "foodctl put") -> Iterator[subprocess.Popen[str]]:
    """Run `food dev data` in the directory. The body begins once it serves."""
    argv = [sys.executable, "-P", "-m", "food", "dev", "data", *options]  # -P: as the installed command does
    place = {"cwd": directory, "env": os.environ | {"PYTHONPATH": str(ROOT)}}
    process = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **place)
    try:
        assert suggests in process.stdout.readline()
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


def libraries_processor_s() -> float:
    """Return the CPU time of a Python process that only loads the libraries that a daemon needs."""
    process = subprocess.Popen([sys.executable, "-P", "-c", "import argparse, msgpack, sqlite3, zmq"])
    _, process.returncode, usage = os.wait4(process.pid, 0)
    assert process.returncode == 0
    return usage.ru_utime + usage.ru_stime


@only_long
def test_a_daemon_with_damaged_memory_is_restarted(tmp_path: Path) -> None:
    value = b"a value that must not change"
    with dev(tmp_path) as process, Client(timeout_s=HANG_TIMEOUT_S) as food:
        food.put("precious", value)
        on_disk(tmp_path / "data", lambda recovered: b"precious" in recovered.state.rows)
        daemon = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()[0]
        assert flip_in_process(daemon, value)
        assert "damaged" in process.stdout.readline()
        assert "precious" in (tmp_path / "data/damaged-keys").read_text()
        assert food.get("precious").value == value and process.poll() is None


@only_long
def test_a_single_node_applies_a_put_over_a_damaged_key_after_its_repair(tmp_path: Path) -> None:
    with dev(tmp_path) as process, Client(timeout_s=HANG_TIMEOUT_S) as food:
        food.put("a key that must not change", "old")
        on_disk(tmp_path / "data", lambda recovered: recovered.state.rows)
        daemon = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()[0]
        assert flip_in_process(daemon, b"a key that must not change")
        food.put("a key that must not change", "new")
        assert "damaged" in process.stdout.readline()
        assert [item.value for item in food.items()] == [b"new"]


@pytest.mark.alone  # on a busy machine, the same work takes more processor time
def test_the_dev_server_starts_with_little_work(tmp_path: Path) -> None:
    """Machines differ by a factor of three, so this compares side by side. A first start may also compile food."""

    def ratio(attempt: int) -> float:
        (directory := tmp_path / str(attempt)).mkdir()
        with dev(directory) as process:
            return processor_s(process.pid) / libraries_processor_s()

    assert any(ratio(attempt) < START_RATIO_MAX for attempt in range(5))


def test_further_signals_do_not_interrupt_the_cleanup(tmp_path: Path) -> None:
    with dev(tmp_path) as process:
        daemon = int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()[0])
        os.kill(daemon, signal.SIGSTOP)  # so that the cleanup waits for it
        try:
            for number in (signal.SIGTERM, signal.SIGINT, signal.SIGTERM):
                process.send_signal(number)
                with pytest.raises(subprocess.TimeoutExpired):
                    process.wait(0.1)
        finally:
            os.kill(daemon, signal.SIGCONT)
        assert process.wait(HANG_TIMEOUT_S) == 0 and "Traceback" not in process.stderr.read()
    assert not [*tmp_path.rglob("client.sock")]


def test_clients_find_the_dev_server_and_a_store_above_its_quota_opens_again(tmp_path: Path) -> None:
    value = bytes(900_000)
    for name in ("secrets", "msgpack"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('imported from the current directory')")
    with dev(tmp_path, "--quota-mib", "2") as process:
        with Client(timeout_s=HANG_TIMEOUT_S) as food:
            assert food.put("a", value) and food.put("b", value)
            with pytest.raises(NoSpace, match=r"2\.0 MiB.*quota_mib"):
                food.put("c", value)
        second = subprocess.run(
            process.args, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True
        )
        assert second.returncode == 1 and b"already running" in second.stderr
    assert process.returncode == 0
    with pytest.raises(Unavailable):
        Client()
    with dev(tmp_path, "--quota-mib", "1"), Client(timeout_s=HANG_TIMEOUT_S) as food:
        assert food.get("a").value == value
        with pytest.raises(NoSpace, match=r"1\.0 MiB.*quota_mib"):
            food.put("c", value)
        assert food.delete_all("") == 2 and food.put("c", value)


def test_a_second_dev_server_runs_beside_the_first_and_no_client_guesses_which_is_meant(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    with dev(tmp_path), Client(timeout_s=HANG_TIMEOUT_S) as first:
        with dev(tmp_path / "other", suggests="foodctl --id dev-2 put"), Client(node_id="dev-2") as second:
            second.put("lamp", "on")
            assert first.get("lamp") is None
            with pytest.raises(Unavailable, match=r"food dev.*dev-2.*--id"):
                Client()
            assert "on" in Foodctl()("--id", "dev-2", "get", "lamp", code=0).out
        Client().close()


@only_long
@pytest.mark.parametrize("is_installed", [True, pytest.param(False, marks=only_long)])
def test_the_suggested_command_works_in_any_shell(tmp_path: Path, is_installed: bool) -> None:
    command = [sys.executable, "-m", "food"]
    if is_installed:
        scripts = tmp_path / "my env"
        scripts.mkdir()
        for name, module in (("food", "food"), ("foodctl", "food.foodctl")):
            code = f"import sys; sys.path.insert(0, '{ROOT}'); from {module}.__main__ import main; sys.exit(main())"
            (scripts / name).write_text(f"#!{sys.executable}\n{code}\n")
            (scripts / name).chmod(0o755)
        command = [os.path.relpath(scripts / "food", ROOT)]
    env = os.environ | {"HOME": str(tmp_path), "XDG_DATA_HOME": str(tmp_path / "xdg")}
    with subprocess.Popen([*command, "dev"], cwd=ROOT, env=env, stdout=subprocess.PIPE, text=True) as process:
        try:
            suggested = process.stdout.readline().partition("Try: ")[2]
            shell_env = {"PATH": "/nonexistent", "XDG_RUNTIME_DIR": str(tmp_path)}
            shown = subprocess.check_output(suggested, shell=True, cwd="/", env=shell_env, timeout=HANG_TIMEOUT_S)
        finally:
            process.terminate()
    assert shown == b"revision 2\n" and (tmp_path / "xdg/food-dev/food.db").exists()


@pytest.mark.parametrize(
    ("data_home", "stores", "chosen"),
    [
        ("", [], ".local/share"),
        ("xdg", [], ".local/share"),
        ("{home}/xdg", [], "xdg"),
        ("{home}/xdg", [".local/share"], ".local/share"),
        ("{home}/xdg", [".local/share", "xdg"], "xdg"),
    ],
)
def test_the_default_directory_honors_xdg_data_home_and_an_older_store(
    tmp_path, monkeypatch, data_home, stores, chosen
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", data_home.format(home=tmp_path))
    for parent in stores:
        (tmp_path / parent / "food-dev").mkdir(parents=True)
        (tmp_path / parent / "food-dev/food.db").touch()
    assert _default_directory().expanduser() == tmp_path / chosen / "food-dev"


@only_long
def test_a_newcomers_slips_beside_the_dev_server_are_explained(tmp_path, monkeypatch) -> None:
    (tmp_path / "cibadmin").write_text("#!/bin/sh\nexit 102\n")  # as while Pacemaker does not run
    (tmp_path / "cibadmin").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(endpoints, "ETCD_PORT", 23794)
    with dev(tmp_path, "--etcd-port", "23794"):
        eventually("the gateway serves", Endpoint("127.0.0.1:23794").ready)
        for command in (["get", "lamp"], ["status"], ["check"]):
            result = Foodctl("127.0.0.1:23794")("--timeout", HOUR_S, *command)
            assert result.code and "etcdctl" in result.out + result.err
        for user in (0, 1000):
            with mock.patch("food.foodctl.promoted_role.os") as system:  # `food dev` must remain this user's
                system.geteuid.return_value = user
                said = Foodctl()("switchover", code=6).err
            assert "`food dev`" in said and "cibadmin" not in said
    log = (tmp_path / "data/dev.log").read_text()
    assert "promote requested" in log and "Pacemaker" not in log
    with mock.patch("os.geteuid", return_value=0):
        assert "where Pacemaker runs" in Foodctl()("switchover", code=3).err


def test_food_itself_may_have_etcds_port_number(monkeypatch) -> None:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as server:
        monkeypatch.setattr(endpoints, "ETCD_PORT", server.bind_to_random_port("tcp://127.0.0.1"))
        endpoint = f"127.0.0.1:{endpoints.ETCD_PORT}"
        options = parser().parse_args(["--endpoints", endpoint, "status"])
        assert endpoints.find_target(options).endpoints == [endpoint]


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to be nobody")
def test_dev_server_refuses_other_users(tmp_path) -> None:
    as_nobody = {"user": "nobody", "cwd": "/", "text": True}
    with dev(tmp_path, "--etcd-port", "23793") as process:
        eventually("the gateway serves", Endpoint("127.0.0.1:23793").ready)
        said = subprocess.check_output(
            ["curl", "-s", "127.0.0.1:23793/v3/kv/range", "-d", '{"key":"YQ=="}'], **as_nobody
        )
        assert json.loads(said)["code"] == 7
        logged = process.stderr.readline()
        assert "user nobody" in logged and "--etcd-local open" in logged


@only_long
def test_dev_server_serves_the_etcd_port_and_fails_if_it_cannot(tmp_path, monkeypatch, capsys) -> None:
    with dev(tmp_path, "--etcd-port", "23793") as process:
        eventually("the gateway serves", Endpoint("127.0.0.1:23793").ready)
        Endpoint("127.0.0.1:23793").etcdctl("put", "lamp", "on")
        with Client(timeout_s=HANG_TIMEOUT_S) as food:
            assert food.get("lamp").text == "on"
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "second"))
        assert main([str(tmp_path / "other"), "--etcd-port", "23793"]) == 1
        assert f"--etcd-port 23793: {os.strerror(errno.EADDRINUSE)}" in capsys.readouterr().err
        _, gateway = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        os.kill(int(gateway), signal.SIGKILL)
        assert process.wait(HANG_TIMEOUT_S) == 1 and "gateway has exited" in process.stderr.read()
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
    assert f"{tmp_path}/file/food" in said and "XDG_RUNTIME_DIR" in said


@pytest.mark.parametrize(
    ("option", "value", "limit"),
    [("etcd-port", "0", "65535"), ("etcd-port", "65536", "65535"), ("quota-mib", "1G", "1")],
)
def test_a_wrong_number_is_refused(option: str, value: str, limit: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([f"--{option}", value])
    assert re.search(rf"{option.replace('-', '_')} .*{value}.* {limit}", capsys.readouterr().err)
