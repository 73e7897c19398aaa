"""After every store is lost, food waits, and the recovery commands it names work (food/daemon/former_store.py)."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import older_versions
from support.daemons import Cluster, client, report
from support.marks import only_long
from support.paths import ROOT
from support.real_node import RealNode
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client
from food.foodctl.command_line import main as foodctl

PORT = 20_410
RELEASE = "6071b96"
WAITS = "no node has data, but n1 once had data: not bootstrapping;"
OK, INSTALLED = 0, 5


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RealNode]:
    """Provide a primary that has stored one key."""
    found = RealNode(tmp_path)
    try:
        found.up()
        with found.client() as food:
            food.put("lamp", "on")
        eventually("the note", (found.run_dir / "founded").exists)
        yield found
    finally:
        found.close()


def commands(text: str) -> list[str]:
    return re.findall(r"`(.*?)`", text)


def restart_and_wait(node: RealNode) -> str:
    """Restart the node, wait until it logs that it is waiting, and return the reason from its status."""
    assert node("stop") == OK and node("start") == OK, node.errors
    eventually("food says that it waits", lambda: WAITS in node.log)
    assert node.cli.score is None
    return str(node.report()["self"]["why"])


@pytest.mark.parametrize("loss", ["mv data old", pytest.param("mkdir old && mv data/* old", marks=only_long)])
def test_store_moved_away_under_a_running_daemon_can_be_brought_back(node: RealNode, loss: str) -> None:
    subprocess.run(loss, shell=True, cwd=node.directory, check=True)
    eventually("the daemon notices", lambda: "was moved, deleted or replaced while food ran" in node.log)
    move = commands(restart_and_wait(node))[1]
    node.kill("guardian.lock")  # so the empty store leaves its write-ahead log behind
    assert node("stop") == OK and (node.data_dir / "food.db-wal").exists()
    subprocess.run(move.replace("/OLD", str(node.directory / "old")), shell=True, check=True)
    node.up()
    with node.client() as food:
        assert food.get("lamp")


def test_new_bootstrap_needs_the_command_and_its_confirmation(
    node: RealNode, capsys: pytest.CaptureFixture[str]
) -> None:
    assert node("stop") == OK
    shutil.rmtree(node.data_dir)
    _, *words = commands(restart_and_wait(node))[3].split()
    assert node("promote") != OK and "n1 once had data: not bootstrapping" in node.reason
    assert node("stop") == OK and node("start") == OK
    here = ["--endpoints", str(node.run_dir / "client.sock")]
    assert foodctl([*here, *words]) == 6
    assert "n1 had data" in capsys.readouterr().err

    def ready() -> str | None:
        assert foodctl([*here, "--timeout", "0.5", *words, "--yes"]) in (3, 4), "nobody has promoted it yet"
        return node.cli.score

    eventually("it is ready", ready)
    assert node("promote") == OK, node.errors
    with node.client() as food:
        assert food.get("lamp") is None


def test_a_machine_that_refuses_the_hash_function_keeps_its_store(node: RealNode) -> None:
    assert node("stop") == OK
    before = {path.name: path.read_bytes() for path in node.data_dir.iterdir()}
    daemon = node.directory / "fips.py"
    lines = ["import hashlib, sys", f"sys.path.insert(0, {str(ROOT)!r})", "hashlib.blake2b = lambda data: None"]
    daemon.write_text("\n".join([*lines, "from food.daemon.__main__ import main", "sys.exit(main())"]))
    assert node("start", OCF_RESKEY_daemon=str(daemon)) == INSTALLED
    assert "refuses BLAKE2b, which food's checksums need: turn FIPS mode off" in node.reason
    assert {path.name: path.read_bytes() for path in node.data_dir.iterdir()} == before


@only_long
def test_released_version_does_not_bootstrap_with_a_node_whose_store_was_quarantined(tmp_path: Path) -> None:
    older_versions.source_tree(RELEASE, tmp_path)
    with Cluster(2, PORT, environment={"FOOD_LOG_DIRECTORY": str(tmp_path)}) as cluster:
        n1, n2 = cluster
        cluster.promote("n1")
        for one in cluster:
            one.kill(signal.SIGTERM)
        (n1.data_dir / "food.db").write_bytes(b"noise" * 1000)
        shutil.rmtree(n2.data_dir)
        n2.data_dir.mkdir()
        older_versions.install(n2, tmp_path)
        for one in cluster:
            one.start()
        eventually("n1 waits", lambda: WAITS in report(n1)["self"]["why"])
        eventually("n2 waits", lambda: "it had a store, see its food-state" in report(n2)["self"]["why"])
        assert (n1.score, n2.score) == (None, None)
        assert "not founding" in n2.request("promote")["reason"]  # the released version's wording
        assert n2.request("demote")["rc"] == OK
        words = ["--endpoints", ",".join(cluster.endpoints), "--timeout", "1", "member", "found", "n1", "n2", "--yes"]
        eventually("it is ready", lambda: foodctl(words) and n2.score is not None)
        cluster.promote("n2")
        with client(cluster) as food:
            assert food.put("lamp", "on")


def test_food_dev_waits_after_a_damaged_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    (tmp_path / "food.db").write_bytes(b"noise" * 1000)
    argv = [sys.executable, "-m", "food", "dev", str(tmp_path)]
    with subprocess.Popen(argv, cwd=ROOT, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert dev.stdout
            said = dev.stdout.readline()
            assert "not bootstrapping" in said and "/why first" in said and "pcs" not in said
            assert foodctl([*commands(said)[1].split()[1:], "--yes"]) == 0
            with Client(timeout_s=HANG_TIMEOUT_S) as food:
                assert food.put("lamp", "on")
        finally:
            dev.terminate()
