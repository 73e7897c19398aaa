"""A gateway drains when it is stopped, and lingers for its successor in a restart. The test acts as the guardians.

tests/processes/agent/test_lingering.py has the real agent and guardian.
"""

import contextlib
import fcntl
import http.client
import itertools
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor

import pytest
from processes.gateway.call_kinds import KINDS, OK, SMALL, Calls, prepare
from processes.gateway.call_outcomes import METHODS
from support.agent_node import launcher
from support.certificates import issue
from support.daemons import serving
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT, Gateway, etcd_program, tls_options, unfailing_writes
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually
from support.wheel import SYSTEM_PYTHON

from food.gateway.listen import port_handover
from food.gateway.proto.errors import STOPPED, TIMED_OUT, UNAVAILABLE
from food.guardian import locks
from food.guardian.gateway_process import INHERITED_LINE, LINGERING_LINE, LISTENING_LINE

PORT = 19_310
# On a busy machine, the real limits would cut calls off.
PATIENT = {"shutdown.DRAIN_S_MAX": HOUR_S, "shutdown.LINGER_S_MAX": 2 * HOUR_S, "listen.drain.LIMIT_S": HOUR_S}
PATIENT |= {"shutdown.LOCK_CLEAN_UP_S_MAX": HOUR_S, "listen.drain.HANDOVER_GRACE_S": 3}
PRELUDE = """
import os
os.dup2(log := os.open({log!r}, os.O_WRONLY | os.O_CREAT), 2)
from food.gateway.shutdown import Shutdown
def run(*arguments, run=Shutdown.run):  # from here on, an upgrade may have replaced all files
    sys.addaudithook(lambda event, about: event == "import" and os.write(log, b"late import %a\\n" % about[0]))
    return run(*arguments)
Shutdown.run = run
"""
SLOW_LOOP = """
import asyncio, time
def hog():
    time.sleep(0.03)
    asyncio.get_running_loop().call_soon(hog)
Shutdown.run = lambda *arguments, run=Shutdown.run: hog() or run(*arguments)
"""
# Freeing these files delays the kernel between closing ports.sock and closing the etcd port.
SLOW_EXIT = """
from food.gateway.listen.port_handover import Lingering
from food.shared.files.memory_file import open_memory_file
def linger(*arguments, linger=Lingering.__init__):
    for _ in range(32):
        with open_memory_file() as ballast:
            os.posix_fallocate(os.dup(ballast.fileno()), 0, 16 << 20)
    linger(*arguments)
Lingering.__init__ = linger
"""
# While the file exists, calls pause once they have begun. Each one adds a byte to it.
HOLD_CALLS = """
import asyncio
from food.gateway.scheduler import Slot
from food.gateway.services.snapshots import _SnapshotProcess
def held(step, path={path!r}):
    async def run(*arguments):
        result = await step(*arguments)
        if os.path.exists(path):
            with open(path, "a") as file:
                file.write(".")
        while os.path.exists(path):
            await asyncio.sleep(0.02)
        return result
    return run
Slot.admit, _SnapshotProcess.start = held(Slot.admit), held(_SnapshotProcess.start)
"""
# These calls may need their own node's daemon.
LOCAL_METHODS = {f"Maintenance/{name}" for name in ("Alarm", "Hash", "HashKV", "Defragment")}
ASK_FOR_SOCKETS = """
import socket, sys
with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
    connection.connect(sys.argv[1])
    print(len(socket.recv_fds(connection, 4096, 10)[1]))
"""


class Guardians:
    """Starts gateways beside a node, and writes the files of their guardian."""

    def __init__(self, node, stack):
        self.node, self._stack, self._logs = node, stack, {}
        for name in ("guardian.lock", "gateway.parent"):
            (node.run_dir / name).write_text(f"{os.getpid()}\n")

    def start(self, constants=None, options=("--plaintext", "--local=open"), prelude="", **how):
        log = self.node.run_dir / f"gateway-{len(self._logs)}.log"
        log.touch()
        named = {f"food.gateway.{name}": value for name, value in (PATIENT | (constants or {})).items()}
        program = "-c", launcher("food.gateway", named, PRELUDE.format(log=str(log)) + prelude)
        gateway = Gateway.beside(self.node, *options, "--beats", program=program, **how)
        self._stack.callback(gateway.close)
        self._logs[gateway] = log
        return gateway

    def lines(self, gateway):
        return self._logs[gateway].read_text().splitlines()

    def wait_for(self, gateway, line):
        eventually(line, lambda: line in self.lines(gateway) or gateway.process.poll() is not None)
        assert line in self.lines(gateway)
        return gateway

    def listening(self, constants=None, **how):
        return self.wait_for(self.start(constants, **how), LISTENING_LINE)

    def linger(self, gateway):
        gateway.process.send_signal(signal.SIGUSR1)
        self.wait_for(gateway, LINGERING_LINE)
        assert locks.holder(str(self.node.run_dir / "gateway.lock")) == gateway.process.pid
        return gateway

    def assert_exits(self, gateway):
        assert gateway.process.wait(HANG_TIMEOUT_S) == 0
        assert not [line for line in self.lines(gateway) if line.startswith("late import")]


@pytest.fixture
def guardians(cluster):
    with contextlib.ExitStack() as stack:
        yield Guardians(cluster["n2"], stack)


@pytest.fixture
def lone_guardians():
    """Provide guardians beside a sole member, for tests that need no other node."""
    with serving(1, PORT) as cluster, contextlib.ExitStack() as stack:
        yield Guardians(cluster["n1"], stack)


def test_clients_notice_nothing_while_the_daemon_and_the_gateway_are_replaced(guardians, tmp_path):
    old, node, events = guardians.listening(), guardians.node, tmp_path / "events"
    member = old.ok("maintenance/status")["header"]["member_id"]
    argv = [etcd_program("etcdctl"), COMMAND_TIMEOUT, f"--endpoints={old.endpoint}", "watch", "--rev=1", "count"]
    with events.open("w") as file, contextlib.ExitStack() as stack:
        watch = stack.enter_context(subprocess.Popen(argv, env=os.environ | ETCDCTL_ENVIRONMENT, stdout=file))
        stack.callback(watch.kill)
        with unfailing_writes(old.endpoint) as wait_for_writes:
            eventually("the first event", events.read_text)
            guardians.linger(old)
            node.kill(signal.SIGTERM)
            new = guardians.start()

            def has_noticed():
                assert old.get("/readyz")[0] == 200
                return "food_up 0" in old.get("/metrics")[1]

            eventually("the gateway has noticed that its daemon is gone", has_noticed)
            status = old.ok("maintenance/status")
            assert old.ready() and status["header"]["member_id"] == member and not status.get("errors")
            assert old.error("maintenance/snapshot") == STOPPED[1]
            wait_for_writes()
            assert LISTENING_LINE not in guardians.lines(new)
            node.start()
            guardians.wait_for(new, INHERITED_LINE)
            guardians.assert_exits(old)
        last = b64decode(new.ok("kv/range", key=b"count")["kvs"][0]["value"]).decode()
        eventually("the last event", lambda: last in events.read_text().split())
    assert events.read_text().split()[2::3] == [*map(str, range(int(last) + 1))]


@only_long
@pytest.mark.parametrize("is_restart", [True, pytest.param(False, marks=only_long)], ids=["restart", "stop"])
def test_each_kind_of_call_in_flight_gets_its_real_answer_or_is_sent_to_another_gateway(guardians, is_restart):
    node, hold = guardians.node, guardians.node.run_dir / "hold"
    # The calls outlast a stop's limit in the restart. In the stop, those that need the local daemon may time out.
    constants = {"scheduler.FAST_CALLS_MAX": 0, "listen.drain.HANDOVER_GRACE_S": 0.1}
    constants |= {"listen.drain.LIMIT_S": 0} if is_restart else {}
    old = guardians.listening(constants, prelude=HOLD_CALLS.format(path=str(hold)))
    prepare(old)
    names = [*SMALL]
    endless = {name for name, (_, method) in METHODS.items() if method.waits}
    with contextlib.closing(Calls(old)) as calls:
        calls.send(calls.encode((KINDS[name], 2 * position) for position, name in enumerate(names)))
        expected = dict(zip(names, calls.wait(), strict=True))
    expected |= dict.fromkeys([*endless, "Lease/LeaseKeepAlive"], UNAVAILABLE)
    hold.touch()
    with contextlib.closing(Calls(old)) as calls:
        calls.send(calls.encode((KINDS[name], 2 * position + 1) for position, name in enumerate(names)))
        eventually("all calls are in flight", lambda: hold.stat().st_size == len(names))
        if is_restart:
            guardians.linger(old)
            node.kill(signal.SIGTERM)
            node.start()
            guardians.wait_for(guardians.start(), INHERITED_LINE)
        else:
            node.kill(signal.SIGTERM)
            old.process.terminate()
        eventually(
            "the endless calls have ended", lambda: {names[position] for position in [*calls.statuses]} >= endless
        )
        hold.unlink()
        eventually("the end of the connection", lambda: calls.is_broken)
    found = {names[position]: status for position, status in calls.statuses.items()}
    if not is_restart:
        expected |= {name: UNAVAILABLE for name in LOCAL_METHODS if found[name] == UNAVAILABLE}
    assert calls.is_going_away and found == expected
    assert calls.first_outcomes[names.index("Lease/LeaseKeepAlive")] == OK, "the renewal is answered before the end"
    guardians.assert_exits(old)


@only_long
def test_a_stop_ends_a_replaced_gateway_that_still_has_calls(guardians):
    hold = guardians.node.run_dir / "hold"
    old = guardians.listening({"listen.drain.LIMIT_S": 0}, prelude=HOLD_CALLS.format(path=str(hold)))
    hold.touch()
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(old.error, "kv/put", key=b"lamp")
        eventually("the call is in flight", hold.read_text)
        guardians.linger(old)
        guardians.wait_for(guardians.start(), INHERITED_LINE)
        old.process.terminate()
        assert call.result() == TIMED_OUT[1]
    guardians.assert_exits(old)


@only_long
def test_a_stopped_gateway_ends_its_watches_and_takes_its_waiters_out_of_a_locks_queue(guardians):
    gateway, foodctl = guardians.listening(), guardians.node.cluster.foodctl
    held = gateway.ok("lock/lock", name=b"door")["key"]
    watch = gateway.watch(key=b"door/", range_end=b"door0")
    assert next(watch)["result"]["created"]
    with ThreadPoolExecutor(1) as thread, socket.create_connection((gateway.address, gateway.port)) as idle:
        waiter = thread.submit(gateway.error, "lock/lock", name=b"door")
        assert next(watch)["result"]["events"]
        gateway.process.terminate()
        assert [one["error"]["message"] for one in watch] == [waiter.result()] == [STOPPED[1]]
        guardians.assert_exits(gateway)
        assert idle.recv(1) == b""
    assert [word for word in foodctl("list", "door/", "--keys-only").out.split() if "/" in word] == [
        b64decode(held).decode()
    ]


@only_long
def test_the_last_response_over_tls_is_sent_before_the_exit(guardians, tmp_path, monkeypatch):
    # In a slow loop, the gateway sees the end of the call in the very iteration that queues the response.
    monkeypatch.setattr(sys, "executable", SYSTEM_PYTHON)  # newer versions of uvloop than Debian's send at once
    issue(tmp_path, guardians.node.address)
    options = "--local=certificate", *tls_options(tmp_path)
    gateway = guardians.listening({"listen.drain.STOP_GRACE_S": HOUR_S}, options=options, prelude=SLOW_LOOP)
    tls = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    tls.load_cert_chain(tmp_path / "client.pem", tmp_path / "client.key")
    with contextlib.closing(http.client.HTTPSConnection(gateway.endpoint, context=tls)) as connection:

        def is_last_put():
            connection.request("POST", "/v3/kv/put", '{"key": "aw=="}')
            with connection.getresponse() as response:
                assert response.status == 200 and response.read()
                return response.will_close

        assert not is_last_put()
        gateway.process.terminate()
        eventually("the last response", is_last_put)
    guardians.assert_exits(gateway)


@only_long
@pytest.mark.parametrize("was_primary", [False, True])
def test_a_stop_does_not_wait_for_calls_that_wait_for_a_primary(guardians, was_primary):
    primary = guardians.node.cluster["n1"]
    if was_primary:
        guardians.node = primary
    gateway = guardians.listening()
    gateway.ok("kv/put", key=b"lamp")
    assert primary.request("demote")["rc"] == 0
    if was_primary:
        primary.kill(signal.SIGTERM)
    with contextlib.closing(socket.create_connection((gateway.address, gateway.port))) as connection:
        connection.sendall(b'POST /v3/lease/keepalive HTTP/1.1\r\nContent-Length: 9\r\n\r\n{"ID": 1}')  # it waits 300 s
        gateway.get("/version")  # the gateway has accepted the earlier connection, too
        gateway.process.terminate()
        guardians.assert_exits(gateway)
        assert connection.recv(12) == b"HTTP/1.1 503"


def test_the_sockets_go_to_no_other_process_and_another_kind_of_guardian_ends_the_gateway(lone_guardians):
    gateway, run_dir = lone_guardians.linger(lone_guardians.listening()), lone_guardians.node.run_dir
    grandchild = ["sh", "-c", '"$@"; true', "-", sys.executable, "-c", ASK_FOR_SOCKETS, run_dir / "ports.sock"]
    assert subprocess.check_output(grandchild) == b"0\n"
    assert gateway.ready() and (run_dir / "ports.sock").stat().st_mode & 0o777 == 0o600
    (run_dir / "guardian.lock").write_text(f"{os.getpid() + 1}\n")
    lone_guardians.assert_exits(gateway)


def test_a_guardian_that_starts_between_two_reads_of_its_files_does_not_end_the_gateway(tmp_path, monkeypatch):
    # The files of the former guardian, then those of the next one in the order in which it writes them.
    states = [(b"1", b"1"), (b"", b"1"), (b"", b"2"), (b"2", b"2")]
    (tmp_path / "gateway.lock").touch()
    lingering = object.__new__(port_handover.Lingering)
    lingering._run_dir, lingering._lock_file = str(tmp_path), os.stat(tmp_path / "gateway.lock")
    for seen in map(iter, itertools.combinations_with_replacement(states, 3)):
        monkeypatch.setattr(port_handover, "_read_pid", lambda path, seen=seen: next(seen)[path.endswith("parent")])
        assert lingering._expects_successor()


@only_long
def test_a_gateway_does_not_linger_without_its_lock_file(guardians):
    gateway, lock = guardians.linger(guardians.listening()), guardians.node.run_dir / "gateway.lock"
    lock.unlink()
    guardians.assert_exits(gateway)
    lock.mkdir()
    gateway = guardians.listening()
    gateway.process.send_signal(signal.SIGUSR1)
    guardians.assert_exits(gateway)


@only_long
def test_a_gateway_lingers_only_for_a_limited_time(lone_guardians):
    gateway = lone_guardians.listening({"shutdown.LINGER_S_MAX": HOUR_S + 0.5})  # it drains DRAIN_S_MAX before that
    gateway.process.send_signal(signal.SIGUSR1)
    lone_guardians.assert_exits(gateway)
    assert LINGERING_LINE in lone_guardians.lines(gateway)


@only_long
def test_the_time_in_which_the_next_daemon_loads_does_not_count(guardians):
    limit_s, node = 4, guardians.node
    old = guardians.listening({"shutdown.LINGER_S_MAX": HOUR_S + limit_s})  # it drains DRAIN_S_MAX before that
    node.kill(signal.SIGKILL)
    with (node.run_dir / "daemon.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        guardians.linger(old)
        with unfailing_writes(old.endpoint):
            time.sleep(2 * limit_s)
    guardians.assert_exits(old)


@only_long
def test_the_kernel_ends_a_lingering_gateway_that_does_not_drain(guardians):
    gateway = guardians.listening({"shutdown.LINGER_S_MAX": 0.5, "shutdown.DRAIN_S_MAX": -HOUR_S})
    gateway.process.send_signal(signal.SIGUSR1)
    assert gateway.process.wait(HANG_TIMEOUT_S) == -signal.SIGALRM


@only_long
def test_a_stalled_gateway_is_killed_by_its_successor(guardians):
    old = guardians.linger(guardians.listening(prelude=SLOW_EXIT))
    old.process.send_signal(signal.SIGSTOP)
    new = guardians.listening({"listen.port_handover.REPLY_S_MAX": 0.2})
    assert old.process.wait(HANG_TIMEOUT_S) == -signal.SIGKILL
    assert new.ready() and INHERITED_LINE not in guardians.lines(new)


@only_long
def test_a_changed_port_closes_the_former_one(guardians):
    old = guardians.linger(guardians.listening())
    new = guardians.listening(port=old.port + 1)
    with pytest.raises(ConnectionRefusedError):
        old.get("/version")
    guardians.assert_exits(old)
    assert new.ready() and INHERITED_LINE not in guardians.lines(new)
