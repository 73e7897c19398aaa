"""A real agent, guardian and daemon on a machine with wrong files, ports, users, tools, clocks or libraries.

The exit reason says what to repair. Stop and probe still work, nothing is left behind, and no write is lost.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import re
import shutil
import socket
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from faults.single_node import (
    GENERIC,
    INSTALLED,
    OK,
    PERMISSION,
    PROMOTED,
    fill,
    is_whole,
    left_nothing,
    mounted,
    refused,
)
from support.agent_node import parameters
from support.marks import only_long
from support.paths import ROOT
from support.real_node import ADDRESS, PORT, RealNode
from support.tables import one_of_each_kind
from support.waiting import HANG_TIMEOUT_MS, eventually

from food.guardian.__main__ import main as guardian
from food.guardian.startup import preflight

# --- Files, ports, users and disks ---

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


def with_parameters(**values: str) -> Fault:
    return lambda node: contextlib.nullcontext(parameters(**values))


@contextlib.contextmanager
def nodes_listed(node: RealNode, addresses: dict[str, str], **values: str) -> Iterator[dict[str, str]]:
    with replaced(node.cli.directory / "nodelist", lambda _: node.cli.list_nodes(addresses)):
        yield parameters(**values)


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
def full(node: RealNode) -> Iterator[None]:
    with mounted(node.data_dir, "size=4m"):
        fill(node.data_dir)
        yield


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


def containing(text: str) -> Callable[[Path], object]:
    return lambda path: path.write_text(text)


def linked_to(target: str) -> Callable[[Path], object]:
    return lambda path: path.symlink_to(target)


TWO = {"n1": "10.0.0.1", "n2": "10.0.0.2"}  # the start is refused before it connects to them
NO_DIRECTORY, READ_ONLY = "not a directory", os.strerror(errno.EROFS)
PLACES = (
    Place("the log's port is taken", lambda n: taken(n, 0), GENERIC, f"{ADDRESS}:{PORT}"),
    Place("the peers' port is taken", lambda n: taken(n, 1), GENERIC, f"{ADDRESS}:{PORT + 1}"),
    Place("the clients' port is taken", lambda n: taken(n, 2), GENERIC, "`port`"),
    Place("an address of another machine", with_parameters(address="192.0.2.1"), GENERIC, "listen on 192.0.2.1:"),
    Place("loopback beside peers elsewhere", lambda n: nodes_listed(n, TWO, address=ADDRESS), GENERIC, "n2 (10.0.0.2)"),
    Place("Corosync's list without this node", lambda n: nodes_listed(n, {"n7": "127.0.3.7"}), GENERIC, "(n7)"),
    Place("Corosync's list is empty", tool("nodelist", Path.touch), GENERIC, "node list", 8_000),
    Place("Corosync does not run", tool("fail.corosync-cmapctl", containing("no CMAP")), GENERIC, "no CMAP", 8_000),
    Place("Corosync hangs", tool("hang.corosync-cmapctl", Path.touch), GENERIC, "corosync-cmapctl: timed out", 10_000),
    Place("a file in place of the data directory", data(Path.touch), PERMISSION, NO_DIRECTORY),
    Place("a dangling link in place of the data directory", data(linked_to("/nowhere")), PERMISSION, NO_DIRECTORY),
    Place("a data directory under a file", with_parameters(data_dir="/etc/passwd/a"), PERMISSION, "/etc/passwd/a"),
    Place("a data directory of another user", owned_by_another, PERMISSION, "chown -R"),
    Place("a read-only file system", lambda n: mounted(n.data_dir, "ro"), PERMISSION, READ_ONLY),
    Place("a full file system", full, GENERIC, "food.db: database or disk is full"),
    Place("a file in place of the run directory", lambda n: replaced(n.run_dir, Path.touch), PERMISSION, NO_DIRECTORY),
    Place("a file in place of its parent", lambda n: replaced(n.run_dir.parent, Path.touch), PERMISSION, NO_DIRECTORY),
    Place("a read-only run directory", lambda n: mounted(n.run_dir.parent, "ro"), PERMISSION, READ_ONLY),
    Place("a link in place of a lock", run("guardian.lock", linked_to("/etc/passwd")), GENERIC, "guardian.lock"),
    Place("a directory in place of a socket", run("control.sock", Path.mkdir), GENERIC, "control.sock"),
    Place("a directory in place of the store", data(Path.mkdir, "food.db"), GENERIC, "food.db"),
    Place("a directory in place of its write-ahead log", data(Path.mkdir, "food.db-wal"), GENERIC, "food.db-wal"),
)


@pytest.mark.parametrize("place", one_of_each_kind(PLACES, lambda place: place.fault, "the clients' port is taken"))
def test_a_start_says_what_to_repair_and_succeeds_once_that_is_done(node: RealNode, seed: Path, place: Place) -> None:
    shutil.copytree(seed, node.data_dir)
    usual = node.environment
    with place.make(node) as wrong:
        node.environment = usual | (wrong or {}) | parameters(CRM_meta_timeout=place.limit_ms)
        refused(node, "start", place.code, place.words)
        assert node("stop") == OK
        left_nothing(node)
    node.environment = usual
    node.up()
    is_whole(node)
    assert node("stop") == OK
    left_nothing(node)


# --- Pacemaker's tools, and clocks ---


TOOLS = {  # the fake tools' files, and what the log must name
    "fail.crm_master": "crm_master: the tool's error",
    "hang.crm_master": "crm_master: timed out",
    "fail.attrd_updater": "attrd_updater: the tool's error",
}


@only_long
@pytest.mark.parametrize("file", one_of_each_kind(TOOLS, str, "fail.crm_master"))
def test_failing_pacemaker_cli_is_retried_while_food_keeps_working(node: RealNode, file: str) -> None:
    with replaced(node.cli.directory / file, containing("the tool's error")):
        node.up()
        assert node("monitor") == PROMOTED
        with node.client() as client:
            assert client.put(b"k", b"v")
        eventually("the failure is logged", lambda: TOOLS[file] in node.log)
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
    code, text = as_another_user(["--id", "food", "--user", "root", "--node", "n1", "--foreground", *NO_KEYS])
    assert code == PERMISSION and "'root'" in text


@pytest.mark.parametrize("parameter", ["--key-file", "--witness", "--config"])
def test_non_root_validates_all_but_the_files_that_only_root_can_read(parameter: str) -> None:
    check = ["--id", "food", "--user", "root", "--check", *([] if parameter == "--key-file" else NO_KEYS)]
    with tempfile.NamedTemporaryFile(dir="/tmp") as file:
        os.chmod(file.name, 0)
        assert as_another_user([*check, parameter, file.name]) == (0, "")
        assert as_another_user([*check, parameter, file.name, "--port", "many"])[0] == 2
    code, text = as_another_user([*check, parameter, file.name])
    assert code == 2 and file.name in text, "anyone can see that it is missing"


def test_unwritable_run_directory_is_named() -> None:
    user = pwd.getpwuid(os.geteuid() or 65534).pw_name
    code, text = as_another_user(["--id", "food", "--user", user, "--run-dir", "/proc/food", *NO_KEYS])
    assert code == PERMISSION and "/proc/food" in text


@only_long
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


class Lacking(NamedTuple):
    fault: str
    module: str
    text: str | None  # what the module contains instead; None: it does not exist
    pattern: str  # in the exit reason


LACKINGS = (
    Lacking("pyzmq is missing", "zmq", None, "lacks zmq: .*python3-zmq"),
    Lacking("msgpack is missing", "msgpack", None, "lacks msgpack: .*python3-msgpack"),
    Lacking("sortedcontainers is missing", "sortedcontainers", None, "lacks sortedcontainers"),
    Lacking("pyzmq is broken", "zmq", "raise ImportError('libzmq.so.5 is gone')", "libzmq.so.5 is gone"),
    Lacking("pyzmq is too old", "zmq", SHADOW.format("pyzmq_version_info = lambda: (22, 3, 0)"), "pyzmq 22.3.0"),
    Lacking("msgpack is too old", "msgpack", SHADOW.format("version = (0, 6, 2)"), "msgpack 0.6.2.*1.0.3"),
)


@only_long
@pytest.mark.parametrize("lacking", one_of_each_kind(LACKINGS, lambda lacking: lacking.fault, "pyzmq is missing"))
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
    assert node("start") == INSTALLED and re.search(lacking.pattern, node.reason), node.errors
    assert node("stop") == OK
    left_nothing(node)
    command.write_text(whole)
    assert node("start") == OK, node.errors
    assert node("stop") == OK
