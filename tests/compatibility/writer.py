"""Writes one commit's samples. make-samples runs it, and `food` and the test helpers are then that commit's.

What a sample must hold is recorded from that commit's own answers, never from today's food.
"""

import argparse
import inspect
import json
import lzma
import os
import re
import runpy
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from unittest import mock
from xml.etree import ElementTree

import msgpack
import zmq

SECRET = b"The cluster's secret of all samples. It protects nothing."
PORT = 21_340
FLUSH_S = 1.5  # then the state's tables hold what was written before, and what follows is only in the log
PAIRING_S = 5.0  # for one of two members to see the other one run, without which it never goes on alone
CONFIG = 'log_level = "notice"\nisolation_ms = 2500\nclient_addresses = "127.0.0.7"\n'
# The commit that introduced the format had no connection to a witness yet. This one accepts every write.
DAEMON_WITH_WITNESS = """
import runpy
from food.core.replica import Replica
from food.shared.wire.witness import WitnessReply

def tick(self, now_ms, original=Replica.tick):
    self.environment = self.environment._replace(witness="sample")
    original(self, now_ms)
    if call := self.witness.start_due_call(now_ms):
        self.witness.on_reply(WitnessReply(call.number, call.record or b"", 1), now_ms)

Replica.tick = tick
runpy.run_module("food.daemon", run_name="__main__")
"""


# --- Stores ---


def fill(write, pause, leases, compact=True, long=False):
    """`write` takes a command, and returns (code, result). Returns what a reader has to know besides the rows."""
    session = write([0, 0, 0, "open"])[1]
    repeated = []

    def send(*operation):
        command = [session, len(repeated) + 1, 0, *operation]
        code, result = write(command)
        assert code in (0, "compare"), (command, code, result)
        repeated.append([msgpack.packb(command).hex(), code, None if code else msgpack.packb(result).hex()])
        return result

    for half in (b"in the tables/", b"in the log/"):
        revision = send("put", half + b"lamp", b"on")
        send("cas", half + b"lamp", revision, b"off")
        send("cas", half + b"lamp", revision, b"too late")
        send("put", half + b"\xff\x00", bytes(range(256)))
        send("put", half + b"empty", b"")
        send("put", half + b"deleted", b"x")
        send("del", half + b"deleted")
        if leases:
            lease = len(repeated)
            send("grant", lease, 3_600_000)
            send("txn", [["version", "=", 0, half + b"leased"]], [["put", half + b"leased", b"1", lease]], [])
            send("grant", lease + 1, 3_600_000)
            send("txn", [], [["put", half + b"revoked", b"1", lease + 1]], [])
            send("revoke", lease + 1)
            if compact:
                send("compact", revision)
            send("raise", revision + 1000)
        if long:  # the session keeps the first results as one byte each, and the second ones as a long list
            absent = [half + b"absent %d" % number for number in range(1022)]
            send(
                "txn",
                [],
                [["put", half + b"long", b"1", 0], ["del", half + b"empty"], *(["del", key] for key in absent)],
                [],
            )
            send("txn", [], [["get", key] for key in absent[:1000]], [])
        if half == b"in the tables/":
            pause()
    send("put", b"last", b"write")
    return {"session": session, "repeated": repeated}


def compress_store(directory, target):
    target.mkdir(parents=True)
    for path in (*directory.glob("food.db*"), *directory.glob("changes-*")):
        (target / f"{path.name}.xz").write_bytes(lzma.compress(path.read_bytes()))


def write_fields(path, fields):
    """Write a JSON object with one field on each line."""
    lines = (f"{json.dumps(name)}: {json.dumps(value, default=bytes.hex)}" for name, value in fields.items())
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def freeze(sample, directories, expected):
    """The files as a killed daemon has left them, with SQLite's write-ahead log."""
    for node, directory in directories.items():
        compress_store(directory, sample / node)
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(directories["n1"], copy, dirs_exist_ok=True)
        with closing(sqlite3.connect(f"{copy}/food.db")) as database:
            (found,) = database.execute("SELECT value FROM meta WHERE name = 'format'").fetchone()
    write_fields(sample / "expected.json", {"format": msgpack.unpackb(found), **expected})


def store(
    sample,
    size=1,
    history=False,
    users=False,
    replaced=False,
    owners=False,
    witness=False,
    long=False,
    grant=False,
    ordered=False,
    version=0,
):
    try:
        from support.daemons import Cluster
    except ImportError:
        from daemons import Cluster
    try:
        from food.core.commands import LOG_VERSION
    except ImportError:
        # The first release has no such constant, and later ones moved it. This keeps the imported name's spelling.
        LOG_VERSION = 9 if grant else 8 if long else 7 if witness else 6 if owners else 5 if replaced else 1  # noqa: N806
        LOG_VERSION = version or LOG_VERSION  # noqa: N806

    log_version = LOG_VERSION if users or replaced or owners or long else min(LOG_VERSION, 3)  # others are on demand
    options = {"program": ("-c", DAEMON_WITH_WITNESS)} if witness else {}
    with Cluster(size, PORT, **options) as cluster, zmq.Context() as context, context.socket(zmq.REQ) as socket:
        cluster.promote("n1", 60)
        socket.connect(f"ipc://{cluster['n1'].run_dir}/client.sock")

        def ask(kind, body):
            request = [kind, msgpack.packb(body) if kind == "w" else body]
            is_local = owners and kind in "wr"
            socket.send(msgpack.packb([1, "l", [b"a boot's token..", *request]] if is_local else [1, *request]))
            assert socket.poll(60_000), body
            return msgpack.unpackb(socket.recv())[1:]

        def renew_leases():
            for lease in ask("r", ["leases"])[1] if owners else ():
                while ask("r", ["renew", lease])[0] == "busy":  # the renewal is being recorded
                    time.sleep(0.1)

        def add_user(name):
            changes = [("add_role", [name]), ("grant", [name, b"in", b"io", 2]), ("add_user", [name, b"a hash"])]
            for change in [*changes, ("grant_role", [name, name]), ("add_key", [name, name.encode().ljust(32)])]:
                while (code := ask("w", [0, 0, 0, "auth", *change])[0]) == "busy":  # the log's version rises
                    time.sleep(0.1)
                assert code == 0, change

        def pause():
            renew_leases()
            if users:
                add_user("root")
                assert ask("w", [0, 0, 0, "auth", "enable", []])[0] == 0
            time.sleep(FLUSH_S)
            if users:
                add_user("in the log")
            if grant:
                assert ask("w", [0, 0, 0, "auth", "grant_role", ["shared", "root"]])[0] == 0
            if size == 2:
                time.sleep(PAIRING_S)
                cluster["n2"].kill(signal.SIGTERM)  # n1 goes on alone

        while LOG_VERSION > 1 and ask("w", [0, 0, 0, "txn", [], [], []])[0]:  # until the log's version has risen
            time.sleep(0.1)
        if owners:
            cluster["n1"].send(settings=cluster["n1"].settings | {"fenced_leases": "in"})
            time.sleep(PAIRING_S)  # the log's version rises
        if replaced:
            with tempfile.TemporaryDirectory(prefix="food-") as name:
                endpoint, prelude = cluster["n1"].run_dir / "client.sock", SAVE_ON_N1.format(name)
                assert ask("w", [0, 0, 0, "put", b"restored", b"from a file"])[0] == 0
                for key in (b"z", b"z", b"a") if ordered else ():
                    assert ask("w", [0, 0, 0, "put", b"restored " + key, b""])[0] == 0
                for argv in (["backup", "file"], ["restore", "--replace", "--yes", "file"]):
                    run_foodctl("--endpoints", endpoint, *argv, prelude=prelude)
        while long and ask("w", [0, 0, 0, "txn", [], [["get", b"k"]] * 129, []])[0]:  # the log's version rises
            time.sleep(0.1)
        expected = fill(lambda command: ask("w", command), pause, LOG_VERSION > 1, compact=not history, long=long)
        renew_leases()
        status = ask("i", None)[1]
        expected |= {"store": status["self"]["store"], "revision": status["revision"], "log_version": log_version}
        expected["state_hash"] = status["self"].get("state_hash")
        if LOG_VERSION > 1:
            expected["rows"] = ask("r", ["rows", b"", None, 100, False, 0])[1][0]
            expected["leases"] = [[lease, *ask("r", ["lease", lease])[1][1:]] for lease in ask("r", ["leases"])[1]]
        else:
            expected |= {"rows": ask("r", ["range", b"", 100])[1], "leases": []}
        if users:
            expected["users"] = ask("r", ["auth"])[1]
        if history:
            name = ask("e", [b"", None])[1][0]
            expected["history"] = [name, ask("e", [name, b"", None, 1])[1][2]]
        cluster["n1"].kill()
        freeze(sample, {node.name: node.data_dir for node in cluster}, expected)


def store_without_daemon(sample):
    """The first commit with a store had no daemon yet. This does what a primary would."""
    from food.core.entries import pack_members
    from food.core.message import Entry, Epoch, MemberList
    from food.core.ready import Save
    from food.storage import Store

    with tempfile.TemporaryDirectory() as name, closing(Store(Path(name), "n1")) as opened:
        member, state = opened.recovered.member, opened.recovered.state
        epoch, members = Epoch(1, member.store), MemberList(1, "sample", (member,))
        opened.save(Save(entries=[Entry(1, epoch, 2, pack_members(members))], promise=epoch, commit=1))
        opened.save(Save(remembers={"another": (3, "life")}, commit=1))
        state.skip(1)

        def write(command):
            entry = Entry(state.applied + 1, epoch, 0, msgpack.packb(command))
            opened.save(Save(entries=[entry], commit=entry.index))
            return state.apply(entry.index, entry.data)

        expected = fill(write, lambda: opened.save(Save(changes=state.take_changes(), commit=state.applied)), False)
        expected |= {"store": member.store, "revision": state.revision, "log_version": 1, "leases": []}
        expected |= {"state_hash": f"{state.hash:016x}", "rows": state.query("range", [b"", 100])[1]}
        freeze(sample, {"n1": Path(name)}, expected)


def store_of_two(sample):
    store(sample, 2)


def store_with_history(sample):
    store(sample, history=True)


def store_with_users(sample):
    store(sample, users=True)


def store_with_lease_owners(sample):
    store(sample, 2, owners=True)


def store_with_witness(sample):
    store(sample, 2, owners=True, witness=True)


def store_with_long_transactions(sample):
    store(sample, long=True)


def store_with_shared_grant(sample):
    store(sample, users=True, grant=True)


def store_with_replacement(sample):
    store(sample, replaced=True)


def store_with_ordered_replacement(sample):
    store(sample, replaced=True, ordered=True, version=10)


# --- Other files ---


def first_key_file(sample):
    from food.gate import client_keys
    from food.keys import client_file, derive

    (sample / "secret").write_bytes(SECRET)
    (sample / "client.key").write_text(client_file(client_keys(derive(SECRET, "food", "a sample")), "a sample"))


def files(sample):
    """Key file, backup, last good values, and the store's place."""
    from food.guardian.store_place import note_place
    from support.real_node import RealNode

    (sample / "secret").write_bytes(SECRET)
    (sample / "food.toml").write_text(CONFIG)
    assert not note_place(str(sample / "food.place"), "/var/lib/food/food")
    with tempfile.TemporaryDirectory(prefix="food-") as name, closing(RealNode(Path(name))) as node:
        secret = Path(node.environment["OCF_RESKEY_key_file"])
        secret.chmod(0o600)
        secret.write_bytes(SECRET)
        node.environment |= {"OCF_RESKEY_config": str(sample / "food.toml"), "OCF_RESKEY_etcd_port": str(PORT)}
        node.up()
        rows = [[b"empty", b""], [b"lamp", "größe\n".encode()], [b"\xff\x00", bytes(range(256))]]
        with node.client() as client:
            revision = [client.put(key, value) for key, value in rows][-1]
        (sample / "backup.json").write_text(json.dumps({"revision": revision, "rows": rows}, default=bytes.hex) + "\n")
        foodctl = [sys.executable, "-m", "food.foodctl"]
        Path(name, "runtime").mkdir()
        Path(name, "runtime/food").symlink_to(node.run_dir.parent)
        os.environ["XDG_RUNTIME_DIR"] = f"{name}/runtime"  # where foodctl looks for `food dev`
        subprocess.run([*foodctl, "client-key", sample / "client.key"], check=True)
        subprocess.run(
            [*foodctl, "--endpoints", node.run_dir / "client.sock", "backup", sample / "food.backup"], check=True
        )
        while not Path(name, "data.parameters").exists():
            time.sleep(FLUSH_S)
        shutil.copy(Path(name, "data.parameters"), sample / "food.parameters")


def backup_with_users(sample):
    from support.daemons import Cluster

    from food import Client

    with Cluster(1, PORT) as cluster:
        cluster.promote("n1", 60)
        socket = str(cluster["n1"].run_dir / "client.sock")
        rows = [[b"empty", b""], [b"lamp", "größe\n".encode()], [b"\xff\x00", bytes(range(256))]]
        with Client([socket], 60) as client:
            while not client.revision():  # until the log's version has risen
                time.sleep(0.1)
            revision = [client.put(key, value) for key, value in rows][-1]
            for name in ("root", "billing"):
                client.change_users("add_role", name)
                client.change_users("add_user", name, b"a hash")
                client.change_users("grant_role", name, name)
            client.change_users("grant", "billing", b"lamp", b"lamq", 2)
            client.change_users("add_key", "billing", b"billing".ljust(32))
            client.change_users("enable")
            expected = {"revision": revision, "rows": rows, "users": client.users().for_loading()}
        (sample / "backup.json").write_text(json.dumps(expected, default=bytes.hex) + "\n")
        foodctl = [sys.executable, "-m", "food.foodctl", "--endpoints", socket]
        subprocess.run([*foodctl, "backup", sample / "food.backup"], check=True)


def backup_with_leases(sample, versions=False):
    from support.daemons import Cluster

    from food import Client

    with Cluster(1, PORT) as cluster:
        cluster.promote("n1", 60)
        socket = str(cluster["n1"].run_dir / "client.sock")
        with Client([socket], 60) as client:
            while not client.revision():  # until the log's version has risen
                time.sleep(0.1)
            for number, ttl_s in ((7, 30 * 86_400), (-(2**63), 3_600), (9, 600)):
                client.grant(ttl_s, number=number)
            client.put(b"lock/b", b"first", lease=7)
            client.put(b"lock/\x00\xff", b"second", lease=-(2**63))
            client.put(b"lamp", "größe\n")
            client.put(b"lock/b", b"changed", lease=7)
            if versions:
                client.put(b"lamp", "changed")
            export = client.export_pieces(whole=True)
            expected = {"rows": [row for rows in export.pieces for row in rows], "leases": sorted(export.leases)}
        (sample / "backup.json").write_text(json.dumps(expected, default=bytes.hex) + "\n")
        run_foodctl("--endpoints", socket, "backup", sample / "food.backup")


def backup_with_versions(sample):
    backup_with_leases(sample, versions=True)


def files_of_users(sample):
    from support.real_node import RealNode

    with tempfile.TemporaryDirectory(prefix="food-") as name, closing(RealNode(Path(name))) as node:
        secret = Path(node.environment["OCF_RESKEY_key_file"])
        secret.chmod(0o600)
        secret.write_bytes(SECRET)
        node.up()
        Path(name, "runtime").mkdir()
        Path(name, "runtime/food").symlink_to(node.run_dir.parent)
        os.environ["XDG_RUNTIME_DIR"] = f"{name}/runtime"
        foodctl = [sys.executable, "-m", "food.foodctl"]
        with node.client(60) as client:
            while not client.revision():  # until the log's version has risen
                time.sleep(0.1)
            pairs = [[b"empty", b""], [b"lamp", "größe\n".encode()], [b"\xff\x00", bytes(range(256))]]
            rows = [[key, value, client.put(key, value)] for key, value in pairs]
            subprocess.run([*foodctl, "backup", "--format", "etcd", f"{name}/etcd.db"], check=True)
            client.change_users("add_role", "root")
            client.change_users("add_user", "root", b"")
            client.change_users("grant_role", "root", "root")
            subprocess.run([*foodctl, "client-key", "--user", "root", sample / "user.key"], check=True)
            expected = {"rows": rows, "users": client.users().for_loading()}
        (sample / "etcd.db.xz").write_bytes(lzma.compress(Path(name, "etcd.db").read_bytes()))
        (sample / "etcd.json").write_text(json.dumps(expected, default=bytes.hex) + "\n")
        while not (node.run_dir / "founded").exists():
            time.sleep(FLUSH_S)
        shutil.copy(node.run_dir / "founded", sample / "food.founded")


def interface(sample):
    """What programs and scripts call."""
    import food
    from food.foodctl.command_line import parser
    from food.shared.parameters import usage

    def flags(command, name):
        yield name, sorted(option for action in command._actions for option in action.option_strings)
        for action in command._actions:
            for word, below in action.choices.items() if isinstance(action, argparse._SubParsersAction) else ():
                yield from flags(below, f"{name} {word}")

    agent = runpy.run_path("agent/food")
    methods = inspect.getmembers(food.Client, inspect.isfunction)
    found = {
        "names": food.__all__,
        "methods": {
            name: [
                [one.name, one.kind.name, repr(one.default)] for one in inspect.signature(method).parameters.values()
            ]
            for name, method in methods
            if name == "__init__" or name[0] != "_"
        },
        "foodctl": dict(flags(parser(), "foodctl")),
        "food": sorted({*re.findall(r"--[a-z-]+", usage())}),
        "parameters": {name: [kind, default, reload] for name, kind, default, _, reload, *_ in agent["PARAMETERS"]},
        "actions": sorted({action[0] for action in agent["ACTIONS_OFFERED"]}),
    }
    write_fields(sample / "interface.json", found)


# --- Backups and restores, from 0.3.0 on ---

# Each of these is a prelude for run_foodctl. The first two exit as if killed, after the first key.
KILL_RESTORE = """
from food.foodctl.backups import restore
restore.CLIENTS = restore.BATCH_KEYS = 1
one_round = restore.Restore._round
restore.Restore._round = lambda *args: (one_round(*args), os._exit(137))
"""
KILL_IMPORT = """
from food.foodctl.backups import etcd_import
def first_row(rows):
    yield [next(iter(rows))]
    os._exit(137)
etcd_import._pieces = first_row
"""
SAVE_ON_N1 = """
import socket
from food.foodctl.backups import replace_saved
socket.gethostname = lambda: "n1"
replace_saved.EMPTIED_AT_BOOT = ()
os.chdir({!r})
"""
KILL_REPLACEMENT = """
from food import Client
from food.foodctl.backups import replace
owner, name = (Client, "replace_step") if hasattr(Client, "replace_step") else (replace, "_step")  # 75dc9e3b; later
send = getattr(owner, name)
setattr(owner, name, lambda client, step, *args: os._exit(137) if step == "end" else send(client, step, *args))
"""
SCHEDULE_ON_N1 = """
import socket
from food.foodctl.backups import series
socket.gethostname = lambda: "n1.example.org"
series.BACKUP_NOTE = {!r}
"""


def run_foodctl(*argv, prelude="", code=0):
    """Run foodctl after the Python statements in `prelude`, and check its exit code."""
    program = f"import os, sys\n{prelude}\nfrom food.foodctl.command_line import main\nsys.exit(main(sys.argv[1:]))"
    done = subprocess.run([sys.executable, "-c", program, "--timeout", "60", *map(str, argv)], check=False)
    assert done.returncode == code, argv


@contextmanager
def new_primary():
    """Start a cluster of one node. Yield the node, its client socket, and a client with the role root."""
    from support.daemons import Cluster

    from food import Client

    with Cluster(1, PORT) as cluster:
        cluster.promote("n1", 60)
        del os.environ["FOOD_KEY_FILE"]
        socket = str(cluster["n1"].run_dir / "client.sock")
        with Client([socket], 60) as client:
            while not client.revision():  # until the log's version has risen
                time.sleep(0.1)
            yield cluster["n1"], socket, client


def add_keys_and_users(client):
    """Write three keys, and enable authentication with no role for the shared key. Return the rows and users."""
    pairs = [[b"empty", b""], [b"lamp", "größe\n".encode()], [b"\xff\x00", bytes(range(256))]]
    rows = [[key, value, client.put(key, value)] for key, value in pairs]
    for name in ("root", "billing"):
        client.change_users("add_role", name)
        client.change_users("add_user", name, b"a hash")
        client.change_users("grant_role", name, name)
    client.change_users("grant", "billing", b"lamp", b"lamq", 2)
    client.change_users("add_key", "billing", b"billing".ljust(32))
    client.change_users("enable")
    client.change_users("revoke_role", "shared", "root")
    return {"rows": rows, "users": client.users().for_loading()}


def kill_and_freeze(directory, node, expected):
    directory.mkdir(exist_ok=True)
    node.kill()
    freeze(directory, {"n1": node.data_dir}, expected)


def snapshot_with_users(sample):
    """Write an etcd snapshot with users, and a store in which the import of that snapshot was interrupted."""
    with tempfile.TemporaryDirectory(prefix="food-") as name:
        snapshot = Path(name, "etcd.db")
        with new_primary() as (_, socket, client):
            expected = add_keys_and_users(client)
            run_foodctl("--endpoints", socket, "backup", "--format", "etcd", snapshot)
        (sample / "etcd.db.xz").write_bytes(lzma.compress(snapshot.read_bytes()))
        (sample / "etcd.json").write_text(json.dumps(expected, default=bytes.hex) + "\n")
        with new_primary() as (node, socket, _):
            run_foodctl("--endpoints", socket, "restore", snapshot, prelude=KILL_IMPORT, code=137)
            kill_and_freeze(sample / "import", node, {})


def scheduled_backup(sample):
    """Write a scheduled backup, its status file, and the store whose cluster identity is in the backup's name."""
    backups = sample / "scheduled/backups"
    backups.mkdir(parents=True)
    prelude = SCHEDULE_ON_N1.format(f"{backups.parent}/{{}}.backup-note")
    with new_primary() as (node, socket, client):
        client.put(b"lamp", b"on")
        run_foodctl("--endpoints", socket, "backup", "--keep", 1, "--overdue-h", 26, backups, prelude=prelude)
        from food.shared.marks import read_backup_note

        kill_and_freeze(backups.parent, node, {"status": read_backup_note(f"{backups.parent}/food.backup-note")})


def interrupted_restore(sample):
    """Write a backup, and a store in which its restore with the shared key was interrupted."""
    backup = sample / "restore/food.backup"
    backup.parent.mkdir()
    with new_primary() as (_, socket, client):
        expected = add_keys_and_users(client)
        run_foodctl("--endpoints", socket, "backup", backup)
    with new_primary() as (node, _, client):
        remote = "--endpoints", node.endpoint, "--key-file", node.cluster.key_file
        run_foodctl(*remote, "restore", backup, prelude=KILL_RESTORE, code=137)
        expected["leases"] = [[lease, client.lease_info(lease).ttl_s] for lease in sorted(client.leases())]
        kill_and_freeze(backup.parent, node, expected)


def interrupted_replacement(sample):
    """Write a backup, a store whose keys were being replaced with it, and the file with the store's former keys."""
    directory = sample / "replace"
    directory.mkdir()
    with new_primary() as (node, socket, client):
        new = add_keys_and_users(client)["rows"]
        run_foodctl("--endpoints", socket, "backup", directory / "new.backup")
        client.delete(b"empty")
        client.put(b"later", b"write")
        client.put(b"lock", b"held", lease=client.grant(3_600))
        expected = {"former": client.range(b""), "new": sorted([*new, [b"lock", b"held"]])}
        prelude, file = SAVE_ON_N1.format(str(directory)) + KILL_REPLACEMENT, "new.backup"
        run_foodctl("--endpoints", socket, "restore", "--replace", "--yes", file, prelude=prelude, code=137)
        time.sleep(FLUSH_S)
        kill_and_freeze(directory, node, {name: [row[:2] for row in rows] for name, rows in expected.items()})


def backup_mounts(sample):
    """Record two mount points of backup directories, without mounting anything."""
    from food.foodctl.backups import directory
    from food.foodctl.mounts import Mount

    for point in ("/mnt/backups", "/mnt/off site"):
        with (
            mock.patch.object(directory, "MOUNT_RECORD", f"{sample}/{{}}.backup-mounts"),
            mock.patch.object(directory, "mount_of_directory", return_value=Mount(point, "0:99", "nfs4")),
        ):
            directory.ExpectedMounts("food").record(Path(point, "food"))


# --- From 0.5.0 on ---


def last_good_values(sample):
    """Write the last good values of the parameters that the second release lacked."""
    from support.real_node import RealNode

    with tempfile.TemporaryDirectory(prefix="food-") as name, closing(RealNode(Path(name))) as node:
        node.up(OCF_RESKEY_failover_s="24", OCF_RESKEY_quota_mib="64", OCF_RESKEY_history_mib="8")
        while not Path(name, "data.parameters").exists():
            time.sleep(0.1)
        shutil.copy(Path(name, "data.parameters"), sample / "food.parameters")


def quarantined_stores(sample):
    """Write the directories of two quarantined stores: one that held a log, and a later one that was empty."""
    from food.daemon.storage.store import Store, quarantine

    with new_primary() as (node, _, _):
        node.kill(signal.SIGTERM)
        quarantine(node.data_dir, "a sample with a log", "20260101-000000")
        Store(node.data_dir, "n1").close()
        quarantine(node.data_dir, "an empty sample", "20260102-000000", empty=True)
        for path in node.data_dir.glob("set-aside-*/*"):
            frozen = sample / "quarantined" / path.parent.name / f"{path.name}.xz"
            frozen.parent.mkdir(parents=True, exist_ok=True)
            frozen.write_bytes(lzma.compress(path.read_bytes()))


def stable_names():
    """Return the names that scripts and monitoring match, by kind. test_programs.py calls this with today's food."""
    from generators.metrics import families
    from support.paths import ROOT

    from food.conditions.catalog import Code
    from food.conditions.entry import Kind
    from food.conditions.refusals import Reason
    from food.foodctl.doctor.finding import MEANINGS

    metrics = families()
    found = {
        "conditions": [str(code) for code in Code],
        "kinds": [kind.value for kind in Kind],
        "reasons": [reason.value for reason in Reason],
        "findings": MEANINGS,
        "alerts": re.findall(r"- alert: (\S+)", (ROOT / "deploy/monitoring/alerts.yml").read_text()),
        "metrics": [f"{metric.name} {metric.type}" for metric in metrics],
        "labels": [f"{metric.name} {label}" for metric in metrics for label in metric.samples[0].labels],
    }
    return {kind: sorted(listed) for kind, listed in found.items()}


def names(sample):
    write_fields(sample / "names.json", stable_names())


# --- From 0.6.0 on ---

WITNESS_PORT = 21_356
WITNESS_SECRET = b"The secret of the samples' witness. It protects nothing at all.\n"
NOW_S = 1_800_000_000
# It has each setting that a drill's digest covers, except those of sbd.
DRILLED_CIB = """<cib validate-with="pacemaker-3.7"><configuration>
<crm_config><cluster_property_set id="options">
<nvpair id="action" name="stonith-action" value="off"/>
</cluster_property_set></crm_config>
<nodes><node id="1" uname="n1"/><node id="2" uname="n2"/></nodes>
<resources><primitive id="ipmi" class="stonith" type="fence_ipmilan"><instance_attributes id="ipmi-attributes">
<nvpair id="ip" name="ip" value="192.0.2.1"/>
<nvpair id="hosts" name="pcmk_host_list" value="n1 n2"/>
<nvpair id="delay" name="pcmk_delay_base" value="n1:5s"/>
</instance_attributes></primitive></resources>
<fencing-topology><fencing-level id="level" target="n1" index="1" devices="ipmi"/></fencing-topology>
</configuration></cib>
"""
DRILLED_COROSYNC = {
    "nodelist.local_node_pos": "0",
    "nodelist.node.0.name": "n1",
    "nodelist.node.1.name": "n2",
    "runtime.config.totem.token": "3000",
    "runtime.config.totem.consensus": "3600",
    "quorum.device.model": "net",
    "quorum.device.timeout": "10000",
}


@contextmanager
def witnessed_pair(file):
    """Start two nodes that use the witness file, and wait until either could continue alone."""
    from support.daemons import Cluster, report, wait_for_failover_readiness
    from support.waiting import eventually
    from support.witness import guardian_packet

    pair = Cluster(2, PORT)
    for node in pair:
        node.witness = guardian_packet(file)
    with pair:
        pair.promote("n1")
        eventually("the witness", lambda: all(report(node, True).get("witness") for node in pair))
        wait_for_failover_readiness(pair)
        yield pair


def witness_and_survivor(sample):
    """Write a witness with three clusters, and the store of a node with each kind of local metadata that is new."""
    from support.daemons import client
    from support.witness import WitnessHost

    host = WitnessHost(WITNESS_PORT)
    host.directory.path.mkdir(0o700)
    host.directory.secret.write_bytes(WITNESS_SECRET)
    with host:
        files = {name: host.add_by_command(name) for name in ("claimed", "survived", "unused")}
        with witnessed_pair(files["survived"]) as pair:
            survivor(sample / "survivor", pair)
        with witnessed_pair(files["claimed"]) as pair, client(pair, "n1") as food:
            pair["n2"].kill()
            food.put("lamp", "on")
        records = host.records()
        assert records["claimed"].claimant, "the next record has replaced the claim: run this again"
        listed = host.run("list").stdout
        host.stop()
        compress_store(host.directory.data, sample / "witness/data")
        for path in (host.directory.secret, *(host.root / name for name in files)):
            shutil.copyfile(path, sample / "witness" / path.name)
        (sample / "witness/list.txt").write_text(listed)
        write_fields(sample / "witness/records.json", records)


def survivor(directory, pair):
    """Let n2 renounce its membership, abandon n1, close the record to it, and then note a divergence."""
    from support.daemons import client, report

    from food.core.environment import Environment
    from food.core.raft.replica_state import ReplicaState
    from food.core.state.commands import LOG_VERSION
    from food.daemon.storage.store import Store

    n1, n2 = pair
    renounced = report(n2, True)["self"]["member_list"]
    n2.kill(signal.SIGTERM)
    n1.kill()
    n2.start()
    with client(pair, "n2") as food:
        time.sleep(PAIRING_S)
        food.survive(n2.endpoint)
        pair.promote("n2")
        food.put("lamp", "on")
    time.sleep(PAIRING_S)  # for the next call to the witness
    n2.kill()
    with closing(Store(n2.data_dir, "n2")) as opened:
        local = ReplicaState(opened.recovered, "sample", Environment(("n1", "n2"), 1_500, log_version=LOG_VERSION))
        local.record_divergence(local.commit, "n1")
        opened.save(local.take_ready(0).save)
    compress_store(n2.data_dir, directory / "n2")
    write_fields(directory / "expected.json", {"renounced": renounced, "diverged": local.recorded_divergence})


@contextmanager
def scrubbed_node():
    """Yield a node without a daemon, whose database file has three keys."""
    from support.scrubbed_node import ScrubbedNode

    with tempfile.TemporaryDirectory(prefix="food-") as name, ScrubbedNode(Path(name)) as node:
        for key, value in ((b"empty", b""), (b"lamp", b"a value to damage"), (b"\xff\x00", bytes(range(256)))):
            node.write("put", key, value)
        node.flush()
        yield node


def rewrite(node):
    from food.daemon.storage.rewrite import Rewrite

    new = Rewrite(node.store, node.local)
    while not new.step():
        pass


def interrupted_repair(sample):
    """Write a data directory whose damaged database is deleted, while the new one has not taken its name yet."""

    def freeze_and_crash():
        compress_store(node.store.path.parent, sample / "repair/n1")
        write_fields(sample / "repair/expected.json", {"rows": sorted(node.values.items())})
        raise SystemExit

    with scrubbed_node() as node, suppress(SystemExit):
        node.write("put", b"last", b"write")
        node.iterate(2 * int(FLUSH_S * 1000))
        stale_wal = node.store.path.with_name("food.db-wal").read_bytes()
        with mock.patch.object(node.store, "_finish_replacement", freeze_and_crash):
            rewrite(node)
    # A crash before the old database is closed also leaves its write-ahead log.
    (sample / "repair/n1/food.db-wal.xz").write_bytes(lzma.compress(stale_wal))


def rescued_store(sample):
    """Write what a repair keeps if one key is damaged both in memory and on disk."""
    from support.bit_flips import flip_bit, flip_in_file

    from food.daemon.storage.rewrite import CannotRewrite

    with scrubbed_node() as node:
        intact = [[key, value] for key, value in sorted(node.values.items()) if key != b"lamp"]
        assert flip_in_file(node.store.path, b"a value to damage")
        flip_bit(node.local.state.rows[b"lamp"], -20)
        try:
            rewrite(node)
        except CannotRewrite as error:
            assert error.keys == (b"lamp",)
            compress_store(error.rescued, sample / "rescue" / error.rescued.name)
        write_fields(sample / "rescue/expected.json", {"rows": intact})


def watermark(sample):
    """Write a store with a watermark, whose last write is only in its write-ahead log."""
    with scrubbed_node() as node:
        node.write("put", b"last", b"write")
        node.store.write_watermark()
        compress_store(node.store.path.parent, sample / "watermark")


def lost_saves(sample):
    """Write a store whose history has a watermark beyond its database file, and that store after it has lost saves."""
    from food.daemon.storage.store import Store

    with scrubbed_node() as node, tempfile.TemporaryDirectory(prefix="food-") as name:
        node.write("put", b"last", b"write")
        node.iterate(1_000)
        compress_store(node.store.path.parent, sample / "whole")
        for path in (node.store.path, *node.store.path.parent.glob("changes-*")):
            Path(name, path.name).write_bytes(path.read_bytes())
        Store(Path(name), "n1").close()
        compress_store(Path(name), sample / "marked")


def epoch_starts(sample):
    """Write a store whose whole log is compacted, so that only the row `epochs` shows where its epoch began."""
    with scrubbed_node() as node:
        rewrite(node)
        compress_store(node.store.path.parent, sample / "compacted")


def scrub_record(sample):
    """Write two findings, a check that ended a minute earlier, and the position of the next check."""
    from food.daemon.scrub.record import DISK, MEMORY, ScrubRecord

    record = ScrubRecord(sample, lambda _: None)
    record.completed_s, record.position = time.monotonic() - 60, ("segments", 7)
    with mock.patch("time.time", return_value=NOW_S):
        for place in (DISK, MEMORY):
            record.add_finding(place, "a sample")


def boot_token(sample):
    """Write the token of a boot whose ID is the word BOOT_ID."""
    from food.shared.files import boot_token

    with tempfile.NamedTemporaryFile("w") as file, mock.patch.object(boot_token, "KERNEL_BOOT_ID", file.name):
        print("BOOT_ID", file=file, flush=True)
        boot_token.ensure_boot_token(str(sample))


def drill(sample):
    """Write a drill's journal and lock, a CIB in which n1 has a result and n2 an unread drill, and each verdict."""
    from food.foodctl.facts.drill_result import Result, Verdict
    from food.foodctl.facts.drill_times import config_digest
    from food.foodctl.facts.model import Facts
    from food.foodctl.pacemaker.cib import Cib

    from food.foodctl.drill import journal
    from food.foodctl.drill.verdict import Setting
    from food.foodctl.facts import drill_result

    directory, root = sample / "drill", ElementTree.fromstring(DRILLED_CIB)
    directory.mkdir()
    digest = config_digest(Facts(Cib(root), DRILLED_COROSYNC, (), 0.0, ""), "n1")
    passed = Result(Verdict.PASSED, NOW_S, digest, False, 1000 * (NOW_S + 15), 12.5, 13.5, 14.5, 5.0, 1.5)
    attributes = {drill_result.RESULT_ATTRIBUTE: passed.format(), drill_result.STARTED_ATTRIBUTE: str(NOW_S + 600)}
    for node, (name, value) in zip(root.iter("node"), attributes.items(), strict=True):
        pairs = ElementTree.SubElement(node, "instance_attributes", id=f"nodes-{node.get('id')}")
        ElementTree.SubElement(pairs, "nvpair", id=name, name=name, value=value)
    (directory / "cib.xml").write_bytes(ElementTree.tostring(root) + b"\n")

    setting = Setting("n1", "food", 7, NOW_S, digest, True, 6.0, 5.0, 0.5, fences_itself=False, has_watchdog=True)
    files = {"JOURNAL_FILE": str(directory / "drill"), "LOCK_FILE": str(directory / "food-drill.lock")}
    with mock.patch.multiple(journal, **files), journal.locked() as lock:
        writer = journal.JournalWriter(setting, lock)
        writer._frozen_at = time.monotonic() - 12.5
        writer.record(Verdict.LIED)
        writer._witness.communicate()  # as when the worker ends
        written = journal.read_journal()
    results = [passed, *(Result(verdict, NOW_S).following(None) for verdict in Verdict)]
    expected = {"corosync": DRILLED_COROSYNC, "journal": written._asdict() | {"setting": setting._asdict()}}
    write_fields(directory / "expected.json", expected | {"results": {one.format(): one._asdict() for one in results}})


def remembered_fence_s(sample):
    """Write a CIB after the commands with which `foodctl setup --fence-s 7.5` stores that value."""
    from food.foodctl.facts.model import Facts
    from food.foodctl.pacemaker.cib import Cib

    from food.foodctl.setup import measured
    from food.foodctl.setup.request import Request

    nodes = '<nodes><node id="1" uname="n1"/><node id="2" uname="n2"/></nodes>'
    text = f'<cib validate-with="none" admin_epoch="0" epoch="1" num_updates="0"><configuration>{nodes}</configuration>'
    path = sample / "cib.xml"
    path.write_text(f"{text}<status/></cib>")
    facts = Facts(Cib(ElementTree.parse(path).getroot()), DRILLED_COROSYNC, (), 0.0, "", has_pcs=False)
    (change,) = measured.remember(facts, Request("food", {}, {}, 7.5))
    subprocess.run(["sh", "-ec", change.command], env=os.environ | {"CIB_file": str(path)}, check=True)


def last_good_witness(sample):
    """Write the last good values of fenced_leases and witness."""
    persist_last_good(sample, fenced_leases="/service/,cron/", witness="/etc/food/sample.witness")


def persist_last_good(sample, **parameters):
    from food.guardian.startup.last_good import LastGoodParameters
    from food.shared.security.encryption_keys import INSECURE

    given = {"id": "food", "data_dir": str(sample / "food"), "plaintext": INSECURE, **parameters}
    last_good = LastGoodParameters(given)
    last_good.persist(last_good.load_and_resolve(given).parameters, 0.0)
    os.wait()


# --- From 0.7.0 on ---

PAIR_WITH_TAKEOVER = """<clone id="food-clone"><meta_attributes id="food-meta">
<nvpair id="promotable" name="promotable" value="true"/>
</meta_attributes><primitive id="food" class="ocf" provider="food" type="food">
<instance_attributes id="food-attributes">
<nvpair id="witness" name="witness" value="/etc/food/sample.witness"/>
<nvpair id="takeover" name="takeover_ms" value="5000"/>
</instance_attributes></primitive></clone>
"""
PAIR_COROSYNC = {key: value for key, value in DRILLED_COROSYNC.items() if not key.startswith("quorum.device.")}


def takeover_metadata(sample):
    """Write a store with made-up values in each new row of its local metadata, and a takeover in its history."""
    from food.core.raft.local_metadata import DivergenceRecord, MembershipId
    from food.core.raft.promotions import Promotion
    from food.core.raft.ready import Save
    from food.shared.wire.roles import TAKEN_OVER

    new = {"confirmed": MembershipId(3, "sample"), "commit_conflict": DivergenceRecord(5, "n2"), "last_lost_start": 1}
    with scrubbed_node() as node:
        node.local.save_metadata(node.local.metadata._replace(**new))
        node.save(node.local.take_ready(node.now_ms).save)
        promotion = Promotion(1, "n1", "n2", TAKEN_OVER, 1000 * NOW_S, 1_500)
        node.save(Save(commit=node.local.commit, promotions=(promotion,)))
        compress_store(node.store.path.parent, sample / "metadata")


def gated_cib(sample):
    """Write a CIB with the fence gate of `foodctl setup`, and n1's result of a drill with a takeover.

    Before that, n1 has a fencing level from the operator, and n2 has none.
    """
    try:
        from food.pacemaker.cib import Cib
        from food.pacemaker.facts.drill_result import RESULT_ATTRIBUTE, Result, Verdict
        from food.pacemaker.facts.drill_times import config_digest
        from food.pacemaker.facts.model import Facts
    except ImportError:  # 0.8.0 and older
        from food.foodctl.facts.drill_result import RESULT_ATTRIBUTE, Result, Verdict
        from food.foodctl.facts.drill_times import config_digest
        from food.foodctl.facts.model import Facts
        from food.foodctl.pacemaker.cib import Cib

    from food.foodctl.setup import gate
    from food.foodctl.setup.request import Request

    def read_facts():
        return Facts(Cib(ElementTree.parse(path).getroot()), PAIR_COROSYNC, (), 0.0, "", has_pcs=False)

    def run(*argv):
        subprocess.run(argv, env=os.environ | {"CIB_file": str(path)}, check=True)

    path, root = sample / "cib.xml", ElementTree.fromstring(DRILLED_CIB)
    root.attrib |= {"admin_epoch": "0", "epoch": "1", "num_updates": "0"}
    root.find("configuration/resources").append(ElementTree.fromstring(PAIR_WITH_TAKEOVER))
    ElementTree.SubElement(root.find("configuration"), "constraints")
    ElementTree.SubElement(root, "status")
    path.write_bytes(ElementTree.tostring(root))
    for change in gate.changes(read_facts(), Request("food", {}, {}, None)):
        run("sh", "-ec", change.command)
    digest = config_digest(read_facts(), "n1")
    result = Result(Verdict.PASSED, NOW_S, digest, False, 1000 * (NOW_S + 15), 12.5, 13.5, 14.5, 5.0, 1.5, 7.5)
    run("crm_attribute", "--node", "n1", "--name", RESULT_ATTRIBUTE, "--update", result.format())


def last_good_takeover(sample):
    persist_last_good(sample, takeover_ms="1500")


# --- From 0.9.0 on ---

PENDING_EVENT = {"action": "reboot", "target": "n2", "origin": "n1", "client": "stonith_admin.7", "status": "pending"}


def pending_fencings(sample):
    """Write a store whose local metadata says that PENDING_EVENT has been pending for 7 minutes."""
    from food.core.two_nodes.pending_fencings import PendingFencings
    from food.pacemaker.fencing_history import FencingRecord

    pending = PendingFencings()
    pending.on_peer_check(FencingRecord([PENDING_EVENT]).pending_checksums, (), (), 0)
    with scrubbed_node() as node:
        node.local.save_metadata(node.local.metadata._replace(pending_fencings=pending.ages(7 * 60_000)))
        node.save(node.local.take_ready(node.now_ms).save)
        compress_store(node.store.path.parent, sample / "metadata")


def interrupted_reinit(sample):
    """Write what `foodctl reinit` can leave behind: the record of a join, and a ban that was created at NOW_S."""
    from support.reinit_facts import facts_on

    from food.foodctl.pacemaker.temporary_constraints import Purpose, ban
    from food.foodctl.reinit.command import BAN_S
    from food.foodctl.reinit.data_directory import DataDirectory
    from food.pacemaker.facts.model import food_resources

    DataDirectory(sample, sample).begin_joining("0123456789abcdef" * 2)
    [resource] = food_resources(facts_on("n2", sample, {"n2": "start"}, ()).cib)
    with mock.patch("time.time", return_value=NOW_S):
        constraint = ban(resource, "n2", {}, BAN_S, Purpose.REINIT)
    (sample / "reinit-ban.xml").write_bytes(ElementTree.tostring(constraint) + b"\n")


def gate_report(sample):
    """Write the file with which a fence gate shows its long wait while no daemon runs."""
    from food.shared.files.gate_report import GateReport, publish_report

    publish_report(str(sample), "food", GateReport(here="n1", node="n2", seconds=300, pid=7))


# --- From 0.10.0 on ---


def witness_addresses(sample):
    """Write the file with the last addresses of a witness whose host name has resolved to 127.0.3.9."""
    from food.guardian.witness_watch import _addresses_of

    file = mock.Mock(host="localhost", resolve=lambda: ["127.0.3.9"])
    _addresses_of(file, str(sample / "data.witness-addresses"), False)


def schedule_record(clone, node):
    try:
        from food.pacemaker.schedule_record import ScheduleRecord
    except ImportError:  # 0.11.0 and older
        from food.foodctl.backups.schedule_record import ScheduleRecord
    return ScheduleRecord(clone, node, NOW_S, 26, True)


def backup_record(sample):
    """Write the cluster property that records a scheduled backup which n3 has made at NOW_S."""
    record = schedule_record("food", "n3")
    write_fields(sample / "backup-record.json", {"name": record.property_name, "value": record.format()})


# --- From 0.11.0 on ---


def timeline(sample):
    """Write a row of the timeline into a store and as a node attribute, and the file of a daemon that was stopped."""
    from food.conditions.timeline import Cause, Event, EventKind, format_attribute
    from food.core.raft.messages import LastRun
    from food.core.raft.ready import Save
    from food.daemon.timeline.last_run import LastRunFile

    now_ms = 1000 * NOW_S
    row = Event(
        1, "n1", "", "", now_ms, 0, 2, 3, EventKind.ALONE, Cause.UNFIT, "n2", "slow_disk", 1_500, True, 9_000, 7
    )
    write_fields(sample / "timeline.json", {"attribute": format_attribute([row]), "row": row._asdict()})
    with scrubbed_node() as node:
        node.save(Save(commit=node.local.commit, promotions=(row,)))
        compress_store(node.store.path.parent, sample / "timeline")
    LastRunFile(sample, sample).save(LastRun(Cause.STOPPED, now_ms, Cause.REQUESTED))


def recorded_cib(sample):
    """Write a CIB whose clone has had data, and in which n2 has recorded a scheduled backup at NOW_S."""
    from food.guardian.controllers.clone_record import set_clone_record
    from food.pacemaker import cli
    from food.pacemaker.tools import Instance

    gated_cib(sample)
    environment = cli.environment() | {"CIB_file": str(sample / "cib.xml")}
    with mock.patch.object(cli, "environment", return_value=environment):
        cli.run(*set_clone_record(Instance("food"), "food-clone"))
        schedule_record("food-clone", "n2").store()


def poll_reply_with_last_run(sample):
    """Write the frame of a poll reply with made-up values in the fields that 0.11.0 has added."""
    from food.core.raft.messages import Epoch, LastRun, Member, PollReply, Position
    from food.daemon.net.wire import encode

    epoch = Epoch(1, "store")
    reply = PollReply("nonce+", 7, epoch, Position(epoch, 8), 3, 2, ("n1", "n2"), "backup", 100, True, 1, 4, "", None)
    runs = {"last_run": LastRun("crashed", 1), "last_service": LastRun("stopped", 2, "requested")}
    reply = reply._replace(sync_ms=200, stranded=("food-vip",), is_watched=True, **runs)
    (sample / "poll-reply").write_bytes(encode("cluster", Member("n2", "store"), reply))


# --- From 0.12.0 on ---

ETCD_PORT = 21_355
LONGEST_KEY = b"long/".ljust(8 * 1024, b"k")
KILL_IMPORT_BEFORE_END = """
from food import Client
send = Client.import_step
Client.import_step = lambda client, step, *args: os._exit(137) if step == "end" else send(client, step, *args)
"""
KILL_PREFIX_RESTORE = """
from food import Client
from food.foodctl.backups import restore_prefix
restore_prefix.TXN_PARTS_MAX = 1
txn = Client.txn
Client.txn = lambda *args: (txn(*args), os._exit(137))
"""


def describe_state(local):
    """Return all that a `ReplicaState` has replicated. test_stored.py calls this with today's food."""
    state = local.state
    leases = sorted(state.leases.items())
    found = {
        "members": local.committed_members,
        "state": [state.applied, state.revision, state.compacted, state.log_version, f"{state.hash:016x}"],
        "rows": [[key, *row.stored] for key, row in sorted(state.rows.items())],
        "lease_count": len(leases),
        "leases": [[number, one.ttl_ms, *one.owner, one.checkpoint_ms] for number, one in leases[:10]],
        "users": state.access.table.to_wire(),
        "results": [[number, [*one.results.values()]] for number, one in sorted(state.sessions.items())],
        "import": state.imported,
        "acts": state.trail.acts,
        "deletions": state.trail.deletions,
        "notice": state.trail.notice,
        "timeline": local.promotion_history,
    }
    return json.loads(json.dumps(found, default=lambda data: data.decode("latin-1")))


def freeze_state(directory, data_dir, local):
    compress_store(data_dir, directory / "n1")
    write_fields(directory / "state.json", describe_state(local))


def flush_and_freeze_state(directory, node):
    """Kill a daemon once its tables hold all of its log, and freeze its store with the state in those tables."""
    from support.daemons import on_disk, recovered

    from food.core.environment import Environment
    from food.core.raft.replica_state import ReplicaState

    on_disk(node.data_dir, lambda found: found.state.applied == found.log.last.index)
    node.kill()
    compress_store(node.data_dir, directory / "n1")
    local = ReplicaState(recovered(node), "sample", Environment(("n1",), 1_500, log_version=10))
    write_fields(directory / "state.json", describe_state(local))
    return local.state


def store_of_version_10(sample):
    store(sample, history=True, users=True, grant=True, version=10)


@contextmanager
def stamping_node():
    """Yield a node without a daemon, and a function that runs a command on it and returns the result."""
    from support.commands import command
    from support.scrubbed_node import ScrubbedNode

    from food.core.state.callers import ROOT

    def run(op, *args, by=ROOT, boot=b"", status=0, **session):
        node.result = None
        node.replica.propose("request", command(op, *args, **session), by, boot)
        while node.result is None:
            node.iterate(1)
        assert node.result.status == status, (op, node.result)
        return node.result.value

    with tempfile.TemporaryDirectory(prefix="food-") as name, ScrubbedNode(Path(name)) as node:
        node.local.origin_of = lambda _: (1000 * NOW_S + node.now_ms, "192.0.2.7")
        node.replica.environment = node.replica.environment._replace(fenced_prefixes=(b"lock",))
        yield node, run


def audited_store(sample):
    """Write a store with every act that a command can be, and with the other new commands and records of version 10."""
    from food.conditions.acts import WORDS

    with stamping_node() as (node, run):
        add_restores(run)
        add_certificate_and_user_changes(run)
        add_checkpoints(node, run)
        add_timeline_rows(node)
        run("notice", "switchover", "n1", 30_000)
        node.flush()
        trail = node.local.state.trail
        assert {act.action for act in trail.acts + trail.deletions} == WORDS.keys() - {"add_member", "remove_member"}
        freeze_state(sample / "audited", node.store.path.parent, node.local)


def add_restores(run):
    """Give up an import and a replacement, finish one of each, and delete a range."""
    none, rows = msgpack.packb([]), msgpack.packb([[b"old", b"v", 3, 2, 2, 0]])
    run("import_begin", "given up", 1, 0, 4, 10, b"")
    run("import_give_up")
    run("import_begin", "finished", 1, 0, 4, 10, b"")
    run("import_rows", "finished", none, rows)
    run("import_end", "finished")
    attempt = run("replace_begin", 0, False, "given up", 3, 6, 20)
    revision = run("replace_give_up", attempt)
    attempt = run("replace_begin", attempt, False, "finished", 3, 6, 20)
    run("replace_saved", attempt, revision, 1, 4, "former", b"n1:/root/former.backup")
    run("replace_clear", attempt)
    run(
        "replace_rows", attempt, 0, msgpack.packb([[b"a", b"v", 2, 5, 3], [b"b", b"v", 0, 6, 1], [b"c", b"v", 1, 7, 2]])
    )
    run("replace_end", attempt)
    run("partial_restore", 2)
    run("txn", [], [["del", b"b", b"d"]], [])


def add_certificate_and_user_changes(run):
    """Make each change of users, and let a certificate write the longest key before and after its revocation."""
    from food.core.state.callers import NODE, Caller

    key_hash = b"the hash of a certificate's key."
    certificate = Caller.of(NODE, key_hash)
    run("auth", "load", [msgpack.packb([False, 1, [["root", b"", 0, ["root"], []]], []])])
    for name in ("gone", "billing"):
        run("auth", "add_role", [name])
        run("auth", "add_user", [name, b""])
        run("auth", "grant", [name, LONGEST_KEY, b"", 2])
        run("auth", "grant_role", [name, name])
    run("auth", "set_password", ["gone", b"a hash"])
    run("auth", "revoke", ["gone", LONGEST_KEY, b""])
    run("auth", "revoke_role", ["gone", "gone"])
    run("auth", "delete_user", ["gone"])
    run("auth", "delete_role", ["gone"])
    run("auth", "add_key", ["billing", key_hash])
    session = run("open", by=certificate)
    run("put", LONGEST_KEY, b"permitted", by=certificate, session=session, seq=1)
    run("put", b"a", b"not permitted", by=certificate, session=session, seq=2, status="denied")
    run("auth", "remove_key", ["billing", key_hash])
    run("put", LONGEST_KEY, b"revoked", by=certificate, session=session, seq=3, status="denied")
    run("auth", "enable", [])
    run("auth", "disable", [])


def add_checkpoints(node, run):
    """Let four leases get a checkpoint, and renew the last. Two share a record, and one has an owner."""
    leases = node.local.state.leases
    for number, boot in ((1, b""), (-1, b""), (2, b"a boot's token.."), (3, b"")):
        run("grant", number, 3_600_000, boot=boot)
        run("txn", [], [["put", b"lock %d" % number, b"held", number]], [], boot=boot)
    while not all(lease.checkpoint_ms for lease in leases.values()):
        node.iterate(1_000)
    node.replica.read("request", "renew", [3], node.now_ms)
    node.iterate(1)
    assert leases[2].owner.boot and not leases[3].checkpoint_ms


def add_timeline_rows(node):
    """Append made-up rows with the new kind, and with each new cause and detail."""
    from food.conditions.timeline import Cause, Event, EventKind, Purpose
    from food.core.raft.promotions import pack_event

    refusals = (Cause.RESTORE, Cause.DISK_FULL, Cause.QUOTA, Cause.CERTIFICATE)
    reasons = [(EventKind.REFUSAL, cause, "n1", "") for cause in refusals]
    reasons += [(EventKind.ALONE, Cause.DRILL, "n2", ""), (EventKind.ALONE, Cause.STOPPED, "n2", Purpose.RESTART)]
    reasons += [(EventKind.PAUSE, Cause.CRASHED, "n2", "out of memory")]
    for number, reason in enumerate(reasons, 1):
        row = Event(1, "n1", "", "", 1000 * NOW_S, -1, number, 1, *reason, 1_500)
        node.replica.primary.append_no_op(pack_event(row))
    node.iterate(1)


def store_beyond_former_limits(sample):
    """Write a log that exceeds each limit that version 10 has raised. The tables are empty, as before a flush."""
    from food.core.raft.replica_state import ReplicaState

    leases = [[number, 3_600_000] for number in range(1, 16_003)]
    rows = [[b"%06d" % number, b"", 3, 2, 1, 0 if number > 10_000 else 1] for number in range(110_002)]
    with mock.patch.object(ReplicaState, "_flush"), stamping_node() as (node, run):
        run("import_begin", "large", len(rows), len(leases), 6 * len(rows), 10, b"")
        for at in range(0, len(leases), 4_000):
            run("import_rows", "large", msgpack.packb(leases[at : at + 4_000]), msgpack.packb([]))
        for at in range(0, len(rows), 4_000):
            run("import_rows", "large", msgpack.packb([]), msgpack.packb(rows[at : at + 4_000]))
        run("import_end", "large")
        run("grant", 16_003, 3_600_000)
        run("revoke", 1)
        assert run("txn", [["version", "=", 0, b"absent"]], [["del", b"0", None]], [])[2] == [100_001]
        node.store.database.checkpoint()
        node.store.close()
        freeze_state(sample / "large", node.store.path.parent, node.local)


def store_with_changed_members(sample):
    """Write a store from whose three members an operator has removed n3, and then added its new store."""
    from support.daemons import client, report, serving
    from support.waiting import eventually

    from food import Refused

    def change(op):
        with suppress(Refused):  # until the primary has heard from that store
            number = report(n1, True)["self"]["member_list"]
            return operator.change_members(number, op, "n3", report(n3, True)["self"]["store"])

    with serving(3, PORT) as cluster, client(cluster, "n1") as operator:
        n1, _, n3 = cluster
        eventually("the log's version rises", operator.revision)
        eventually("n3 is removed", lambda: change("remove"))
        n3.wipe()
        n3.start()
        eventually("n3 is added", lambda: change("add"))
        state = flush_and_freeze_state(sample / "members", n1)
    assert [act.action for act in state.trail.acts] == ["remove_member", "add_member"]


def request_bootstrap_for_restore(cluster):
    from support.daemons import client
    from support.waiting import eventually

    from food import FoodError

    def is_accepted(node):
        with suppress(FoodError):  # until the node has seen that nobody writes the witness's record
            operator.found_cluster(node.endpoint, [*cluster.nodes], for_restore=True)
            return True

    with client(cluster) as operator:
        for node in cluster:
            eventually("the bootstrap is accepted", lambda node=node: is_accepted(node))
    cluster.promote("n1")


def store_that_awaits_restore(sample):
    """Write the store of a pair that has replaced a lost one at its witness, and the record that it writes first."""
    from support.daemons import recovered
    from support.witness import WitnessHost

    from food.shared.wire.witness import Record, pack_record

    with WitnessHost(WITNESS_PORT) as host, witnessed_pair(host.add_by_command("lost")) as pair:
        for node in pair:
            node.wipe()
        for node in pair:
            node.start()
        request_bootstrap_for_restore(pair)
        assert flush_and_freeze_state(sample / "awaiting", pair["n1"]).imported.is_awaited
        cluster = recovered(pair["n1"]).log.members.cluster
    (sample / "awaiting/witness-record").write_bytes(pack_record(Record(cluster)))


def interrupted_awaited_import(sample):
    """Write a backup with two lines of leases, and a new cluster that has awaited it and lacks only the last step."""
    from support.daemons import Cluster

    directory = sample / "importing"
    directory.mkdir()
    with new_primary() as (_, socket, client):
        for number in (7, 8, 9):
            client.put(b"lock %d" % number, b"held", lease=client.grant(3_600, number=number))
        client.put(LONGEST_KEY, b"long")
        expected = {"users": add_keys_and_users(client)["users"]}
        export = client.export_pieces(whole=True)
        expected |= {"rows": [row for rows in export.pieces for row in rows], "leases": sorted(export.leases)}
        prelude = "from food.foodctl.backups import file\nfile.LINE_LEASES = 2"
        run_foodctl("--endpoints", socket, "backup", directory / "food.backup", prelude=prelude)
    write_fields(directory / "expected.json", expected)
    cluster = Cluster(2, PORT)
    del cluster.nodes["n2"]  # Corosync still lists it, so n1 does not bootstrap by itself
    with cluster:
        request_bootstrap_for_restore(cluster)
        del os.environ["FOOD_KEY_FILE"]
        restore = "--endpoints", cluster["n1"].socket_path, "restore", directory / "food.backup"
        run_foodctl(*restore, prelude=KILL_IMPORT_BEFORE_END, code=137)
        assert flush_and_freeze_state(directory, cluster["n1"]).imported.was_awaited


def interrupted_prefix_restore(sample):
    """Write a store in which `restore --prefix` has brought back one of two keys, and the files that it has saved."""
    files = sample / "prefix/files"
    files.mkdir(parents=True)
    with new_primary() as (node, socket, client):
        revision = [client.put(key, b"good") for key in (b"app/a", b"app/b")][-1]
        for key in (b"app/a", b"app/b"):
            client.put(key, b"bad")
        restore = "--endpoints", socket, "restore", "--prefix", "app/", "--rev", revision, "--yes"
        run_foodctl(*restore, prelude=SAVE_ON_N1.format(str(files)) + KILL_PREFIX_RESTORE, code=137)
        client.compact(client.revision())  # only the saved source has that revision now
        kill_and_freeze(files.parent, node, {"revision": revision})


def nightly_backup(sample):
    """Write a nightly backup with its status file, the status of a schedule that the CIB records, and a snapshot."""
    from food.foodctl.backups import alarm, directory, nightly
    from food.foodctl.command_line import main

    backups = sample / "nightly"
    with (
        new_primary() as (node, socket, client),
        mock.patch("socket.gethostname", return_value="n1.example.org"),
        mock.patch.dict(os.environ, FOOD_ENDPOINTS=socket),
        mock.patch.object(alarm, "BACKUP_STATUS_FILE", f"{sample}/{{}}.backup-note"),
        mock.patch.object(alarm, "NIGHTLY_STATUS_FILE", f"{sample}/{{}}.backup-nightly"),
        mock.patch.object(alarm, "local_clones", return_value=["food"]),
        mock.patch.object(nightly, "_clones_to_back_up", return_value=["food"]),
        mock.patch.object(directory, "MOUNT_RECORD", f"{node.run_dir}/mounts"),
        mock.patch("food.foodctl.backups.rotation.make_client", lambda _: type(client)([socket], 60)),
    ):
        client.put(b"lamp", b"on")
        assert main(["backup", "--nightly", "--keep", "14", str(backups)]) == 0
        with mock.patch("time.time", return_value=NOW_S):
            alarm.Alarm(argparse.Namespace(id="food", overdue_h=26, nightly=False)).succeed(26, is_recorded=True)
        run_foodctl("backup", "--format", "etcd", node.run_dir / "etcd.db")
        (sample / "etcd.db.xz").write_bytes(lzma.compress((node.run_dir / "etcd.db").read_bytes()))
        write_fields(sample / "etcd.json", {"cluster": client.status().best_informed.cluster})
    for lock in backups.glob(".*lock"):
        lock.unlink()


def credentials_and_gateway(sample):
    """Write a user's credentials, the store that knows them, and the files that the node keeps beside that store."""
    from support.credentials import foodctl_on
    from support.real_node import RealNode
    from support.waiting import eventually

    gateway = {"etcd_port": ETCD_PORT, "etcd_cert": "auto", "etcd_local": "certificate", "etcd_hosts": "a.example"}
    gateway |= {"etcd_tls12": "true", "etcd_progress_s": 30, "metrics_port": ETCD_PORT - 1}
    with tempfile.TemporaryDirectory(prefix="food-") as name, closing(RealNode(Path(name))) as node:
        secret = Path(node.environment["OCF_RESKEY_key_file"])
        secret.chmod(0o600)
        secret.write_bytes(SECRET)
        node.up(**{f"OCF_RESKEY_{name}": str(value) for name, value in gateway.items()})
        with node.client() as client:
            eventually("the log's version rises", client.revision)
            client.put(b"billing/lamp", b"on")
        foodctl_on(node, "user", "add", "billing", "--read", "billing/", "--credentials", sample / "credentials")
        for suffix in ("gateway", "parameters", "secret-in-use"):
            eventually(suffix, Path(name, f"data.{suffix}").exists)
            shutil.copyfile(Path(name, f"data.{suffix}"), sample / f"food.{suffix}")
        node.close()
        compress_store(node.data_dir, sample / "billing")


def last_good_config_with_invalid_gateway(sample):
    (directory := sample / "invalid-gateway").mkdir()
    (directory / "food.toml").write_text('log_level = "notice"\netcd_port = 2379\netcd_local = "certificat"\n')
    persist_last_good(directory, config=str(directory / "food.toml"))


def unsaved_secret(sample):
    """Write the mark that a guardian leaves if it cannot copy its new secret."""
    from food.guardian import secret_change
    from food.guardian.startup.preflight import keys_packet

    given = {"id": "food", "run_dir": "/run/sample", "data_dir": str(sample / "food")}
    secret = b"Another secret. " + SECRET, "/etc/food/new-secret"
    with (
        mock.patch.object(secret_change, "read_secret", return_value=secret),
        mock.patch.object(secret_change, "replace_copy", side_effect=OSError(30, "Read-only file system")),
    ):
        secret_change.SecretChange(given, None, None, print)._save(keys_packet(secret, "food"))


def witness_in_use(sample):
    """Write a witness's line, and a node's copy of the file that the line stands for."""
    from support.witness import WitnessHost

    from food.guardian.witness_watch import WitnessWatch
    from food.shared.security.witness_line import format_line

    with WitnessHost(WITNESS_PORT) as host:
        file = host.add_by_command("sample")
        watch = WitnessWatch(str(host.root / "data"), str(sample / "food.witness-in-use"))
        watch.configure(str(host.root / "sample"), may_be_incomplete=False)
        watch.set_id_in_use(file.id)
        watch._read_both(has_addresses=False)
    (sample / "witness-line").write_text(format_line(file) + "\n")


def unfinished_reinit(sample):
    """Write a data directory in which `foodctl reinit` has set aside a second store, and was then interrupted."""
    from food.daemon.storage.store import Store
    from food.foodctl.reinit.data_directory import DataDirectory

    with tempfile.TemporaryDirectory(prefix="food-") as name:
        (data := Path(name, "data")).mkdir()
        for _ in range(2):
            Store(data, "n1").close()
            location = DataDirectory(data, Path(name, "run")).set_store_aside("a sample")
            compress_store(location, sample / "reinit" / location.name)
        shutil.copyfile(data / "reinit-unfinished", sample / "reinit/reinit-unfinished")


def node_attributes(sample):
    """Write a CIB with n1's result of a drill, and made-up values of the new attributes that other nodes read."""
    from food.alert import facts
    from food.alert.record import SharedRecord
    from food.conditions import timeline
    from food.foodctl.drill import report
    from food.guardian import secret_change
    from food.guardian.startup.preflight import keys_packet
    from food.pacemaker import cli
    from food.pacemaker.facts.drill_result import Result, Verdict

    path, root = sample / "cib.xml", ElementTree.fromstring(DRILLED_CIB)
    root.attrib |= {"validate-with": "none", "admin_epoch": "0", "epoch": "1", "num_updates": "0"}
    status = ElementTree.SubElement(root, "status")
    ElementTree.SubElement(status, "node_state", id="1", uname="n1")
    path.write_bytes(ElementTree.tostring(root))

    names = [keys_packet((secret, "a file"), "food")["name"] for secret in (SECRET, SECRET[::-1])]
    row = timeline.Event(1, "n1", "", "", 1000 * NOW_S, -1, 1, 1, "alone", "drill", "n2", "", 1_500)
    transient = {
        timeline.ATTRIBUTE.format(resource="food"): timeline.format_attribute([row]),
        secret_change.ATTRIBUTE.format("food"): secret_change.NodeKeys(*names, True, NOW_S).format(),
        secret_change.FORCE_ATTRIBUTE.format("food"): names[1],
    }
    with (
        mock.patch.object(cli, "environment", return_value=cli.environment() | {"CIB_file": str(path)}),
        mock.patch.object(report, "_may_have_older_member", return_value=False),
    ):
        report._write_result(mock.Mock(local="n1"), Result(Verdict.PASSED, NOW_S, "digest", off_s=12.5))
        for name, value in transient.items():
            cli.run("crm_attribute", "--node=n1", "--lifetime=reboot", f"--name={name}", f"--update={value}")

    # These are private, so they never reach the CIB.
    with mock.patch.object(cli, "run") as run:
        shared = SharedRecord("food", "ops@example.org", "n1")
        shared.write({f"{facts.ABSENT}@n2": facts.NOTED, facts.SEVERITY: facts.CRITICAL}, ["n1"])
        shared.report_test("7", "exit status 1")
    options = [dict(word.split("=", 1) for word in call.args if "=" in word) for call in run.call_args_list]
    write_fields(sample / "mail-attributes.json", {one["--name"]: one["--update"] for one in options})


if __name__ == "__main__":
    for step in sys.argv[2:]:
        globals()[step](Path(sys.argv[1]))
