"""Table-driven tests of invalid parameters, calls, files, disks and stores: fault, exit code and message.

The agent, guardian, daemon and disk are real. In every row, the message is the exit reason that crm_mon shows, stop and
probe work, no process or lock is left behind, and every acknowledged write survives.

See test_bad_frames.py for invalid network input, and tests/cluster/test_bad_input.py for cases that need a cluster.
"""

from __future__ import annotations

import ast
import contextlib
import os
import pwd
import random
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

import pytest
from support.daemons import Cluster, on_disk
from support.paths import AGENT, ROOT
from support.real_node import ADDRESS, NODES, PORT, RealNode
from support.tables import one_of_each_kind
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.client.errors import NoSpace, OutcomeUnknown, Unavailable
from food.core.environment import ITERATION_MS_MAX
from food.core.replica_state import FLUSH_MS
from food.daemon.daemon import SPACE_CHECK_IDLE_MS
from food.daemon.storage.store import Store
from food.guardian import locks
from food.guardian.__main__ import main as guardian
from food.guardian.parameters import RELOADABLE
from food.guardian.startup import preflight

OK, GENERIC, ARGUMENTS, UNIMPLEMENTED, PERMISSION, INSTALLED, NOT_RUNNING, PROMOTED = 0, 1, 2, 3, 4, 5, 7, 8
START_MS = "OCF_RESKEY_CRM_meta_timeout"


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RealNode]:
    found = RealNode(tmp_path)
    yield found
    found.close()


@pytest.fixture(scope="module")
def living(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    """Provide a primary that keeps running through all tests of invalid parameters."""
    found = RealNode(tmp_path_factory.mktemp("living"))
    found.environment["OCF_RESKEY_port"] = str(PORT + 20)  # it may outlive the tests of its table
    found.up()
    with found.client() as client:
        client.put(b"before", b"the table")
    yield found
    found.close()


def refused(node: RealNode, action: str, code: int, words: str, **environment: str) -> None:
    assert node(action, **environment) == code, f"{action}: {node.errors}"
    assert words in node.reason, f"{action}: {node.reason}"


def left_nothing(node: RealNode) -> None:
    eventually("no process is left", lambda: not node.processes())
    assert node("monitor") == NOT_RUNNING
    assert not any((node.run_dir / name).exists() for name in ("client.sock", "gateway.sock"))


# --- Invalid parameters ---


class Wrong(NamedTuple):
    parameter: str
    value: str
    words: str
    code: int = ARGUMENTS
    file: str | bytes | None = None  # content of the configuration file; {config} is its path


PARAMETERS = (
    Wrong("port", "many", "port is 'many': must be a whole number from 1 to 65533"),
    Wrong("port", "0", "port is 0: must be a whole number from 1 to 65533"),
    Wrong("port", "65534", "port is 65534: must be a whole number from 1 to 65533"),
    Wrong("port", "-1", "port is '-1': must be a whole number"),
    Wrong("port", "9999.5", "port is '9999.5': must be a whole number"),
    Wrong("port", "９９９９", "must be a whole number"),
    Wrong("address", "n1.example.org", "address is 'n1.example.org': must be a numeric IPv4 or IPv6 address"),
    Wrong("address", "10.0.0.256", "address is '10.0.0.256': must be a numeric"),
    Wrong("address", "10.0.0.1/24", "address is '10.0.0.1/24': must be a numeric"),
    Wrong("address", ":::1", "address is ':::1': must be a numeric"),
    Wrong("address", "0.0.0.0", "address is '0.0.0.0': must be a numeric IPv4 or IPv6 address of this node"),
    Wrong("address", "::", "address is '::': must be a numeric IPv4 or IPv6 address of this node"),
    Wrong("client_addresses", "n1,n2", "client_addresses is 'n1,n2': must be 1 to 16 numeric IPv4 or IPv6 addresses"),
    Wrong("client_addresses", ",".join(["10.0.0.1"] * 17), "must be 1 to 16 numeric IPv4 or IPv6 addresses"),
    Wrong("client_addresses", "0.0.0.0", "client_addresses is '0.0.0.0': must not contain 0.0.0.0 or ::"),
    Wrong("key_file", "food.key", "key_file is 'food.key': must be an absolute path"),
    Wrong(
        "key_file", "/nowhere/key", "key_file /nowhere/key does not exist: put the same file on every node, or unset"
    ),
    Wrong("key_file", "/tmp", "key file /tmp is not a regular file"),
    Wrong("key_file", "/etc/passwd", "key file /etc/passwd has mode 0644, open to others: run chmod 0400 /etc/passwd"),
    Wrong("key_file", "{config}", "has 10 bytes: must have 32 to 65536 random bytes", file="0123456789"),
    Wrong("plaintext", "yes", "plaintext is 'yes': must be one of no, insecure-no-keys"),
    Wrong("plaintext", "insecure-no-keys", "key_file and plaintext=insecure-no-keys exclude each other"),
    Wrong("external", "perhaps", "external is 'perhaps': must be true or false"),
    Wrong("data_dir", "var/lib/food", "data_dir is 'var/lib/food': must be an absolute path"),
    Wrong("data_dir", "/var/lib/fo\nod", "must be an absolute path"),
    Wrong("user", "no such", "user is 'no such': must be text without spaces"),
    Wrong(
        "user",
        "nobody-at-all",
        "user 'nobody-at-all' does not exist: install food here, or set the parameter `user`",
        INSTALLED,
    ),
    Wrong("watchdog_ms", "299", "watchdog_ms is 299: must be a whole number from 300 to 600000 ms"),
    Wrong("watchdog_ms", "600001", "watchdog_ms is 600001: must be a whole number from 300 to 600000 ms"),
    Wrong("watchdog_ms", "1.5s", "watchdog_ms is '1.5s': must be a whole number"),
    Wrong("isolation_ms", "299", "isolation_ms is 299: must be a whole number from 300 to 600000 ms"),
    Wrong("isolation_ms", "9" * 400, "must be a whole number from 300 to 600000 ms"),
    Wrong("isolation_ms", "soon", "isolation_ms is 'soon': must be a whole number"),
    Wrong("degraded", "perhaps", "degraded is 'perhaps': must be true or false"),
    Wrong("log_level", "loud", "log_level is 'loud': must be one of debug, info, notice, warning, error"),
    Wrong("config", "food.toml", "config is 'food.toml': must be an absolute path"),
    Wrong("config", "/nowhere/food.toml", "/nowhere/food.toml cannot be read: No such file or directory"),
    Wrong("config", "/tmp", "configuration file /tmp cannot be read: Is a directory"),
    Wrong("config", "{config}", "the configuration file is not TOML", file="port = = 1\n"),
    Wrong("config", "{config}", "cannot be read: line 1 is not UTF-8 text", file=b"port = \xff\n"),
    Wrong("config", "{config}", "the configuration file sets 'prot', but may set only", file="prot = 9999\n"),
    Wrong("config", "{config}", "the configuration file sets 'id', but may set only", file='id = "food"\n'),
    Wrong("config", "{config}", "watchdog_ms is 1.5: must be a whole number", file="watchdog_ms = 1.5\n"),
    Wrong("config", "{config}", "data_dir is ['/a']: must be an absolute path", file='data_dir = ["/a"]\n'),
    Wrong("args", "--log-level 'debug", 'args is "--log-level \'debug": No closing quotation'),
    Wrong("args", "--nonsense", "--nonsense is not an option; --help lists them"),
    Wrong("args", "nonsense", "'nonsense' is not an option; --help lists them"),
    Wrong("args", "--run_dir=/run/other", "must not set --run_dir=/run/other"),
    Wrong("args", "--check", "must not set --check"),
    Wrong("etcd_port", str(PORT + 2), f"etcd_port is {PORT + 2}: food itself uses {PORT} to {PORT + 2}"),
    Wrong("args", "--log-level", "--log-level needs a value"),
    Wrong("args", "--watchdog-ms=1", "watchdog_ms is 1: must be a whole number from 300"),
    Wrong("daemon", "food-daemon", "daemon is 'food-daemon': must be an absolute path"),
    Wrong("daemon", "/nowhere/daemon", "daemon is '/nowhere/daemon': no such file", INSTALLED),
    Wrong("daemon", "/etc/passwd", "daemon is '/etc/passwd': not a program", INSTALLED),
    Wrong("daemon", "/tmp", "daemon is '/tmp': not a program", INSTALLED),
)


# For these, a start substitutes a valid value (tests/processes/test_wrong_parameters.py).
REPLACED = tuple(name for name in RELOADABLE if name != "key_file")


@pytest.mark.parametrize(
    "wrong",
    one_of_each_kind(
        PARAMETERS,
        lambda wrong: f"{wrong.parameter}={wrong.file or wrong.value!r:.40}",
        "port='many'",
        "address='0.0.0.0'",
        "key_file='/etc/passwd'",
        "plaintext='insecure-no-keys'",
        "user='nobody-at-all'",
        "watchdog_ms='299'",
        "config='/nowhere/food.toml'",
        "config='prot = 9999\\n'",
        """args="--log-level 'debug\"""",
        "args='--nonsense'",
        "args='--run_dir=/run/other'",
        "daemon='/nowhere/daemon'",
    ),
)
def test_invalid_parameter_is_refused_by_name_and_stops_nothing(node: RealNode, living: RealNode, wrong: Wrong) -> None:
    config = node.directory / "food.toml"
    if wrong.file is not None:
        config.write_bytes(wrong.file.encode() if isinstance(wrong.file, str) else wrong.file)
        config.chmod(0o600)
    broken = {f"OCF_RESKEY_{wrong.parameter}": wrong.value.format(config=config)}
    refused(node, "validate-all", wrong.code, wrong.words, **broken)
    if wrong.parameter not in REPLACED and not wrong.words.startswith(REPLACED):
        refused(node, "start", wrong.code, wrong.words, **broken)
        assert f"food agent: start failed: {node.reason}\n" in node.log, "crm_mon cuts the reason; the log has all"
    assert node("monitor", **broken) == NOT_RUNNING
    assert node("stop", **broken) == OK
    left_nothing(node)
    assert living("monitor", **broken) == PROMOTED, "a probe looks at no parameter"
    before = len(living.log)
    assert living("reload-agent", **broken) == OK, "another status would ban the node"
    if wrong.parameter in RELOADABLE:
        eventually("the log names it", lambda: wrong.words in living.log[before:])


def test_a_stop_works_with_every_parameter_wrong(living: RealNode) -> None:
    with living.client() as client:
        row = client.get(b"before")
        assert row and row.value == b"the table"
    broken = {f"OCF_RESKEY_{wrong.parameter}": wrong.value for wrong in PARAMETERS}
    assert living("stop", **broken) == OK
    left_nothing(living)


# --- Invalid calls ---


class Call(NamedTuple):
    fault: str
    argv: tuple[str, ...]
    code: int
    words: str
    environment: Mapping[str, str | None] = MappingProxyType({})  # None: not set


NAME = "OCF_RESOURCE_INSTANCE"
NO_NAME = "must be the resource's name"
CALLS = (
    Call("no name, start", ("start",), ARGUMENTS, f"{NAME} is '': {NO_NAME}", {NAME: None}),
    Call("no name, stop", ("stop",), ARGUMENTS, f"{NAME} is '': {NO_NAME}", {NAME: None}),
    Call("no name, meta-data", ("meta-data",), OK, "", {NAME: None}),
    Call("a slash in the name", ("monitor",), ARGUMENTS, f"{NAME} is '../food': {NO_NAME}", {NAME: "../food"}),
    Call("a name that begins with a dot", ("start",), ARGUMENTS, f"{NAME} is '..': {NO_NAME}", {NAME: ".."}),
    Call("nothing but an instance number", ("start",), ARGUMENTS, f"{NAME} is ':0': {NO_NAME}", {NAME: ":0"}),
    Call(
        "a name that begins with a hyphen",
        ("start",),
        ARGUMENTS,
        "id is '-rf': must be a resource's",
        {NAME: "-rf"},
    ),
    Call("a newline in the name", ("start",), ARGUMENTS, "id is 'fo\\nod': must be a", {NAME: "fo\nod"}),
    Call("a name of 65 bytes, start", ("start",), ARGUMENTS, "must be at most 64 bytes; use a", {NAME: "x" * 65}),
    Call("a name of 65 bytes, stop", ("stop",), OK, "", {NAME: "x" * 65}),
    Call(
        "a name of 300 bytes, start",
        ("start",),
        ARGUMENTS,
        "must be at most 64 bytes; use a",
        {NAME: "x" * 300},
    ),
    Call("a name of 300 bytes, probe", ("monitor",), NOT_RUNNING, "", {NAME: "x" * 300}),
    Call("a name of 300 bytes, stop", ("stop",), OK, "", {NAME: "x" * 300}),
    Call("a name of 300 bytes, reload", ("reload-agent",), OK, "", {NAME: "x" * 300}),
    Call(
        "unknown action",
        ("frobnicate",),
        UNIMPLEMENTED,
        "unknown action 'frobnicate': expected one of start, stop, monitor",
    ),
    Call("no action", (), UNIMPLEMENTED, "unknown action ''"),
    Call("two actions", ("start", "stop"), UNIMPLEMENTED, "unknown action 'start stop'"),
    Call("promote of what does not run", ("promote",), NOT_RUNNING, "the daemon is not running"),
    Call("a timeout that is no number", ("validate-all",), OK, "", {"OCF_RESKEY_CRM_meta_timeout": "soon"}),
    Call("a timeout of nothing", ("validate-all",), OK, "", {"OCF_RESKEY_CRM_meta_timeout": "0"}),
)


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call.fault)
def test_invalid_call_gets_an_error_message(node: RealNode, call: Call) -> None:
    for name, value in call.environment.items():
        node.environment.pop(name, None)
        if value is not None:
            node.environment[name] = value
    node.run_dir.parent.mkdir()
    assert node(*call.argv) == call.code, node.errors
    assert call.words in node.reason and bool(call.words) == bool(node.reason)
    eventually("no process is left", lambda: not node.processes())


# --- Misconfigured files, ports, users and disks ---


@pytest.fixture(scope="module")
def seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a data directory with some keys."""
    found = RealNode(tmp_path_factory.mktemp("seed"))
    found.up()
    with found.client() as client:
        for number in range(20):
            client.put(b"key %d" % number, b"%d" % number * 500)
        on_disk(found.data_dir, lambda saved: len(saved.state.rows) == 20 and saved.state.sessions)
        assert found("stop") == OK
    return found.data_dir


def is_whole(node: RealNode) -> None:
    with node.client() as client:
        assert len(client.range(b"key ", limit=100)) == 20
        assert client.put(b"after", b"the fault")


Fault = Callable[[RealNode], contextlib.AbstractContextManager[dict[str, str] | None]]


class Place(NamedTuple):
    fault: str
    make: Fault
    code: int
    words: str
    limit_ms: int = HANG_TIMEOUT_MS  # shorter where the start waits for the whole timeout


@contextlib.contextmanager
def taken(node: RealNode, offset: int) -> Iterator[None]:
    with socket.create_server((ADDRESS, PORT + offset)):
        yield


def with_parameters(**parameters: str) -> Fault:
    @contextlib.contextmanager
    def make(node: RealNode) -> Iterator[dict[str, str]]:
        yield {f"OCF_RESKEY_{name}": value for name, value in parameters.items()}

    return make


@contextlib.contextmanager
def nodes_listed(node: RealNode, text: str, **parameters: str) -> Iterator[dict[str, str]]:
    with replaced(node.cli.directory / "nodelist", lambda path: path.write_text(text)):
        yield {f"OCF_RESKEY_{name}": value for name, value in parameters.items()}


@contextlib.contextmanager
def replaced(path: Path, how: Callable[[Path], object]) -> Iterator[None]:
    """Temporarily replace a file or directory with whatever `how` creates."""
    aside = path.with_name(path.name + ".aside")
    if there := path.exists():
        path.rename(aside)
    path.parent.mkdir(parents=True, exist_ok=True)
    how(path)
    yield
    path.rmdir() if path.is_dir() and not path.is_symlink() else path.unlink()
    if there:
        aside.rename(path)


@contextlib.contextmanager
def mounted(path: Path, options: str) -> Iterator[None]:
    """Mount a tmpfs with these options over a directory, and copy the directory's files into it."""
    if os.geteuid():
        pytest.skip("needs root, to mount")
    path.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as kept:
        shutil.copytree(path, kept, dirs_exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "food-test", path], check=True)
        try:
            shutil.copytree(kept, path, dirs_exist_ok=True)
            subprocess.run(["mount", "-o", f"remount,{options}", path], check=True)
            yield
        finally:
            subprocess.run(["umount", "--lazy", path], check=True)


@contextlib.contextmanager
def full(node: RealNode) -> Iterator[None]:
    with mounted(node.data_dir, "size=4m"):
        fill(node.data_dir)
        yield


def fill(directory: Path) -> None:
    with contextlib.suppress(OSError), (directory / "filler").open("wb", 0) as file:
        while True:
            file.write(bytes(4096))


@contextlib.contextmanager
def owned_by_another(node: RealNode) -> Iterator[None]:
    if os.geteuid():
        pytest.skip("needs root, to give a directory away")
    os.chown(node.data_dir, 12345, 12345)
    yield
    os.chown(node.data_dir, os.geteuid(), os.getegid())


def data(how: Callable[[Path], object], name: str = ".") -> Fault:
    return lambda node: replaced(node.data_dir / name, how)


def tool(name: str, how: Callable[[Path], object]) -> Fault:
    return lambda node: replaced(node.cli.directory / name, how)


def run(name: str, how: Callable[[Path], object]) -> Fault:
    return lambda node: replaced(node.run_dir / name, how)


ELSEWHERE = "nodelist.node.0.name (str) = n7\nnodelist.node.0.ring0_addr (str) = 10.0.0.7\n"
TWO = NODES.format("10.0.0.1") + "nodelist.node.1.name (str) = n2\nnodelist.node.1.ring0_addr (str) = 10.0.0.2\n"
OTHER_PROGRAM = "free that port, or choose another `port`"
PLACES = (
    Place(
        "the log's port is taken", lambda n: taken(n, 0), GENERIC, f"cannot listen on {ADDRESS}:{PORT}: Address already"
    ),
    Place("the peers' port is taken", lambda n: taken(n, 1), GENERIC, OTHER_PROGRAM),
    Place("the clients' port is taken", lambda n: taken(n, 2), GENERIC, OTHER_PROGRAM),
    Place(
        "an address of another machine",
        with_parameters(address="192.0.2.1"),
        GENERIC,
        "cannot listen on 192.0.2.1:18600: Cannot assign requested address; that address is not one of this node's",
    ),
    Place(
        "a loopback address beside peers elsewhere",
        lambda n: nodes_listed(n, TWO, address=ADDRESS),
        GENERIC,
        "address is 127.0.3.1, which n2 (10.0.0.2) cannot reach",
    ),
    Place(
        "Corosync's list without this node",
        lambda n: nodes_listed(n, ELSEWHERE),
        GENERIC,
        "this node, n1, is not in Corosync's node list (n7)",
    ),
    Place("Corosync's list is empty", lambda n: nodes_listed(n, ""), GENERIC, "no usable node list from Cor", 8_000),
    Place(
        "Corosync does not run",
        lambda n: replaced(n.cli.directory / "fail.corosync-cmapctl", lambda p: p.write_text("Cannot connect to CMAP")),
        GENERIC,
        "corosync-cmapctl: Cannot connect to CMAP",
        8_000,
    ),
    Place(
        "Corosync hangs",
        tool("hang.corosync-cmapctl", Path.touch),
        GENERIC,
        "corosync-cmapctl: timed out after 3 s",
        10_000,
    ),
    Place("a file in place of the data directory", data(Path.touch), PERMISSION, "it is not a directory: move it away"),
    Place(
        "a dangling link in place of the data directory",
        data(lambda path: path.symlink_to("/nowhere")),
        PERMISSION,
        "it is not a directory: move it away",
    ),
    Place(
        "a data directory under a file",
        with_parameters(data_dir="/etc/passwd/food"),
        PERMISSION,
        "directory /etc/passwd/food cannot be set up for food: Not a directory",
    ),
    Place(
        "a data directory of another user",
        owned_by_another,
        PERMISSION,
        "belongs to another user: chown -R",
    ),
    Place(
        "a read-only file system",
        lambda n: mounted(n.data_dir, "ro"),
        PERMISSION,
        "Read-only file system",
    ),
    Place("a full file system", full, GENERIC, "food.db: database or disk is full: free disk space"),
    Place(
        "a file in place of the run directory",
        lambda n: replaced(n.run_dir, Path.touch),
        PERMISSION,
        "it is not a directory",
    ),
    Place(
        "a file in place of all run directories",
        lambda n: replaced(n.run_dir.parent, Path.touch),
        PERMISSION,
        "it is not a directory",
    ),
    Place(
        "a read-only run directory",
        lambda n: mounted(n.run_dir.parent, "ro"),
        PERMISSION,
        "Read-only file system",
    ),
    Place(
        "a link in place of the guardian's lock",
        run("guardian.lock", lambda path: path.symlink_to("/etc/passwd")),
        GENERIC,
        "guardian.lock",
    ),
    Place("a directory in place of a socket", run("control.sock", Path.mkdir), GENERIC, "control.sock"),
    Place("a directory in place of the store", data(Path.mkdir, "food.db"), GENERIC, "food.db"),
    Place(
        "a directory in place of its write-ahead log",
        data(Path.mkdir, "food.db-wal"),
        GENERIC,
        "food.db-wal: Is a directory",
    ),
)


@pytest.mark.parametrize(
    "place",
    one_of_each_kind(
        PLACES,
        lambda place: place.fault,
        "the clients' port is taken",
        "Corosync's list without this node",
        "Corosync does not run",
        "a data directory of another user",
        "a read-only file system",
        "a full file system",
        "a link in place of the guardian's lock",
        "a directory in place of the store",
    ),
)
def test_a_start_says_what_to_repair_and_succeeds_once_that_is_done(node: RealNode, seed: Path, place: Place) -> None:
    shutil.copytree(seed, node.data_dir)
    usual = node.environment
    with place.make(node) as parameters:
        node.environment = usual | (parameters or {}) | {START_MS: str(place.limit_ms)}
        refused(node, "start", place.code, place.words)
        assert node("stop") == OK
        left_nothing(node)
    node.environment = usual
    node.up()
    is_whole(node)
    assert node("stop") == OK
    left_nothing(node)


# --- A disk that fills ---


@contextlib.contextmanager
def small_disk(node: RealNode, mebibytes: int) -> Iterator[None]:
    with mounted(node.data_dir, f"size={mebibytes}m"):
        yield


def write_until_refused(client: Client, first: int) -> tuple[int, NoSpace]:
    """Write large values under keys numbered from `first`. Return the number of the key that was refused, and why."""
    for number in range(first, 1000):
        try:
            client.put(b"%d" % number, bytes(100_000))
        except NoSpace as refusal:
            return number, refusal
    raise AssertionError("no write was refused")


def wait_until_space_is_settled(client: Client) -> None:
    """Wait until the daemon has flushed its state, and has measured the free space after that.

    Each is due after an interval of the daemon's clock. That clock skips long pauses, but it counts a short pause
    between two requests in full, however busy the machine is.
    """
    for interval_ms in (FLUSH_MS, SPACE_CHECK_IDLE_MS):
        for _ in range(0, interval_ms, ITERATION_MS_MAX):
            time.sleep(ITERATION_MS_MAX / 1000)
            client.get(b"absent")


def test_filling_disk_refuses_writes_early_and_allows_deletes(node: RealNode) -> None:
    """The daemon keeps an eighth of the 64 MiB free. It refuses writes until there is space, but keeps running."""
    with small_disk(node, 64):
        node.up()
        with node.client() as client:
            # The daemon reserves space for flushing what was written, and frees some of it after the flush. So a
            # refusal lasts only if no write was accepted since the last flush.
            flushed, (written, why) = 0, write_until_refused(client, 0)
            while written > flushed:
                wait_until_space_is_settled(client)
                flushed, (written, why) = written, write_until_refused(client, written)
            assert str(node.data_dir) in str(why) and "8 are reserved" in str(why)
            assert not why.executed and written > 100
            assert client.get(b"0") and client.get(b"%d" % (written - 1)) and not client.get(b"%d" % written)
            assert client.range(b"", limit=5)
            with pytest.raises(NoSpace):
                client.cas(b"0", 2, b"smaller, but who knows")
            assert node("monitor") == PROMOTED
            attribute = node.cli.directory / "attribute.food-state"
            eventually("crm_mon shows it", lambda: attribute.exists() and ", no space" in attribute.read_text())
            assert str(node.data_dir) in node.report()["self"]["no_space"]
            for number in range(written):
                assert client.delete(b"%d" % number)
            eventually("writes again", lambda: not node.report()["self"]["no_space"])
            assert client.put(b"again", bytes(100_000))
        assert "disk space recovered" in node.log
        assert node("stop") == OK


def test_disk_filled_by_others_stops_the_daemon_with_a_reason_and_loses_no_write(node: RealNode) -> None:
    with small_disk(node, 64):
        node.up()
        with node.client() as client:
            client.put(b"before", b"v")
        with node.client(timeout_s=2) as client:
            fill(node.data_dir)
            acknowledged = []

            def write() -> bool:
                with contextlib.suppress(OutcomeUnknown, NoSpace, Unavailable):
                    client.put(b"%d" % len(acknowledged), bytes(1_000_000))
                    acknowledged.append(len(acknowledged))
                return not node.pid(locks.DAEMON_LOCK)

            eventually("its death", write)
        refused(node, "monitor", NOT_RUNNING, "database or disk is full: free disk space")
        assert node("demote") == OK and node("stop") == OK
        refused(node, "start", GENERIC, "database or disk is full: free disk space")
        assert node("stop") == OK
        left_nothing(node)
        (node.data_dir / "filler").unlink()
        node.up()
        with node.client() as client:
            assert client.get(b"before")
            assert all(client.get(b"%d" % number) for number in acknowledged)
        assert node("stop") == OK


# --- A store that cannot be trusted ---


class Damage(NamedTuple):
    fault: str
    to: Callable[[Path], object]
    code: int  # the exit code of the start
    words: str  # in the exit reason if the start fails, else in the file `why` beside the quarantined store
    killed: bool = False  # whether the daemon was killed before: everything is in SQLite's write-ahead log then


def sql(statement: str) -> Callable[[Path], None]:
    def run(directory: Path) -> None:
        with contextlib.closing(sqlite3.connect(directory / "food.db")) as db:
            db.execute(statement)
            db.commit()

    return run


def overwritten(name: str, part: float, data: bytes) -> Callable[[Path], None]:
    def write(directory: Path) -> None:
        with (directory / name).open("r+b") as file:
            file.seek(int((directory / name).stat().st_size * part))
            file.write(data)

    return write


def cut(name: str, part: float) -> Callable[[Path], None]:
    return lambda directory: os.truncate(directory / name, int((directory / name).stat().st_size * part))


def replaced_by(name: str, data: bytes) -> Callable[[Path], object]:
    return lambda directory: (directory / name).write_bytes(data)


def other_format(directory: Path) -> None:
    with contextlib.closing(Store(directory, "n1")) as store:
        store._put("format", 99)


NOISE = random.Random(4711).randbytes(65_536)
NOT_OURS = "food.db is corrupt: "
# A timer decides how many segments the seed has.
DAMAGES = (
    Damage(
        "a log row exchanged", sql("UPDATE log SET data = x'90'"), OK, NOT_OURS + "the checksum of log entries 1 to 2"
    ),
    Damage("a log row missing", sql("DELETE FROM log WHERE 10 BETWEEN first AND last"), OK, NOT_OURS),
    Damage(
        "keys changed",
        sql("UPDATE segments SET data = x'90' WHERE number = 1"),
        OK,
        "the checksum of segment 1 of the state",
    ),
    Damage("keys missing", sql("DELETE FROM segments"), OK, "state hash"),
    Damage("a session exchanged", sql("UPDATE sessions SET data = x'93000090'"), OK, "the checksum of client session"),
    Damage(
        "a promise exchanged",
        sql("UPDATE meta SET value = x'9200a0' WHERE name = 'promise'"),
        OK,
        "checksum of promise",
    ),
    Damage(
        "a number missing",
        sql("DELETE FROM meta WHERE name = 'commit'"),
        OK,
        NOT_OURS + "the database's metadata row commit is missing",
    ),
    Damage("a table missing", sql("DROP TABLE sessions"), OK, NOT_OURS + "no such table: sessions"),
    Damage("another program's database", sql("DROP TABLE meta"), OK, NOT_OURS + "no such table: meta"),
    Damage(
        "another format",
        other_format,
        GENERIC,
        "has format 99, but this version reads 1 to 6: install the version of food that wrote it",
    ),
    Damage("the header overwritten", overwritten("food.db", 0, bytes(100)), OK, NOT_OURS + "file is not a database"),
    Damage("noise instead", replaced_by("food.db", NOISE), OK, NOT_OURS + "file is not a database"),
    Damage("cut in half", cut("food.db", 0.5), OK, NOT_OURS),
    Damage("noise inside", overwritten("food.db", 0.5, NOISE[:8192]), OK, NOT_OURS),
    Damage(
        "noise in the write-ahead log",
        overwritten("food.db-wal", 0.5, NOISE[:100]),
        OK,
        "food.db-wal: damaged at",
        True,
    ),
    Damage(
        "its header overwritten", overwritten("food.db-wal", 0, NOISE[:32]), OK, "food.db-wal: damaged at byte 0", True
    ),
)


@pytest.fixture(scope="module")
def killed_seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    found = RealNode(tmp_path_factory.mktemp("killed"))
    found.up()
    with found.client() as client:
        for number in range(20):
            client.put(b"key %d" % number, b"%d" % number * 500)
    found.close()
    eventually("its end", lambda: not found.processes())
    return found.data_dir


@pytest.mark.parametrize("damage", DAMAGES, ids=lambda damage: damage.fault)
def test_damaged_store_is_quarantined_intact_and_the_reason_is_recorded(
    node: RealNode, seed: Path, killed_seed: Path, damage: Damage
) -> None:
    """The node continues with a new, empty store whose ID is in no membership."""
    shutil.copytree(killed_seed if damage.killed else seed, node.data_dir)
    damage.to(node.data_dir)
    before = {path.name: path.read_bytes() for path in node.data_dir.iterdir()}
    if damage.code != OK:
        refused(node, "start", damage.code, damage.words)
        assert not list(node.data_dir.glob("set-aside-*"))
    else:
        assert node("start") == OK, node.errors
        (aside,) = node.data_dir.glob("set-aside-*")
        assert damage.words in (aside / "why").read_text()
        assert f"the store was moved to {aside}; this node restarts as an empty learner" in node.log
        kept = {path.name: path.read_bytes() for path in aside.iterdir() if path.name != "why"}
        assert kept.get("food.db-wal", b"") == before.get("food.db-wal", b"") and kept["food.db"] == before["food.db"]
        assert node.report()["keys"] == 0 and node.report()["last"] == 0
    assert node("stop") == OK
    left_nothing(node)


def append(path: Path, data: bytes) -> None:
    with path.open("ab") as file:
        file.write(data)


UNHARMED: dict[str, Callable[[Path], object]] = {
    "noise behind the write-ahead log": lambda path: append(path, NOISE),
    "a torn frame behind it": lambda path: append(path, path.read_bytes()[-2000:]),
    "killed": lambda path: None,
}


@pytest.mark.parametrize("fault", UNHARMED)
def test_what_a_crash_leaves_in_the_write_ahead_log_does_no_harm(node: RealNode, killed_seed: Path, fault: str) -> None:
    shutil.copytree(killed_seed, node.data_dir)
    UNHARMED[fault](node.data_dir / "food.db-wal")
    node.up()
    is_whole(node)
    assert not list(node.data_dir.glob("set-aside-*"))


# --- A store in the wrong place ---


@contextlib.contextmanager
def three(directory: Path) -> Iterator[Cluster]:
    with Cluster(3, PORT + 10, environment={"FOOD_LOG_DIRECTORY": str(directory)}) as cluster:
        cluster.promote("n1")
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            client.put(b"ours", b"v")
        yield cluster


def test_a_store_of_another_cluster_never_leads_this_one(tmp_path: Path, seed: Path) -> None:
    """The store is from a cluster of one node, so it needs no other node's consent to become primary."""
    with three(tmp_path) as cluster:
        n1, _, n3 = cluster
        n3.kill(signal.SIGTERM)
        shutil.rmtree(n3.data_dir)
        shutil.copytree(seed, n3.data_dir)
        n3.start()
        words = "this data directory is from a different cluster than n1, n2"
        eventually("n3 says so", lambda: words in n3.request("status")["status"])
        assert n3.score is None
        answer = n3.request("promote")
        assert answer["rc"] == GENERIC and words in answer["reason"]
        log = tmp_path / "food.log"  # which has such a line now and then
        eventually("the others say so", lambda: "'n3', which belongs to another cluster" in log.read_text())
        assert n1.request("demote")["rc"] == OK
        cluster.promote("n2")
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            assert client.get(b"ours") and not client.get(b"key 1")
            assert client.put(b"ours", b"w")


def test_only_one_of_two_copies_of_a_store_keeps_running(tmp_path: Path) -> None:
    with three(tmp_path) as cluster:
        _, n2, n3 = cluster
        for node in (n2, n3):
            node.kill(signal.SIGTERM)
        shutil.rmtree(n3.data_dir)
        shutil.copytree(n2.data_dir, n3.data_dir)
        n2.start()
        n3.start()
        eventually("one of them ends", lambda: n2.exiting or n3.exiting)
        loser, winner = (n2, n3) if n2.exiting else (n3, n2)
        texts = "n1 remembers daemon start 2, of which this disk has no record", "is a copy of the one in use on n2"
        assert any(text in str(loser.exiting) for text in texts)
        assert winner.alive and len(list(loser.data_dir.glob("set-aside-*/food.db"))) == 1
        loser.kill()  # it has already exited; this closes its pipe
        loser.start()
        words = "learner: this node is not a voting member (member list version 1)"
        eventually("it is a learner", lambda: words in loser.request("status")["status"])
        assert loser.score is None
        with Client(cluster.endpoints, HANG_TIMEOUT_S) as client:
            assert client.get(b"ours") and client.put(b"ours", b"w")


# --- Pacemaker's tools, and clocks ---


TOOLS = (
    (
        "crm_master fails",
        "fail.crm_master",
        "Error performing operation: Transport endpoint",
        "writing the promotion score failed",
    ),
    ("crm_master hangs", "hang.crm_master", "", "crm_master: timed out after 3 s"),
    (
        "attrd_updater fails",
        "fail.attrd_updater",
        "Could not connect to attrd",
        "writing node attributes failed: attrd_updater: Co",
    ),
)


@pytest.mark.parametrize("row", one_of_each_kind(TOOLS, lambda row: row[0], "crm_master fails", "attrd_updater fails"))
def test_failing_pacemaker_cli_is_retried_while_food_keeps_working(node: RealNode, row: tuple[str, ...]) -> None:
    _, file, text, words = row
    with replaced(node.cli.directory / file, lambda path: path.write_text(text)):
        node.up()
        assert node("monitor") == PROMOTED
        with node.client() as client:
            assert client.put(b"k", b"v")
        eventually("the failure is logged", lambda: words in node.log)
    eventually("it works again", lambda: "works again after" in node.log)
    eventually("the score", lambda: node.cli.score == "1000")
    assert node("stop") == OK
    left_nothing(node)


NO_KEYS = ("--plaintext", "insecure-no-keys")


def as_another_user(arguments: list[str]) -> tuple[int, str]:
    """Run the `food` command as an unprivileged user, and return (exit status, standard error)."""
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        sys.stderr = os.fdopen(writing, "w")
        if os.geteuid() == 0:
            os.setgid(65534)
            os.setuid(65534)
            # If the checkout is in root's home directory, this user cannot find the modules that are installed there.
            pytest.MonkeyPatch().setattr(preflight, "NEEDED_MODULES", ())
        code = guardian(arguments)
        sys.stderr.flush()
        os._exit(code)
    os.close(writing)
    with os.fdopen(reading) as file:
        text = file.read()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), text


def test_non_root_cannot_start_a_daemon_as_another_user() -> None:
    code, text = as_another_user(["--id", "food", "--user", "root", "--check", *NO_KEYS])
    assert (code, text) == (PERMISSION, "food must be started as root to run the daemon as user 'root'\n")


def test_unwritable_run_directory_is_named() -> None:
    user = pwd.getpwuid(os.geteuid() or 65534).pw_name
    code, text = as_another_user(["--id", "food", "--user", user, "--run-dir", "/proc/food", *NO_KEYS])
    assert code == PERMISSION and "directory /proc/food cannot be set up for food: " in text


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, for a time namespace")
def test_a_monotonic_clock_that_restarts_does_no_harm(node: RealNode, seed: Path) -> None:
    """The clock restarts at every boot of the machine. Here it shows three years, then minutes, then three years."""
    shutil.copytree(seed, node.data_dir)
    command = node.environment["FOOD_COMMAND"]
    later = node.directory / "later"
    later.write_text(f'#!/bin/sh\nexec unshare --time --monotonic 100000000 {command} "$@"\n')
    later.chmod(0o755)
    for number, name in enumerate((str(later), command, str(later)), 1):
        node.environment["FOOD_COMMAND"] = name
        node.up()
        is_whole(node)
        assert node.report()["epoch"][0] == number + 1
        assert node("stop") == OK
    left_nothing(node)


def test_wall_clock_time_decides_nothing() -> None:
    """The wall clock can jump, so food only displays it: in logs, backups, `foodctl history` and quarantine names.

    The guardian treats a jump as a possible pause, which only makes food more cautious.
    """
    found, in_doctor = set(), ("x509.py", "locations.py")
    in_backups = "save.py", "file.py", "rotation.py", "etcd_save.py"
    for path in [*(ROOT / "food").rglob("*.py"), AGENT, *AGENT.parent.glob("*.py")]:
        for part in ast.walk(ast.parse(path.read_text())):
            if isinstance(part, ast.Attribute) and part.attr in ("time", "time_ns", "strftime", "localtime", "gmtime"):
                found.add((path.name, ast.unparse(part)))
            names = [alias.name for alias in part.names] if isinstance(part, ast.Import | ast.ImportFrom) else []
            assert "datetime" not in names or path.name in ("node_state.py", *in_backups, *in_doctor)
    assert found == {
        ("logger.py", "time.time"),
        ("logger.py", "time.strftime"),
        ("daemon.py", "time.strftime"),
        ("commands.py", "time.strftime"),  # above `foodctl status --watch`
        ("agent_requests.py", "time.time_ns"),  # for `foodctl history`, like the next two
        ("status_text.py", "time.localtime"),
        ("status_text.py", "time.strftime"),
        ("ocf.py", "time.strftime"),
        ("guardian.py", "time.strftime"),  # in the attribute food-last-failure
        ("guardian.py", "time.time"),  # to compare with Pacemaker's times: a jump can only repeat or skip a report
        ("pauses.py", "time.time"),
        ("call_metrics.py", "time.time"),  # Prometheus shows when a series began
        ("feed.py", "asyncio.get_running_loop().time"),  # which is monotonic
        ("etcd_import.py", "time.time"),  # how far an import raises the revision beyond a fixed minimum
        ("restore_steps.py", "time.time"),  # the same for a restore, like the next one
        ("writer.py", "time.time"),
        ("rotation.py", "datetime.fromtimestamp(header.created_s, UTC).strftime"),  # in a backup's name
        ("alarm.py", "time.time"),  # to warn of an overdue backup, like the next one
        ("start_check.py", "time.time"),
        ("connectivity.py", "asyncio.get_running_loop().time"),
        ("locks.py", "asyncio.get_running_loop().time"),
        ("budget.py", "call.task.get_loop().time"),
        ("responses.py", "time.time"),  # HTTP's header Date
        ("switchover.py", "time.time"),  # the expiry of its constraint, like the next two
        ("switchover.py", "time.gmtime"),
        ("switchover.py", "time.strftime"),
        ("gather.py", "time.time"),  # for `foodctl doctor`
        ("health.py", "time.time"),  # to warn of certificate expiry, like the next two
        ("listeners.py", "time.time"),
        ("tokens.py", "time.time"),  # token expiry, which every gateway must check; likewise the next two
        ("logins.py", "time.time"),
        ("requests.py", "time.time"),
        ("x509.py", "datetime.fromtimestamp(end, UTC).strftime"),
        ("node_state.py", "time.astimezone(UTC).strftime"),  # Pacemaker's times, compared with one another
    }


# --- What is installed ---

SHADOW = """import sys
here = sys.path.pop(0)
del sys.modules[__name__]
real = __import__(__name__)
sys.path.insert(0, here)
real.{}
"""
MISSING = """import sys
class Finder:
    def find_spec(name, *more, path_finder=sys.meta_path[-1]):
        return None if name == {!r} else path_finder.find_spec(name, *more)
sys.meta_path[-1] = Finder
"""
REMEDY = "if Python was changed, switch back; otherwise install what is missing (python3-zmq, python3-msgpack and"


class Lacking(NamedTuple):
    fault: str
    module: str
    text: str | None  # what the module contains instead; None: it does not exist
    words: str


LACKINGS = (
    Lacking("pyzmq is missing", "zmq", None, f"lacks zmq: {REMEDY}"),
    Lacking("msgpack is missing", "msgpack", None, f"lacks msgpack: {REMEDY}"),
    Lacking("sortedcontainers is missing", "sortedcontainers", None, f"lacks sortedcontainers: {REMEDY}"),
    Lacking("pyzmq is broken", "zmq", "raise ImportError('libzmq.so.5 is gone')", "ImportError: libzmq.so.5 is gone"),
    Lacking("pyzmq is too old", "zmq", SHADOW.format("pyzmq_version_info = lambda: (22, 3, 0)"), "pyzmq 22.3.0 of "),
    Lacking(
        "msgpack is too old", "msgpack", SHADOW.format("version = (0, 6, 2)"), "is too old: install 1.0.3 or newer"
    ),
)


@pytest.mark.parametrize("lacking", LACKINGS, ids=lambda lacking: lacking.fault)
def test_missing_dependency_is_named_with_its_package(node: RealNode, lacking: Lacking) -> None:
    command, tree = Path(node.environment["FOOD_COMMAND"]), node.directory / "tree"
    whole = command.read_text()
    tree.mkdir()
    (tree / "food").symlink_to(ROOT / "food")
    if lacking.text is None:
        command.write_text(whole.replace("import sys\n", MISSING.format(lacking.module)))
    else:
        (tree / f"{lacking.module}.py").write_text(lacking.text)
        command.write_text(whole.replace(repr(str(ROOT)), repr(str(tree))))
    refused(node, "start", INSTALLED, lacking.words)
    assert node("stop") == OK
    left_nothing(node)
    command.write_text(whole)
    assert node("start") == OK, node.errors
    assert node("stop") == OK


def test_an_old_python_is_refused_by_the_installer(tmp_path: Path) -> None:
    python = tmp_path / "python3"
    python.write_text("#!/bin/sh\nexit 1\n")  # fails the installer's version check
    python.chmod(0o755)
    argv = [str(ROOT / "deploy" / "install"), "--python", str(python)]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    words = "must be run as root" if os.geteuid() else f"{python} is older than 3.11: use --python"
    assert words in done.stderr
