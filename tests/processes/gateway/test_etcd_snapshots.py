"""etcd-format snapshots from a gateway and from foodctl, and other maintenance calls. Uses the etcd in PATH."""

import http.client
import json
import os
import random
import signal
import socket
import threading
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from processes.gateway import real_etcd
from support.certificates import issue
from support.daemons import client, promote_best, serving, wait_for_same_state
from support.gateways import EVERYTHING, etcdctl, gateway_of, gateways
from support.long import size
from support.marks import only_long, only_release
from support.memory import Growth, mib
from support.waiting import HANG_TIMEOUT_S, POLL_S, eventually

from food import Put
from food.etcd_snapshot.reader import read
from food.gateway.services.snapshots import CONCURRENT_MAX, UNREAD_S_MAX

OTHER_PORT, OTHER_GATEWAY_PORT = 19_970, 23_796  # for what runs while `shared` does
RESOURCE_EXHAUSTED = 8


@pytest.fixture(scope="module")
def shared():
    """Provide two nodes whose store has every kind of key. Tests may add to it."""
    with serving(2) as cluster, gateways(cluster) as opened:
        first, second = opened.values()
        rng = random.Random(1)
        for number, ttl_s in ((7, 600), (2**63 - 1, 3_600), (8, 900)):
            first.call("lease/grant", ID=number, TTL=ttl_s)
        with client(cluster) as food:
            for _ in range(12):  # more than 102 leaves, so two levels of branches
                keys = rng.sample(range(900), 100)
                food.txn(then=[Put(b"\xff%d" % key, rng.randbytes(rng.choice((0, 50, 2_000)))) for key in keys])
            food.put("large", rng.randbytes(1_400_000))
            food.put("leased", "1", lease=7)
            food.put("k" * 1024, "1", lease=2**63 - 1)
            food.put("gone", "1")
            food.delete("gone")
        yield cluster, first, second


@pytest.fixture
def alone():
    """Provide one node with 24 MB of data, more than socket buffers hold. Its ports differ from those of `shared`."""
    with serving(1, OTHER_PORT) as cluster, beside(cluster["n1"]) as gateway:
        with client(cluster) as food:
            for number in range(24):
                food.put(f"large/{number}", bytes(1_000_000))
        yield cluster, gateway


def beside(node):
    return gateway_of(node, port=OTHER_GATEWAY_PORT)


def content(store):
    """Return the revision, all keys with all their fields, and the leases with their TTLs."""
    found = store.call("kv/range", **EVERYTHING)
    numbers = [lease["ID"] for lease in store.call("lease/leases").get("leases", ())]
    leases = {number: store.call("lease/timetolive", ID=number)["grantedTTL"] for number in numbers}
    return int(found["header"]["revision"]), found.get("kvs", []), leases


def rows_in(path):
    with open(path, "rb") as file:
        snapshot = read(file, "it")
        assert snapshot.has_hash
        return list(snapshot.rows())


def makers(gateway):
    return Path(f"/proc/{gateway.process.pid}/task/{gateway.process.pid}/children").read_text().split()


@contextmanager
def unread_snapshot(gateway):
    """Start a snapshot download through the JSON API, and leave it unread."""
    with closing(http.client.HTTPConnection(gateway.endpoint, timeout=120)) as connection:
        connection.connect()
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
        connection.request("POST", "/v3/maintenance/snapshot", "{}")
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            yield response


@only_long
def test_etcd_restores_and_runs_on_a_snapshot_from_a_backup_node(shared, tmp_path):
    _, primary, backup = shared
    revision, keys, leases = content(primary)
    backup.etcdctl("snapshot", "save", tmp_path / "food.db")
    assert json.loads(etcdctl("snapshot", "status", tmp_path / "food.db", "-w", "json"))["revision"] == revision + 1
    with real_etcd.running(tmp_path, snapshot=tmp_path / "food.db") as etcd:
        assert content(etcd) == (revision + 1, keys, leases)
        with closing(etcd.watch(**EVERYTHING, start_revision=revision)) as missed:
            assert any(next(missed)["result"].get("compact_revision") for _ in range(2))
        etcd.call("lease/revoke", ID=7)
        with closing(etcd.watch(**EVERYTHING, start_revision=revision + 1)) as goes_on:
            events = next(filter(None, (response["result"].get("events") for response in goes_on)))
        assert [(event["type"], b64decode(event["kv"]["key"])) for event in events] == [("DELETE", b"leased")]
        etcd.call("kv/deleterange", key=b"\xff1", range_end=b"\xff9")
        newest, *left = content(etcd)
        etcd.etcdctl("compaction", "--physical", newest)
        etcd.etcdctl("defrag")
        assert content(etcd) == (newest, *left) and 0 < len(left[0]) < len(keys) / 2


@only_long
def test_foodctl_and_json_give_the_same_keys(shared, tmp_path):
    cluster, _, backup = shared
    with unread_snapshot(backup) as response:
        lines = [json.loads(line)["result"] for line in response]
    blobs = [b64decode(line["blob"]) for line in lines]
    assert [int(line.get("remaining_bytes", 0)) for line in lines[:-1]] == [
        sum(map(len, blobs[at + 1 : -1])) for at in range(len(blobs) - 1)
    ]
    assert len(blobs[-1]) == 32 and {line["version"] for line in lines} == {"3.5.0"}
    done = cluster["n2"].local_foodctl("backup", "--format", "etcd", tmp_path / "food.db", "--output", "json")
    assert done.json()["keys"] == len(rows_in(tmp_path / "food.db")) and not done.err
    assert (tmp_path / "food.db").stat().st_mode & 0o777 == 0o600
    piped = cluster["n1"].local_foodctl.run("backup", "--format", "etcd", "-", code=0)
    (tmp_path / "piped.db").write_bytes(piped.out.encode(errors="surrogateescape"))
    (tmp_path / "json.db").write_bytes(b"".join(blobs))
    assert rows_in(tmp_path / "food.db") == rows_in(tmp_path / "piped.db") == rows_in(tmp_path / "json.db")
    assert piped.err, "the summary goes to standard error"


@only_long
def test_full_disk_leaves_no_file_and_the_error_names_the_location(shared, tmp_path, monkeypatch):
    node = shared[0]["n1"]
    monkeypatch.setenv("TMPDIR", "/nowhere")
    assert "/nowhere" in node.local_foodctl.run("backup", "--format", "etcd", tmp_path / "food.db", code=6).err
    with beside(node) as gateway:
        said = gateway.etcdctl("snapshot", "save", tmp_path / "food.db", fails=True)
    assert "ResourceExhausted" in said and "/nowhere" in said
    assert not (tmp_path / "food.db").exists()


def test_hashkv_and_defrag(shared):
    cluster, primary, backup = shared

    def hashes(*words):
        wait_for_same_state(cluster)
        found = [gateway.etcdctl("endpoint", "hashkv", "-w", "json", *words) for gateway in (primary, backup)]
        first, second = (json.loads(text)[0]["HashKV"] for text in found)
        assert first["hash"] == second["hash"] and first["header"]["member_id"] != second["header"]["member_id"]
        return first["header"]["revision"], first["hash"], first["compact_revision"]

    revision, before, compacted = hashes()
    primary.call("kv/put", key=b"one more")
    assert compacted == -1 and hashes()[1] != before == hashes(f"--rev={revision}")[1]
    assert "future revision" in primary.call("maintenance/hashkv", revision=revision + 2)["message"]
    primary.call("kv/compaction", revision=revision + 1)
    assert "has been compacted" in primary.call("maintenance/hashkv", revision=revision)["message"]
    assert primary.call("maintenance/hashkv")["compact_revision"] == str(revision + 1)
    assert "Finished defragmenting" in backup.etcdctl("defrag")
    assert "pcs resource move" in primary.etcdctl("move-leader", "1", fails=True)


@only_long
def test_clients_that_do_not_read_take_little_and_leave_nothing(alone, tmp_path):
    _, gateway = alone
    growth = Growth(gateway.process.pid)
    with unread_snapshot(gateway) as first, unread_snapshot(gateway):
        assert len(makers(gateway)) == CONCURRENT_MAX
        assert gateway.call("maintenance/snapshot")["code"] == RESOURCE_EXHAUSTED
        gateway.ok("kv/put", key=b"k")
        os.kill(int(makers(gateway)[0]), signal.SIGKILL)
        *_, last = first
        assert "signal 9" in json.loads(last)["error"]["message"]
    eventually("the processes end", lambda: not makers(gateway))
    with unread_snapshot(gateway):
        assert growth.mib < 16
        (maker,) = makers(gateway)
        gateway.close()
        eventually("it ends with its gateway", lambda: not is_running(maker))


def is_running(pid):
    with suppress(OSError):
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    return False


@only_release
def test_client_that_never_reads_loses_its_snapshot_slot(alone):
    _, gateway = alone
    with unread_snapshot(gateway) as first, unread_snapshot(gateway):
        eventually("the processes end", lambda: not makers(gateway), UNREAD_S_MAX + HANG_TIMEOUT_S)
        with unread_snapshot(gateway):
            *_, last = first
    assert "read nothing" in json.loads(last)["error"]["message"]


@only_long
def test_snapshot_with_authentication_needs_the_root_role_and_keeps_users(shared, tmp_path, monkeypatch):
    cluster, primary, backup = shared
    monkeypatch.delenv("FOOD_KEY_FILE")  # so foodctl counts as root
    foodctl = cluster["n1"].local_foodctl
    for name in ("root", "alice"):
        primary.call("auth/user/add", name=name, password="secret")
    primary.call("auth/user/grant", user="root", role="root")
    primary.call("auth/role/add", name="all")
    primary.call("auth/role/grant", name="all", perm={"permType": "READWRITE", "key": "AA==", "range_end": "AA=="})
    primary.call("auth/user/grant", user="alice", role="all")
    primary.ok("auth/enable")
    try:
        wait_for_same_state(cluster)
        for call in ("snapshot", "hashkv", "defragment"):
            assert backup.call(f"maintenance/{call}")["message"] == "etcdserver: user name is empty"
        for words in (["snapshot", "save", tmp_path / "food.db"], ["endpoint", "hashkv"], ["defrag"]):
            assert "permission denied" in backup.etcdctl("--user=alice:secret", *words, fails=True)
        backup.etcdctl("--user=root:secret", "snapshot", "save", tmp_path / "food.db")
        assert "no users" in foodctl("backup", "--format", "etcd", "--no-users", tmp_path / "open.db", code=0).err
    finally:
        for words in ("auth disable", "user delete root", "user delete alice", "role delete all"):
            foodctl(*words.split(), code=0)
    with (tmp_path / "open.db").open("rb") as file:
        assert not read(file, "it").auth_enabled
    assert_closed_in_food(tmp_path / "food.db", {"root": "secret", "alice": "secret"})
    assert_closed_in_etcd_until_root_comes_by_certificate(tmp_path)


def assert_closed_in_food(file, passwords):
    with serving(1, OTHER_PORT) as cluster:
        del os.environ["FOOD_KEY_FILE"]  # so foodctl counts as root; the cluster restores the variable
        cluster["n1"].local_foodctl("restore", file, code=0)
        with beside(cluster["n1"]) as gateway:
            assert "user name is empty" in gateway.etcdctl("get", "leased", fails=True)
            for name, password in passwords.items():
                assert gateway.etcdctl(f"--user={name}:{password}", "get", "leased") == "leased\n1\n"
            if "root" not in passwords:
                assert "authentication failed" in gateway.etcdctl("--user=root:secret", "get", "a", fails=True)
            assert "permission denied" in gateway.etcdctl(f"--user=alice:{passwords['alice']}", "defrag", fails=True)


def assert_closed_in_etcd_until_root_comes_by_certificate(directory):
    """Assert that the restored etcd denies access until root connects with a certificate.

    This follows guides/replace-etcd.md. food then imports etcd's users, not its own older ones that etcd has kept.
    """
    issue(directory, real_etcd.HOST, client="root")
    as_root = f"--endpoints=https://{real_etcd.WITH_TLS}", "--cacert=ca.pem", "--cert=client.pem", "--key=client.key"
    with real_etcd.running(directory, True, directory / "food.db") as etcd:
        assert "user name is empty" in etcd.etcdctl("get", "leased", fails=True)
        for password in ("secret", ""):
            assert "token" not in etcd.call("auth/authenticate", name="alice", password=password)
        etcdctl(*as_root, "user", "passwd", "alice", "--interactive=false", cwd=directory, typed="new\n")
        assert etcd.etcdctl("--user=alice:new", "get", "leased") == "leased\n1\n"
        etcdctl(*as_root, "snapshot", "save", "back.db", cwd=directory)
    assert_closed_in_food(directory / "back.db", {"alice": "new"})


@only_long
def test_an_empty_store_and_one_without_a_primary(tmp_path):
    with serving(1, OTHER_PORT) as cluster:
        with beside(cluster["n1"]) as gateway:
            gateway.etcdctl("snapshot", "save", tmp_path / "empty.db")
            with real_etcd.running(tmp_path, snapshot=tmp_path / "empty.db") as etcd:
                assert content(etcd) == (2, [], {})
            gateway.call("kv/put", key=b"k")
            assert cluster["n1"].request("demote")["rc"] == 0
            assert "backup --stale" in gateway.etcdctl("snapshot", "save", tmp_path / "food.db", fails=True)
        cluster["n1"].local_foodctl("backup", "--stale", "--format", "etcd", tmp_path / "food.db", code=0)
    assert rows_in(tmp_path / "food.db") == [(b"k", b"", 2, 2, 1, 0)]


@only_long
def test_food_restores_its_own_etcd_snapshot(shared, tmp_path):
    _, primary, backup = shared
    primary.call("lease/grant", ID=-5, TTL=600)
    primary.ok("kv/put", key=b"negative", lease=-5)
    backup.etcdctl("snapshot", "save", tmp_path / "food.db")
    _, *before = content(primary)
    with real_etcd.running(tmp_path, snapshot=tmp_path / "food.db") as etcd:
        assert [*content(etcd)[1:]] == before
    with serving(1, OTHER_PORT) as cluster:
        assert "open" in cluster["n1"].local_foodctl("restore", tmp_path / "food.db", code=0).err
        with beside(cluster["n1"]) as gateway:
            assert [*content(gateway)[1:]] == before


@only_long
def test_a_snapshot_begins_again_after_a_failover(tmp_path):
    with serving(3, OTHER_PORT) as cluster:
        with client(cluster) as food:
            for first in range(0, 20_000, 100):
                food.txn(then=[Put(b"%d" % n, bytes(1_000)) for n in range(first, first + 100)])
        wait_for_same_state(cluster)
        with beside(cluster["n3"]) as gateway, ThreadPoolExecutor() as threads:
            saving, maker = eventually(
                "a snapshot stopped midway", lambda: stop_snapshot_midway(threads, gateway, tmp_path / "food.db")
            )
            cluster["n1"].kill()
            promote_best(cluster)
            os.kill(maker, signal.SIGCONT)
            saving.result()
    assert len(rows_in(tmp_path / "food.db")) == 20_000


def stop_snapshot_midway(threads, gateway, path):
    """Start a snapshot, and stop its process once it has read some of the 20 MB of keys, but not all.

    Return the snapshot's future and the process ID. On a busy machine, the snapshot can finish between two polls. Then
    return None, so that the caller tries again.
    """
    saving = threads.submit(gateway.etcdctl, "snapshot", "save", path)
    while not saving.done():
        for maker in filter(spooled_bytes, map(int, makers(gateway))):
            with suppress(ProcessLookupError):
                os.kill(maker, signal.SIGSTOP)
                if 0 < spooled_bytes(maker) < 20_000_000:
                    return saving, maker
                os.kill(maker, signal.SIGCONT)
        time.sleep(POLL_S)
    saving.result()
    path.unlink()
    return None


def spooled_bytes(pid):
    with suppress(OSError):  # it has closed a file meanwhile
        return sum(
            link.stat().st_size
            for link in Path(f"/proc/{pid}/fd").iterdir()
            if "(deleted)" in os.readlink(link) and int(link.name) > 2
        )
    return 0


@only_release
def test_check_datascale_measures_the_daemon(alone):
    cluster, gateway = alone
    said = gateway.etcdctl("check", "datascale", "--load=s", "--auto-compact", "--auto-defrag")
    used_mib = float(said.partition("PASS: Approximate system memory used : ")[2].split()[0])
    assert 10 < used_mib < mib(cluster["n1"].process.pid, "VmHWM") and "Defragmented" in said


@only_long
def test_a_large_store_under_writes(alone, tmp_path):
    """FOOD_KEYS sets the number of keys."""
    cluster, gateway = alone
    count = int(os.environ.get("FOOD_KEYS", size(0, 20_000, 100_000)))
    with client(cluster) as food:
        for first in range(0, count, 100):
            food.txn(then=[Put(b"%031d" % (n * 7919 % count), bytes(256)) for n in range(first, first + 100)])
    written, peaks, ended = {}, [], threading.Event()

    def write():
        while not ended.is_set():
            key = b"~%d" % len(written)
            written[key] = int(gateway.call("kv/put", key=key)["header"]["revision"])
            with suppress(OSError, AssertionError):  # it has exited
                peaks.extend(mib(int(pid), "VmHWM") for pid in makers(gateway))
            time.sleep(0.01)

    growth, writer, began = Growth(gateway.process.pid), threading.Thread(target=write), time.monotonic()
    writer.start()
    try:
        gateway.etcdctl("snapshot", "save", tmp_path / "food.db")
        saved = len(written)
        eventually("writes go on", lambda: len(written) > saved + 1)
    finally:
        ended.set()
        writer.join()
    print(f"{time.monotonic() - began:.1f} s; gateway +{growth.mib:.0f} MiB, its process {max(peaks):.0f} MiB")
    assert growth.mib < 16 and max(peaks) < 80
    with real_etcd.running(tmp_path, snapshot=tmp_path / "food.db") as etcd:
        found = etcd.call("kv/range", **EVERYTHING, count_only=True)
        before = [key for key, revision in written.items() if revision < int(found["header"]["revision"])]
        assert int(found["count"]) == count + 24 + len(before) and len(before) < len(written)
