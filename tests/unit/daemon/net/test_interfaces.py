"""Tests for the check of this node's own interfaces, in a network namespace of its own."""

from __future__ import annotations

import subprocess
import sys
import threading

import pytest
from support.marks import plain_cases
from support.paths import ROOT
from support.waiting import eventually

from food.daemon.net import interfaces

V4, V6, OTHER = "10.0.0.1", "fd00::1", "10.0.1.1"
AWAIT = 'await() { until ip link show $1 | grep -q "state $2"; do sleep 0.05; done; }'
SETUP = f"""
ip link add eth0 type veth peer name switch; ip link add eth1 type veth peer name other
ip address add {V4}/24 dev eth0; ip address add {V6}/64 dev eth0 nodad; ip address add {OTHER}/24 dev eth1
for name in eth0 switch eth1 other; do ip link set $name up; done
{AWAIT}
await eth0 UP; await eth1 UP
"""
UNPLUG = f"{AWAIT}; ip link set switch down; await eth0 '.*DOWN'"
CHECK = """import subprocess, sys
from food.daemon.net.interfaces import NetworkCheck
checks = [(NetworkCheck().check, addresses.split(",")) for addresses in sys.argv[2:]]
assert not any(check(addresses) for check, addresses in checks)
subprocess.run(["sh", "-ec", sys.argv[1]], check=True)
print(*(getattr(check(addresses), "code", "works") for check, addresses in checks))
"""


@plain_cases(2)
@pytest.mark.parametrize(
    ("fault", "v4", "v6"),
    [
        ("true", "works", "works"),
        ("ip address flush dev eth0", "network_down", "network_down"),
        ("ip link set eth0 down", "network_down", "network_down"),
        (UNPLUG, "no_carrier", "no_carrier"),
        (f"{UNPLUG}; ip address flush dev eth0", "no_carrier", "no_carrier"),  # as systemd-networkd does
        (f"ip route add default via 10.0.0.254; {UNPLUG}", "network_down", "network_down"),
        (f"ip route add default via fd00::fe; {UNPLUG}", "network_down", "network_down"),
        (f"ip route add default via 10.0.1.254; {UNPLUG}", "no_carrier", "no_carrier"),
    ],
)
def test_a_fault_is_reported_only_if_no_address_works(fault: str, v4: str, v6: str) -> None:
    if subprocess.run(["unshare", "-rn", "ip", "link"], capture_output=True, check=False).returncode:
        pytest.skip("needs a network namespace and iproute2")
    lists = [V4, f"{V6},127.0.0.1,10.0.0.99", f"{V4},{OTHER}", "127.0.0.2", f"{V4},0.0.0.0"]
    argv = ["unshare", "-rn", "sh", "-ec", f'{SETUP}exec "$@"', "sh", sys.executable, "-c", CHECK, fault, *lists]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.stdout.split() == [v4, v6, "works", "works", "works"], done.stderr


def test_a_blocked_check_does_not_block_the_caller(monkeypatch):
    calls, may_return = [], threading.Event()
    monkeypatch.setattr(interfaces, "read_interfaces", lambda _: (calls.append(1), may_return.wait(), {V4: []})[-1])
    check = interfaces.NetworkCheck()
    assert not any(check.poll([V4], now_ms, has_reply=False) for now_ms in range(0, 60_000, 1_000))
    may_return.set()
    eventually("the result", lambda: check.poll([V4], 0, has_reply=False))
    assert (len(calls), check.poll([V4], 60_000, has_reply=True)) == (1, None)
