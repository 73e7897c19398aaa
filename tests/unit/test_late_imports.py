"""Tests that each process imports everything at startup, because an upgrade replaces its files while it runs."""

import ast
import os
import shutil
import socket
import subprocess

import pytest
from support.daemons import Cluster
from support.gateways import ETCDCTL_ENVIRONMENT, Gateway
from support.older_versions import install, source_tree
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

PORT = 19_290
# These functions select the process's job, and import its modules before the work starts.
AT_THE_START = {
    "__init__.py": {"__getattr__"},
    "__main__.py": {"main"},
    "gateway/__main__.py": {"main", "check"},
    "foodctl/__main__.py": {"main"},
    "foodctl/command_line.py": {"_do_doctor", "_do_switchover"},
    "foodctl/coordination.py": {"_run_under_lock"},
    "foodctl/collect.py": {"collect"},
    "foodctl/commands.py": {"_diagnosis", "_warn_of_short_consensus"},
    "foodctl/backups/commands.py": {"do_backup", "do_check_backup", "do_restore"},
}
PREFACE_AND_SETTINGS = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
SETTINGS = 4


def imports_food(node):
    if isinstance(node, ast.ImportFrom):
        return node.level > 0 or node.module.split(".")[0] == "food"
    return isinstance(node, ast.Import) and any(alias.name.split(".")[0] == "food" for alias in node.names)


@pytest.mark.quick
def test_functions_import_food_only_at_the_start_of_a_process():
    found = {}
    for path in (ROOT / "food").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and any(map(imports_food, ast.walk(node))):
                found.setdefault(str(path.relative_to(ROOT / "food")), set()).add(node.name)
    assert found == AT_THE_START


@pytest.mark.processes
def test_a_gateway_takes_its_first_grpc_connection_after_its_files_are_gone(cluster, tmp_path):
    shutil.copytree(ROOT / "food", tmp_path / "food")
    gateway = Gateway.beside(cluster["n1"], tree=tmp_path)
    try:
        eventually("a healthy gateway", gateway.ready)
        shutil.rmtree(tmp_path / "food")
        with socket.create_connection(tuple(gateway.endpoint.split(":")), HANG_TIMEOUT_S) as connection:
            connection.sendall(PREFACE_AND_SETTINGS)
            assert connection.recv(4, socket.MSG_PEEK)[3:] == bytes([SETTINGS])
        assert gateway.get("/metrics")[0] == 200
    finally:
        gateway.close()


@pytest.mark.processes
def test_the_released_gateway_that_imports_late_serves_after_its_files_are_replaced(tmp_path):
    cluster = Cluster(1, PORT)
    install(cluster["n1"], source_tree("5bac40c", tmp_path))
    with cluster:
        cluster.promote("n1")
        gateway = Gateway.beside(cluster["n1"], tree=tmp_path)
        try:
            eventually("a healthy gateway", gateway.ready)
            shutil.rmtree(tmp_path / "food")
            shutil.copytree(ROOT / "food", tmp_path / "food")
            argv = ["etcdctl", f"--endpoints={gateway.endpoint}", "put", "lamp", "on"]
            assert subprocess.check_output(argv, env=os.environ | ETCDCTL_ENVIRONMENT) == b"OK\n"
            assert gateway.process.poll() is None and gateway.call("kv/range", key=b"lamp")["count"] == "1"
        finally:
            gateway.close()
