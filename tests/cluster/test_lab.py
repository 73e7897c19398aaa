"""Tests the lab itself: its faults are as real as other tests assume, and it leaves nothing behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest
from lab import Lab, LabError, faults, layout
from lab.init import BOOT_SCRIPT
from support.marks import only_long
from support.waiting import eventually

pytestmark = [pytest.mark.cluster, only_long]

SERVER = """
import socket
listener = socket.create_server(("0.0.0.0", 9999))
while True:
    connection = listener.accept()[0]
    connection.sendall(b"hello")
    connection.close()
"""
CONNECT = 'import socket; print(socket.create_connection(("{}", 9999), 1).recv(5).decode())'
OWNER = """
import signal
from lab import Lab
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell in the background has it ignored
with Lab("test-owner", nodes=2) as lab:
    client, inside = lab.popen_client(["sleep", "600"]), lab.popen("n1", ["sleep", "600"])
    print("up", flush=True)
    inside.wait()
"""


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab(f"test-lab-{os.getpid()}", 3) as running:
        yield running


@pytest.fixture(autouse=True)
def healthy(lab: Lab) -> None:
    """Each test begins with all nodes online and no cuts."""
    lab.heal()
    for node in lab.nodes:
        if not lab.on(node):
            lab.wait_fenced(node)
    lab.start(*lab.nodes)
    lab.wait_online()


def test_a_node_sees_only_itself(lab: Lab) -> None:
    assert lab.run("n2", ["hostname"]).stdout == "n2\n"
    assert not lab.run("n2", ["ls", "/dev/log"], check=False).stdout
    assert len(lab.pids_of("n2", "^pacemakerd")) == 1
    lab.run("n2", ["touch", "/usr/local/lab-was-here", "/etc/lab-was-here", "/var/lib/food/lab-was-here"])
    for path in ("/usr/local/lab-was-here", "/etc/lab-was-here", "/var/lib/food/lab-was-here"):
        assert not os.path.exists(path)
        assert lab.path("n2", path).exists()
        assert lab.run("n1", ["ls", path], check=False).returncode != 0


def test_a_node_that_boots_later_than_the_others_is_not_fenced(lab: Lab) -> None:
    """With a long token timeout, Corosync itself can keep a node out of the first membership for this long."""
    lab.kill(*lab.nodes)
    layout.write(lab.path("n3", BOOT_SCRIPT), '#!/bin/sh\nrm "$0"\nsleep 12\n', 0o755)
    lab.start(*lab.nodes)
    lab.wait_online()
    assert all(map(lab.on, lab.nodes))


def test_a_returning_node_starts_pacemaker_only_after_it_has_joined_the_running_nodes(lab: Lab) -> None:
    lab.kill("n3")
    lab.wait_fenced("n3")
    # The supervisor does not know of this cut, so it acts like links that are slow to come up.
    rules = faults.ruleset("n3", lab.nodes, [faults.Cut("corosync")])
    layout.write(lab.path("n3", BOOT_SCRIPT), f'#!/bin/sh\nrm "$0"\nnft -f - <<END\n{rules}\nEND\n', 0o755)
    lab.start("n3")
    lab.wait(lambda: lab.run("n3", ["corosync-cfgtool", "-s"], check=False).returncode == 0, what="Corosync")
    time.sleep(2)
    assert not lab.pids_of("n3", "^pacemakerd")
    lab.heal("n3")
    lab.wait_online()


def test_no_host_can_reset_the_machine_through_sysrq(lab: Lab) -> None:
    """Only inspect the file: if the mask were missing, a write could reset this machine."""
    expected = "character special file 1:3\n" if os.path.exists("/proc/sysrq-trigger") else ""
    for host in (*lab.nodes, layout.CLIENT):
        assert lab.run(host, ["stat", "--format=%F %t:%T", "/proc/sysrq-trigger"], check=False).stdout == expected


def test_the_disk_outlives_the_power_and_run_does_not(lab: Lab) -> None:
    lab.run("n3", ["touch", "/var/lib/food/kept", "/run/lost"])
    lab.kill("n3")
    with pytest.raises(LabError, match="n3 is off"):
        lab.run("n3", ["true"])
    lab.wait_fenced("n3")
    lab.start("n3")
    lab.run("n3", ["ls", "/var/lib/food/kept"])
    assert lab.run("n3", ["ls", "/run/lost"], check=False).returncode != 0


def test_a_cut_of_food_leaves_corosync_and_the_client_alone(lab: Lab) -> None:
    connect = ["python3", "-c", CONNECT.format(lab.address("n2"))]
    server = lab.popen("n2", ["python3", "-c", SERVER])
    lab.wait(lambda: lab.run_client(connect, check=False).returncode == 0, what="the server")
    lab.run("n1", connect)
    lab.cut("n2", links="food", direction="in")
    assert lab.run("n1", connect, check=False).returncode != 0
    assert lab.run_client(connect).stdout == "hello\n"
    time.sleep(3 * lab.settings.token_ms / 1000)
    lab.wait_online()
    lab.heal("n2")
    lab.run("n1", connect)
    server.kill()
    assert server.wait() == -signal.SIGKILL


def test_a_power_off_is_silent(lab: Lab) -> None:
    """The peers' connections to the node are not closed; they just carry no more packets."""
    server = lab.popen("n1", ["python3", "-c", "import socket; socket.create_server(('', 9999)).accept()[0].recv(1)"])
    lab.wait(lambda: "9999" in lab.run("n1", ["ss", "-tln"]).stdout, what="the server")
    watch = (
        f"import socket; c = socket.create_connection(('{lab.address('n1')}', 9999)); print(1, flush=True); c.recv(1)"
    )
    with lab.popen_client(["python3", "-c", watch], stdout=subprocess.PIPE) as client:
        assert client.stdout is not None and client.stdout.readline() == b"1\n"
        lab.kill("n1")
        with pytest.raises(subprocess.TimeoutExpired):
            client.wait(1)
        client.kill()
    assert server.wait() == -signal.SIGKILL


def test_a_name_in_use_is_refused_and_the_owner_unharmed(lab: Lab) -> None:
    with pytest.raises(LabError, match="is up"):
        Lab(lab.settings.name).up()
    lab.wait_online()


@pytest.mark.parametrize("sent", [signal.SIGINT, signal.SIGKILL])
def test_nothing_remains_of_a_lab_whose_owner_exits(sent: signal.Signals) -> None:
    path = str(layout.PACKAGE.parent)
    argv = [sys.executable, "-c", OWNER]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env={"PYTHONPATH": path}) as owner:
        assert owner.stdout is not None and owner.stdout.readline() == b"up\n"
        directory = layout.find("test-owner")
        assert directory is not None
        pids = [layout.read_pid(file) for file in directory.glob("hosts/*/pid")]
        assert len(pids) == 3 and all(pids)
        owner.send_signal(sent)
        owner.wait()
    eventually("the lab's end", lambda: layout.find("test-owner") is None)
    assert not [pid for pid in pids if pid is not None and layout.start_time(pid)]
