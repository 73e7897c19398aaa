"""Every command reaches the store that it was given, with the key that it was given, or it fails.

The commands and their arguments come from the parser's examples, so a new command is tested without an entry here.
Pacemaker's tools are replaced by one that records its environment. tests/cluster/test_inherited.py has the real ones.
"""

import io
import os
import shlex
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from generators import subcommands
from support.fake_cluster import FakeCluster
from support.foodctl import Foodctl
from support.marks import only_long
from support.paths import AGENT, ROOT
from support.waiting import HANG_TIMEOUT_S

from food import __main__ as food_command
from food.client.key_file import format_key_file
from food.foodctl.backups.file import BackupHeader, Writer
from food.foodctl.command_line import parser
from food.foodctl.interface import USAGE
from food.guardian.processes import child_environment
from food.pacemaker.gate_settings import read_gate_settings
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import INSECURE, derive
from food.shared.wire.codec import pack, unpack
from food.witness import command as witness_command

MARK = "inherited-value"
OTHER_CIBS = ("CIB_file", "CIB_shadow", "CIB_port")
PACEMAKERS_VARIABLES = (*OTHER_CIBS, "CIB_user", "OCF_RESOURCE_INSTANCE", "OCF_RESKEY_CRM_meta_on_node")
TOOL_PATTERNS = ("attrd*", "cib*", "corosync*", "crm*", "pacemaker*", "pcs*", "stonith*")
# In place of examples that would wait for long, need a terminal, or overwrite the backup that `restore` reads.
OWN_EXAMPLES = {
    "status": "status",
    "backup": "backup new.backup",
    "drill": "drill --result --timeout 0.01",
    "user passwd": "user passwd patroni --no-password",
}
SCHEDULED_BACKUP = ["backup", "--keep", "2", "--overdue-h", "26", "."]
NEEDS_PACEMAKER = {"setup", "doctor", "switchover", "restart", "reinit", "drill"}  # before it asks a daemon
WITHOUT_STORE = {"check-backup", "witness"}


def leaves(top):
    return [command for _, command in subcommands.commands(top) if not subcommands.subcommands(command)]


def example_of(command):
    name = command.prog.removeprefix("foodctl ")
    return shlex.split(OWN_EXAMPLES.get(name) or command.epilog.removeprefix("Example: foodctl "))


PARSERS = [command for command in leaves(parser()) if example_of(command)[0] not in WITHOUT_STORE]
ABOUT_NODE = [*(example_of(one) for one in PARSERS if one.get_default("is_about_node")), SCHEDULED_BACKUP]
ABOUT_ANY_STORE = [example_of(one) for one in PARSERS if not one.get_default("is_about_node")]


class Store(FakeCluster):
    """A primary with keys of its own, which records each request's kind and denies all access."""

    def __init__(self, socket):
        socket.parent.mkdir(parents=True)
        super().__init__(1, [str(socket)])
        self.socket, self.key_file, self.kinds = str(socket), str(socket.with_name("key")), []
        self.keys = client_keys(derive(os.urandom(64), "food", "the test"))
        Path(self.key_file).touch(0o600)
        Path(self.key_file).write_text(format_key_file(self.keys, "of the test"))

    def _answer(self, node, frame):
        number, kind, _ = unpack(frame, 4_000_000)
        self.kinds.append(kind)
        if kind in ("b", "i", "k"):
            return super()._answer(node, frame)
        return [pack([number, "denied", {"text": "the test denies everything"}])]


class Machine:
    """Three stores, of which a client without settings finds `local`."""

    def __init__(self, directory, stack):
        self.local = stack.enter_context(Store(directory / "food/dev/client.sock"))
        self.named = stack.enter_context(Store(directory / "named/client.sock"))
        self.other = stack.enter_context(Store(directory / "other/client.sock"))
        self.tools = directory / "bin"
        self.tools.mkdir()
        self.tools_log = directory / "tools.log"
        self.tools_log.touch()
        recorder = self.tools / "recorder"
        recorder.write_text(f"#!/bin/sh\nexport -p >>{self.tools_log}\nexit 102\n")  # Pacemaker's "not connected"
        recorder.chmod(0o755)
        installed = {path.name for pattern in TOOL_PATTERNS for path in Path("/usr/sbin").glob(pattern)}
        for name in installed | {"cibadmin", "crm_node"}:
            (self.tools / name).symlink_to(recorder)

    def run(self, *words):
        """Run foodctl in an empty directory, apart from the files that the examples read."""
        with tempfile.TemporaryDirectory(dir=self.tools.parent) as directory, pytest.MonkeyPatch.context() as patch:
            patch.chdir(directory)
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
            Path("patroni.password").write_text("secret\n")
            with open("food.backup", "wb") as file:
                Writer(file, BackupHeader(1, 0, "2026-01-01T00:00:00+00:00")).finish()
            return Foodctl()(*words)

    def assert_reaches(self, store, *words):
        before = len(store.kinds)
        result = self.run(*words)
        if NEEDS_PACEMAKER.isdisjoint(words):
            assert len(store.kinds) > before, (words, result)
        else:
            assert result.code not in (0, USAGE), (words, result)
        self.assert_untouched_except(store, words)

    def assert_is_refused(self, *words, remedy):
        result = self.run(*words)
        assert result.code != 0 and remedy in result.err + result.out, (words, result)
        self.assert_untouched_except(None, words)

    def assert_untouched_except(self, store, words):
        for one in {self.local, self.named, self.other} - {store}:
            assert not one.kinds, (words, one.socket)
        assert MARK not in self.tools_log.read_text(), words


@pytest.fixture
def machine(monkeypatch):
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name, ExitStack() as stack:
        made = Machine(Path(name), stack)
        for variable in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
            monkeypatch.delenv(variable, raising=False)
        monkeypatch.setenv("XDG_RUNTIME_DIR", name)
        monkeypatch.setenv("PATH", str(made.tools))
        monkeypatch.setattr("food.foodctl.drill.journal.LOCK_FILE", f"{name}/drill.lock")
        monkeypatch.setattr("food.foodctl.backups.alarm.BACKUP_STATUS_FILE", f"{name}/{{}}.backup-note")
        made.inherit = monkeypatch.setenv
        yield made


@pytest.mark.parametrize("way", ["--endpoints", *(pytest.param(way, marks=only_long) for way in ("--id", "variable"))])
def test_a_command_reaches_the_named_store_whatever_it_inherits(machine, way):
    store, words = {
        "--endpoints": (machine.named, ["--endpoints", machine.named.socket]),
        "--id": (machine.local, ["--id", "dev"]),
        "variable": (machine.named, []),
    }[way]
    machine.inherit("FOOD_ENDPOINTS", machine.other.socket if words else store.socket)
    machine.inherit("FOOD_KEY_FILE", machine.other.key_file)
    for name in PACEMAKERS_VARIABLES:
        machine.inherit(name, MARK)
    for command in ABOUT_ANY_STORE:
        machine.assert_reaches(store, *words, "--key-file", store.key_file, *command)


@pytest.mark.parametrize("is_empty", [False, pytest.param(True, marks=only_long)])
def test_a_command_about_this_node_ignores_the_clients_variables(machine, is_empty):
    machine.inherit("FOOD_ENDPOINTS", "" if is_empty else machine.other.socket)
    machine.inherit("FOOD_KEY_FILE", "" if is_empty else machine.other.key_file)
    for name in {*PACEMAKERS_VARIABLES} - {*OTHER_CIBS}:
        machine.inherit(name, MARK)
    for command in [*ABOUT_NODE, ["client-key", "--user", "billing"]]:
        machine.assert_reaches(machine.local, *command)
    assert "k" in machine.local.kinds and "w" in machine.local.kinds
    assert machine.tools_log.read_text()


@pytest.mark.parametrize("name", OTHER_CIBS)
def test_a_command_about_this_node_never_uses_another_cib(machine, name):
    machine.inherit(name, MARK)
    reporting = [command for command in ABOUT_NODE if command[0] in ("collect", "backup")]
    for command in ABOUT_NODE:
        if command not in reporting:
            machine.assert_is_refused(*command, remedy=f"unset {name}")
    for command in reporting:
        machine.assert_reaches(machine.local, *command)


@pytest.mark.parametrize(("name", "value"), [("FOOD_ENDPOINTS", ""), ("FOOD_ENDPOINTS", " ,"), ("FOOD_KEY_FILE", "")])
def test_an_empty_variable_selects_no_default(machine, name, value):
    machine.inherit(name, value)
    for command in ABOUT_ANY_STORE:
        machine.assert_is_refused(*command, remedy=f"unset {name}")


@pytest.mark.parametrize("option", ["--endpoints", "--key-file", "--id"])
def test_an_empty_option_selects_no_default(machine, option):
    for command in [*ABOUT_ANY_STORE, *ABOUT_NODE]:
        machine.assert_is_refused(option, "", *command, remedy="leave the argument out")


@pytest.mark.parametrize(
    "line",
    [
        "client-key --user ''",
        "client-key ''",
        "collect ''",
        "switchover ''",
        "watch k --cluster ''",
        "user add ann --password-file ''",
    ],
)
def test_an_empty_argument_selects_no_default(machine, line):
    machine.assert_is_refused(*shlex.split(line), remedy="leave the argument out")


@pytest.mark.parametrize("key", ["another cluster's", pytest.param(INSECURE, marks=only_long)])
def test_an_inherited_key_that_is_not_the_stores_gets_no_request_through(machine, key):
    machine.inherit("FOOD_KEY_FILE", INSECURE if key == INSECURE else machine.other.key_file)
    for command in ABOUT_ANY_STORE:
        assert machine.run("--timeout", 0.02, *command).code != 0, command
        assert {*machine.local.kinds} <= {"k"}, command
        machine.assert_untouched_except(machine.local, command)
    assert machine.local.kinds


def test_each_command_of_the_witness_reaches_only_its_directory(machine, capsys):
    machine.inherit("FOOD_ENDPOINTS", machine.other.socket)
    machine.inherit("FOOD_KEY_FILE", machine.other.key_file)
    directory = witness_command.Directory(machine.tools.parent / "witness")
    with Store(directory.client_socket) as witness:
        for command in leaves(witness_command.parser()):
            name = command.prog.split()[-1]
            more = {"add": ["shop", "--address", "127.0.0.1"], "remove": ["shop"]}.get(name, [])
            with pytest.raises(SystemExit):
                witness_command.main([name, "", *more])
            assert "is empty" in capsys.readouterr().err
            if name != "serve":
                before = len(witness.kinds)
                witness_command.main([name, str(directory.path), *more])
                assert {*witness.kinds[before:]} - {"k"}, name
    machine.assert_untouched_except(None, "witness")


def test_food_dev_refuses_an_empty_directory(machine, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["food", "dev", ""])
    with pytest.raises(SystemExit):
        food_command.main()
    assert "is empty" in capsys.readouterr().err


@pytest.mark.parametrize("process", ["alert", "fence gate", "guardian", "agent"])
def test_no_process_of_a_node_passes_another_cib_on(machine, monkeypatch, process):
    for name in OTHER_CIBS:
        machine.inherit(name, MARK)
    if process == "alert":
        monkeypatch.setattr(sys, "argv", ["food", "alert", "food", "root", "false"])
        food_command.main()
    elif process == "fence gate":
        read_gate_settings("food", "n2")
    elif process == "guardian":
        subprocess.run(["cibadmin"], env=child_environment(os.environ), check=False)
    else:
        environment = {"OCF_RESOURCE_INSTANCE": "food", "FOOD_COMMAND": str(machine.tools / "recorder")}
        environment |= dict.fromkeys(("FOOD_RUN_DIR", "FOOD_LOG_DIRECTORY"), str(machine.tools.parent))
        argv = [sys.executable, AGENT, "validate-all"]
        subprocess.run(argv, env=os.environ | environment, cwd=ROOT, timeout=HANG_TIMEOUT_S, check=False)
    assert machine.tools_log.read_text()
    machine.assert_untouched_except(None, process)
