"""Input tests that need their own process: endless streams under a memory limit, and an IPv6-only host name."""

from __future__ import annotations

import json
import os
import resource
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from support.marks import only_long, plain_cases
from support.paths import ROOT

MEMORY_BYTES = 256 * 1024 * 1024
FOODCTL = f"{shlex.quote(sys.executable)} -m food.foodctl --endpoints 127.0.0.1:1"
FIRST_LINE = '{"kind": "food backup 1", "revision": 1, "keys": 1, "made": "2026-01-01T00:00:00+00:00"}'
ENDLESS = {
    f"{FOODCTL} put k - < /dev/zero": (6, "limit"),
    f"(echo '{FIRST_LINE}'; cat /dev/zero) | {FOODCTL} restore -": (6, "10 MiB"),
    f"{shlex.quote(sys.executable)} -m food --id a --config /dev/zero --check": (2, "1 MiB"),
}


def capped(command):
    def cap():
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))

    return subprocess.run(command, shell=True, cwd=ROOT, preexec_fn=cap, capture_output=True, text=True, check=False)


@plain_cases(1)
@pytest.mark.parametrize("command", ENDLESS, ids=["put", "restore", "config"])
def test_an_endless_input_is_refused_with_its_limit(command):
    done, (code, words) = capped(command), ENDLESS[command]
    assert done.returncode == code and words in done.stderr, done.stderr


@only_long
def test_a_backup_may_be_larger_than_the_memory():
    program = """
import sys
from food.foodctl.backups.file import BackupHeader, Writer
writer = Writer(sys.stdout.buffer, BackupHeader(1, 300, "2026-01-01T00:00:00+00:00"))
for number in range(300):
    writer.add([(b"%d" % number, b"x" * 2**20, 1, 1, 1, 0)])
writer.finish()
"""
    done = capped(f"{shlex.join([sys.executable, '-c', program])} | {FOODCTL} --output json check-backup -")
    assert json.loads(done.stdout)["keys"] == 300, done.stderr


BY_NAME = """
import zmq
from support.fake_cluster import FakeCluster
from food.foodctl.command_line import main
cluster = FakeCluster(1)
cluster._sockets[0].setsockopt(zmq.IPV6, 1)
six, four = cluster._sockets[0].bind_to_random_port("tcp://[fd00::1]"), cluster.endpoints[0].split(":")[1]
with cluster:
    for endpoint in (f"six:{six}", f"both:{four}"):
        cluster.endpoints[0] = endpoint
        assert main(["--endpoints", endpoint, "bench", "--clients", "2", "--seconds", "0.05"]) == 0
        assert main(["--endpoints", endpoint, "put", "k", "v"]) == 0
    cluster.endpoints[0] = f"other-six:{six}"
    assert main(["--endpoints", cluster.endpoints[0], "status"]) == 0
"""


@only_long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for an /etc/hosts of its own")
def test_a_name_with_only_an_ipv6_address_is_reached_and_one_with_both_still_by_ipv4(tmp_path: Path):
    (tmp_path / "hosts").write_text("fd00::1 six other-six both\n127.0.0.1 both\n")
    script = "ip link set lo up && ip address add fd00::1/128 dev lo nodad"  # the C library gives ::1 an IPv4 twin
    script += f' && mount --bind {tmp_path}/hosts /etc/hosts && exec "$@"'
    argv = ["unshare", "--mount", "--net", "sh", "-c", script, "sh", sys.executable, "-c", BY_NAME]
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}"}
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
