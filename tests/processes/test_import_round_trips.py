"""Round trips from a real etcd to food and back. FOOD_ETCD=DIR selects etcd's programs instead of PATH."""

import http.client
import json
import os
import shutil
import subprocess
from base64 import b64decode, b64encode
from contextlib import closing, contextmanager, suppress
from random import Random

import pytest
from support.daemons import Cluster
from support.etcd_snapshots import expected_rows, sample
from support.gateways import Gateway
from support.long import SEED, size
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually

from food.foodctl.command_line import main

pytestmark = only_long

PORT = 21_870
ETCD, PEER = "127.0.2.3:23792", "http://127.0.2.3:23793"
MEMBER = ["--name=n1", f"--initial-advertise-peer-urls={PEER}", f"--initial-cluster=n1={PEER}"]
FIELDS = "mod_revision", "create_revision", "version", "lease"
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
PASSWORDS = {"root": "rootpw", "app": "pässwörd", "long": "x" * 72}


def program(name):
    return shutil.which(name, path=os.environ.get("FOOD_ETCD"))


class Station:
    """A client for the JSON API of etcd or a gateway."""

    def __init__(self, endpoint, daemon=""):
        self.endpoint, self.daemon, self.token, self.login = endpoint, daemon, "", []

    def ask(self, path, **fields):
        with closing(http.client.HTTPConnection(self.endpoint, timeout=HANG_TIMEOUT_S)) as connection:
            body = json.dumps(fields, default=lambda data: b64encode(data).decode())
            connection.request("POST", f"/v3/{path}", body, {"Authorization": self.token} if self.token else {})
            return json.loads(connection.getresponse().read())

    def __call__(self, path, **fields):
        answer = self.ask(path, **fields)
        assert "code" not in answer, (path, answer)
        return answer

    def log_in(self, name, password):
        self.token = ""
        self.token, self.login = self("auth/authenticate", name=name, password=password)["token"], [name, password]

    def etcdctl(self, *words):
        user = [f"--user={':'.join(self.login)}"] if self.login else []
        argv = [
            program("etcdctl"),
            f"--endpoints={self.endpoint}",
            "--command-timeout=60s",
            "--dial-timeout=60s",
            *user,
            *map(str, words),
        ]
        subprocess.run(argv, check=True, capture_output=True, timeout=120)

    def content(self):
        rows = [
            (b64decode(one["key"]), b64decode(one.get("value", "")), *(int(one.get(name, 0)) for name in FIELDS))
            for one in self("kv/range", **ALL_KEYS).get("kvs", ())
        ]
        numbers = [one["ID"] for one in self("lease/leases").get("leases", ())]
        return rows, {int(number): int(self("lease/timetolive", ID=number)["grantedTTL"]) for number in numbers}

    def rights(self):
        """Return what each user can read after logging in with a password. Root is logged in afterwards."""
        found = {}
        for name, password in reversed(PASSWORDS.items()):
            self.log_in(name, password)
            found[name] = [self.ask("kv/range", key=key).get("code") for key in (b"a", b"app/k", b"one", b"zz")]
        return found


@contextmanager
def etcd(data_dir):
    station = Station(ETCD)

    def serves():
        with suppress(OSError, http.client.HTTPException, ValueError):
            return "header" in station.ask("kv/range", key=b"k")
        return False

    urls = [
        f"--listen-client-urls=http://{ETCD}",
        f"--advertise-client-urls=http://{ETCD}",
        f"--listen-peer-urls={PEER}",
    ]
    quick = ["--bcrypt-cost=4", "--heartbeat-interval=20", "--election-timeout=200"]
    with open(f"{data_dir}.log", "w") as log:
        server = subprocess.Popen([program("etcd"), f"--data-dir={data_dir}", *MEMBER, *urls, *quick], stderr=log)
    try:
        eventually("etcd serves", serves)
        yield station
        assert server.poll() is None, "etcd has ended"
    finally:
        server.kill()
        server.wait()


@contextmanager
def food_from(path):
    with Cluster(1, PORT) as cluster:
        cluster.promote("n1")
        assert main(["--endpoints", cluster["n1"].endpoint, "--timeout", "60", "restore", str(path)]) == 0
        del os.environ["FOOD_KEY_FILE"]  # a gateway gets its keys from its daemon
        with closing(Gateway.beside(cluster["n1"])) as gateway:
            eventually("the gateway becomes healthy", gateway.ready)
            yield Station(gateway.endpoint, f"{cluster['n1'].run_dir}/client.sock")


def back_to_etcd(food, wanted, directory):
    assert food.content() == wanted
    if food.login:  # with its users, etcd would deny all access: see test_etcd_snapshots.py
        backup = ["backup", "--format", "etcd", "--no-users", str(directory / "food.db")]
        assert main(["--endpoints", food.daemon, "--timeout", "60", *backup]) == 0
    else:
        food.etcdctl("snapshot", "save", directory / "food.db")
    argv = [program("etcdutl") or program("etcdctl"), "snapshot", "restore", directory / "food.db", *MEMBER]
    subprocess.run([*argv, f"--data-dir={directory / 'back'}"], check=True, capture_output=True, timeout=120)
    with etcd(directory / "back") as back:
        assert back.content() == wanted
        back("kv/put", key=b"\xff later", value=b"")
        back("kv/compaction", revision=back("kv/deleterange", key=b"\xff later")["header"]["revision"], physical=True)
        back.etcdctl("defrag")
        assert back.content() == wanted


@pytest.mark.parametrize("name", ["compacted-3.4", "history-auth-3.5"])
def test_sample_survives_a_round_trip(tmp_path, name):
    path, said = sample(name, tmp_path)
    with food_from(path) as food:
        if said.get("auth_enabled"):
            food.log_in("root", said["users"]["root"]["password"])
        back_to_etcd(food, (expected_rows(said), {int(n): ttl_s for n, ttl_s in said["leases"].items()}), tmp_path)


def fill(store, dice):
    leases, compacted = [0], 0
    keys = [dice.randbytes(dice.choice([1, 2, 9, 40, 1_024])) for _ in range(dice.choice([5, 300, 1_000, 1_000]))]
    for _ in range(dice.randrange(400, 1_500)):
        key, other = sorted(dice.sample(keys, 2))
        match dice.choices(["put", "txn", "del", "range", "grant", "revoke", "compact"], [60, 5, 8, 0.1, 3, 1, 1])[0]:
            case "put":
                [length] = dice.choices([0, 30, 3_000, 70_000, 1_500_000], [10, 200, 30, 3, 1])
                store("kv/put", key=key, value=dice.randbytes(length), lease=dice.choice([0, dice.choice(leases)]))
            case "txn":
                store("kv/txn", success=[{"request_put": {"key": one, "value": one}} for one in {key, other}])
            case "del":
                store("kv/deleterange", key=key)
            case "range":
                store("kv/deleterange", key=key, range_end=other)
            case "grant":
                number = dice.choice([0, -leases[-1] if -leases[-1] not in leases else 0, -dice.getrandbits(63)])
                leases.append(int(store("lease/grant", ID=number, TTL=dice.randrange(3_600, 10**6))["ID"]))
            case "revoke" if len(leases) > 1:
                store("lease/revoke", ID=leases.pop(dice.randrange(1, len(leases))))
            case "compact" if (revision := int(store("kv/range", key=key)["header"]["revision"])) > compacted:
                compacted = dice.randint(compacted + 1, revision)
                store("kv/compaction", revision=compacted, physical=dice.random() < 0.5)


def add_users(store):
    store("auth/role/add", name="root")
    for name, password in PASSWORDS.items():
        store("auth/user/add", name=name, password=password)
        if name != "root":
            store("auth/role/add", name=name)
        store("auth/user/grant", user=name, role=name)
    store("auth/role/grant", name="app", perm={"permType": "READWRITE", "key": b"app/", "range_end": b"app0"})
    store("auth/role/grant", name="app", perm={"permType": "WRITE", "key": b"a"})
    store("auth/role/grant", name="long", perm={"permType": "READ", "key": b"one"})
    store("auth/role/grant", name="long", perm={"permType": "READ", "key": b"z", "range_end": b"\0"})
    store("auth/enable")


@pytest.mark.parametrize("seed", range(SEED, SEED + size(2, 2, 6)))
def test_random_store_survives_a_round_trip(tmp_path, seed):
    with etcd(tmp_path / "first") as first:
        fill(first, Random(seed))
        if with_users := seed % 2:
            add_users(first)
            rights = first.rights()
            assert rights["app"] == [7, None, 7, 7]
        wanted = first.content()
        first.etcdctl("snapshot", "save", tmp_path / "etcd.db")
    print(f"{len(wanted[0])} keys, {len(wanted[1])} leases, {(tmp_path / 'etcd.db').stat().st_size:,} bytes")
    with food_from(tmp_path / "etcd.db") as food:
        assert not with_users or food.rights() == rights
        back_to_etcd(food, wanted, tmp_path)
