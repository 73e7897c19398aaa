"""A key's name or value reaches only clients that may read it, and files that only their owner can read.

tests/cluster/test_no_leaks.py checks the same with Pacemaker, its attributes and mails.
"""

import json
import os
import re
import resource
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.agent_node import launcher
from support.bit_flips import flip_in_process
from support.daemons import Cluster, on_disk, promote_best, report, wait_for_failover_readiness
from support.foodctl import Foodctl
from support.leaks import KEY_MARK, dumps_memory, files_below, leaks, marked_key, marked_value
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

PORT, ETCD_PORT = 19_335, 19_339
DAMAGED, FATAL = marked_key("damaged"), marked_key("fatal")
# Only a backup finds the damage, and the daemon stays until the test has seen that.
CONSTANTS = {"food.daemon.scrub.pace.FIRST_PASS_MS": 10**9, "food.daemon.scrub.scrubber.RESTART_AFTER_MS": 0}
BUG = f"""
from food.daemon.clients.requests import ClientRequests
read = ClientRequests._read
ClientRequests._read = lambda self, *args: {{}}[args[1][1]] if {FATAL.encode()!r} in args[1] else read(self, *args)
"""


def test_no_mark_leaks_through_a_denial_damage_a_backup_a_failover_or_a_crash(tmp_path):
    program, value, outputs = ["-c", launcher("food.daemon", CONSTANTS, BUG)], marked_value(), {}
    with Cluster(2, PORT, program, {"FOOD_LOG_DIRECTORY": str(tmp_path)}, log_level="debug") as cluster:
        packets = []
        for node in cluster:
            node.on_packet = packets.append
        first, second = cluster
        cluster.promote(first.name)
        wait_for_failover_readiness(cluster)
        shared_key = os.environ.pop("FOOD_KEY_FILE")  # the cluster set this, and restores the previous value
        first.local_foodctl("put", DAMAGED, value, code=0)
        first.local_foodctl("auth", "enable", code=0)
        cluster.foodctl("--key-file", shared_key, "put", DAMAGED, value, code=6)
        cluster.foodctl("--key-file", shared_key, "list", KEY_MARK, code=6)
        log = tmp_path / "food.log"
        eventually("a logged denial", lambda: re.search("denied .*'shared'", log.read_text()))

        on_disk(first.data_dir, lambda recovered: DAMAGED.encode() in recovered.state.rows)
        assert flip_in_process(first.process.pid, value.encode())
        outputs["backup"] = repr(first.local_foodctl("--timeout=0.5", "backup", "--keep=1", tmp_path))
        eventually("the exit for the damage", lambda: not first.alive and first.exiting)
        assert promote_best(cluster) is second
        first.start()
        wait_for_failover_readiness(cluster)
        outputs |= {f"status of {node.name}": repr(report(node, is_local=True)) for node in cluster}

        second.local_foodctl("--timeout=0.5", "get", FATAL)
        assert "KeyError" in eventually("the crash", lambda: second.exiting)
        outputs["packets for the guardians"] = "\n".join(map(json.dumps, packets))
        assert not leaks(outputs | files_below(tmp_path))
        names = first.data_dir / "damaged-keys"
        assert DAMAGED in names.read_text() and str(names) in log.read_text()
        assert names.stat().st_mode & 0o777 == 0o600


def allow_core_dumps():
    """Give this process the limit that Pacemaker gives its resources, as far as the tests may."""
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (hard, hard))
    Path("/proc/self/coredump_filter").write_text("0x33")


def would_dump(pid):
    return dumps_memory(*(Path(f"/proc/{pid}/{name}").read_text() for name in ("limits", "coredump_filter")))


@pytest.fixture(scope="module")
def dev(tmp_path_factory):
    """Provide `food dev` with a gateway and one key, and the environment in which foodctl finds it."""
    directory = tmp_path_factory.mktemp("dev")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FOOD_")}
    environment |= {"XDG_RUNTIME_DIR": str(directory), "PYTHONPATH": str(ROOT)}
    argv = [sys.executable, "-m", "food", "dev", directory / "data", f"--etcd-port={ETCD_PORT}"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, env=environment, preexec_fn=allow_core_dumps) as process:
        try:
            assert process.stdout.readline()
            process.environment, process.data_dir = environment, directory / "data"
            lease = foodctl(process, "lease", "grant", "3600").stdout.strip()
            foodctl(process, "put", marked_key("kept"), marked_value())
            foodctl(process, "put", marked_key("leased"), marked_value(), "--lease", lease)
            process.lease = lease
            yield process
        finally:
            process.terminate()


def foodctl(dev, *words, stdout=subprocess.PIPE):
    options = {"env": dev.environment, "timeout": HANG_TIMEOUT_S, "preexec_fn": allow_core_dumps}
    return subprocess.run(Foodctl().argv(*words), stdout=stdout, text=True, check=True, **options)


def test_no_process_with_keys_would_dump_them_but_a_program_under_a_lock_keeps_its_dumps(dev):
    children = Path(f"/proc/{dev.pid}/task/{dev.pid}/children").read_text().split()
    assert len(children) == 2 and not any(map(would_dump, [dev.pid, *children]))
    argv = Foodctl().argv("watch", "--after=0")
    with subprocess.Popen(argv, stdout=subprocess.PIPE, env=dev.environment, preexec_fn=allow_core_dumps) as watch:
        try:
            assert watch.stdout.readline() and not would_dump(watch.pid)
        finally:
            watch.kill()
    assert int(foodctl(dev, "lock", "job", "cat", "/proc/self/coredump_filter").stdout, 16) == 0x33


@pytest.mark.parametrize(
    ("command", "mode"),
    [
        ("client-key", 0o600),
        ("backup -", 0o600),
        ("backup --format etcd -", 0o600),
        ("list", 0o600),
        (f"get --prefix {KEY_MARK}", 0o600),
        (f"get {marked_key('kept')}", 0o600),
        (f"txn --then 'get {KEY_MARK}'", 0o600),
        ("watch --after=0 --count=1", 0o600),
        ("lease show {lease}", 0o600),
        ("list --count", 0o644),
    ],
)
def test_secrets_and_stored_data_make_a_redirected_file_private(dev, tmp_path, command, mode):
    path = tmp_path / "output"
    with path.open("w") as file:
        path.chmod(0o644)
        foodctl(dev, *shlex.split(command.format(lease=dev.lease)), stdout=file)
    assert path.stat().st_size and path.stat().st_mode & 0o777 == mode
