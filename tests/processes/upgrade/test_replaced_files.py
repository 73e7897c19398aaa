"""An upgrade replaces the files of a running guardian or `food dev`, which then starts today's daemon and gateway."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing

import pytest
from support.gateways import Endpoint
from support.marks import only_long
from support.older_versions import PREVIOUS, source_tree
from support.paths import ROOT
from support.real_node import ADDRESS, RealNode
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, __version__
from food.guardian import locks

ETCD_PORT = 19_295


@pytest.fixture
def tree(tmp_path):
    return source_tree(PREVIOUS, tmp_path / "installed")


def runs_todays_daemon(client):
    return any(answer and answer["self"]["version"] == __version__ for answer in client.status().answers.values())


@only_long
def test_the_previous_food_dev_runs_todays_daemon_and_gateway(tree, tmp_path):
    gateway = Endpoint(f"127.0.0.1:{ETCD_PORT}")
    code = (
        "import sys; from food import dev; from food.guardian import standalone;"
        f" standalone.PYTHON_PATH = {str(ROOT)!r}; sys.exit(dev.main(sys.argv[1:]))"
    )
    argv = [sys.executable, "-c", code, tmp_path / "data", "--etcd-port", str(ETCD_PORT)]
    environment = os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)}
    with subprocess.Popen(argv, cwd=tree, env=environment, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert "put lamp on" in dev.stdout.readline()
            eventually("the gateway serves", gateway.ready)
            gateway.etcdctl("put", "lamp", "on")
            with Client([f"{tmp_path}/food/dev/client.sock"], timeout_s=HANG_TIMEOUT_S) as client:
                assert client.get("lamp").text == "on"
                eventually("today's daemon", lambda: runs_todays_daemon(client))
        finally:
            dev.terminate()


@only_long
@pytest.mark.parametrize("is_daemon_todays", [True, False])
def test_the_previous_guardian_runs_todays_daemon_and_gateway(tree, tmp_path, is_daemon_todays):
    gateway = Endpoint(f"{ADDRESS}:{ETCD_PORT}")
    with closing(RealNode(tmp_path)) as node:
        launcher = tmp_path / "food"
        launcher.write_text(launcher.read_text().replace(repr(str(ROOT)), repr(str(tree))))
        if is_daemon_todays:  # as if the files were replaced just after the guardian's start
            node.set_daemon_constants({})
        node.environment["OCF_RESKEY_etcd_port"] = str(ETCD_PORT)
        node.up()
        eventually("the gateway serves", gateway.ready)
        gateway.etcdctl("put", "lamp", "on")
        guardian, former_gateway = node.pid(locks.GUARDIAN_LOCK), node.gateway()

        shutil.rmtree(tree / "food")
        shutil.copytree(ROOT / "food", tree / "food")
        os.kill(former_gateway, signal.SIGKILL)
        eventually("the former gateway has exited", lambda: former_gateway not in node.running("food.gateway"))
        eventually("today's gateway serves", gateway.ready)
        gateway.etcdctl("put", "lamp", "off")
        with node.client() as client:
            assert client.get("lamp").text == "off"
        assert (node.report()["self"]["version"] == __version__) == is_daemon_todays
        assert node("monitor") == 8 and node.pid(locks.GUARDIAN_LOCK) == guardian
        assert node("demote") == 0 and node("stop") == 0, node.errors
