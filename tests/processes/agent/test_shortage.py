"""A brief shortage of descriptors or processes neither ends a running node nor fails a start."""

import os
import resource
import subprocess
import time
from pathlib import Path

import pytest
from support.gateways import Endpoint
from support.marks import only_long
from support.real_node import ADDRESS
from support.waiting import HANG_TIMEOUT_S, eventually

from agent import shortage, startup
from agent.ocf import OCF_ERR_GENERIC, OcfError
from food.guardian import locks

ETCD_PORT = 23_797
SHORTAGE_S = 12  # longer than the interval of most measurements


class Machine:
    """A virtual clock, on which launches take 0.3 s and fail during a shortage."""

    def __init__(self, monkeypatch, short_from_s, short_until_s):
        self.now, self.launches, self._span = 0.0, 0, (short_from_s, short_until_s)
        self.is_broken = False
        monkeypatch.setenv("OCF_RESKEY_CRM_meta_timeout", "60000")
        monkeypatch.setattr(startup.timer, "started_s", 0.0)
        monkeypatch.setattr(startup, "launch_guardian", self._launch)
        monkeypatch.setattr(shortage, "is_machine_short", self._is_short)
        monkeypatch.setattr(shortage, "time", self)
        for module in (startup, shortage):
            monkeypatch.setattr(module, "ocf_log", lambda *_: None)

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def _is_short(self):
        return self._span[0] <= self.now < self._span[1]

    def _launch(self, _):
        was_short = self._is_short()
        self.launches += 1
        self.sleep(0.3)
        if was_short or self._is_short() or self.is_broken:
            raise OcfError(OCF_ERR_GENERIC, "the daemon did not start")


@pytest.mark.parametrize(("from_s", "until_s"), [(0, 0.1), (0, 10), (0.2, 10), (0, 19)])
def test_a_start_outlasts_a_shortage(monkeypatch, from_s, until_s):
    machine = Machine(monkeypatch, from_s, until_s)
    startup.launch_with_retries([])
    assert until_s < machine.now < until_s + 1


def test_a_start_gives_up_after_20_s_and_at_once_without_a_shortage(monkeypatch):
    machine = Machine(monkeypatch, 0, 100)
    with pytest.raises(OcfError):
        startup.launch_with_retries([])
    assert 20 <= machine.now < 21
    machine = Machine(monkeypatch, 0, 0)
    machine.is_broken = True
    with pytest.raises(OcfError):
        startup.launch_with_retries([])
    assert machine.launches == 1


@only_long
def test_the_real_agent_waits_for_descriptors(node):
    argv = ["prlimit", f"--nofile={shortage.DESCRIPTORS // 2}:", *node.program, "start"]
    with subprocess.Popen(argv, env=node.environment) as agent:
        eventually("the start waits", lambda: "short of file descriptors" in node.log)
        assert node.pid(locks.GUARDIAN_LOCK) is None
        resource.prlimit(agent.pid, resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE))
        assert agent.wait(HANG_TIMEOUT_S) == 0


def forbid_new_descriptors(pid):
    """Lower the process's limit to its first free descriptor, and return the former limits."""
    used = {*map(int, os.listdir(f"/proc/{pid}/fd"))}
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    return resource.prlimit(pid, resource.RLIMIT_NOFILE, (min({*range(len(used) + 1)} - used), limits[1]))


@only_long
def test_the_daemon_the_guardian_and_the_gateway_outlast_a_shortage_of_descriptors(real):
    real.environment["OCF_RESKEY_etcd_port"] = str(ETCD_PORT)
    real.up()
    gateway = Endpoint(f"{ADDRESS}:{ETCD_PORT}")
    eventually("the gateway is healthy", gateway.ready)
    guardian = real.pid(locks.GUARDIAN_LOCK)
    children = Path(f"/proc/{guardian}/task/{guardian}/children").read_text().split()
    pids = [guardian, real.pid(locks.DAEMON_LOCK), *{*real.running("food.gateway")} & {*map(int, children)}]
    assert len(pids) == 3
    with real.client() as client:
        client.put("lamp", "on")
        limits = {pid: forbid_new_descriptors(pid) for pid in pids}
        deadline = time.monotonic() + SHORTAGE_S
        while time.monotonic() < deadline:
            client.put("lamp", "off")
            time.sleep(0.1)
    for pid, former in limits.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, former)  # it raises if the process has exited
    gateway.ok("kv/put", key=b"lamp", value=b"on")
    assert real("monitor") == 8 and real.pid(locks.DAEMON_LOCK) == pids[1]
