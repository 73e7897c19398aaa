"""Round trips from a real etcd to food and back."""

import os
from base64 import b64decode
from contextlib import contextmanager
from random import Random

import pytest
from processes.gateway import real_etcd
from support.daemons import serving
from support.etcd_snapshots import expected_rows, sample
from support.gateways import EVERYTHING, gateway_of
from support.long import SEED, size
from support.marks import only_long

pytestmark = only_long

FIELDS = "mod_revision", "create_revision", "version", "lease"
PASSWORDS = {"root": "rootpw", "app": "pässwörd", "long": "x" * 72}


def content(store):
    """Return all keys with all their fields, and the leases with their TTLs."""
    rows = [
        (b64decode(one["key"]), b64decode(one.get("value", "")), *(int(one.get(name, 0)) for name in FIELDS))
        for one in store.ok("kv/range", **EVERYTHING).get("kvs", ())
    ]
    numbers = [one["ID"] for one in store.ok("lease/leases").get("leases", ())]
    return rows, {int(number): int(store.ok("lease/timetolive", ID=number)["grantedTTL"]) for number in numbers}


def rights(store):
    """Return the status code with which each user reads some keys, after logging in with a password."""
    users = {name: store.logged_in(name, password) for name, password in PASSWORDS.items()}
    keys = b"a", b"app/k", b"one", b"zz"
    return {name: [user.call("kv/range", key=key).get("code") for key in keys] for name, user in users.items()}


@contextmanager
def food_from(path):
    """Yield a node that has imported the snapshot, and its gateway."""
    with serving(1) as cluster:
        cluster.foodctl("restore", path, code=0)
        del os.environ["FOOD_KEY_FILE"]  # so foodctl counts as root; the cluster restores the variable
        with gateway_of(cluster["n1"]) as gateway:
            yield cluster["n1"], gateway


def back_to_etcd(node, food, wanted, directory):
    assert content(food) == wanted
    if food.token:  # with its users, etcd would deny all access: see test_etcd_snapshots.py
        node.local_foodctl("backup", "--format", "etcd", "--no-users", directory / "food.db", code=0)
    else:
        food.etcdctl("snapshot", "save", directory / "food.db")
    with real_etcd.running(directory / "back", snapshot=directory / "food.db") as back:
        assert content(back) == wanted
        back.ok("kv/put", key=b"\xff later", value=b"")
        revision = back.ok("kv/deleterange", key=b"\xff later")["header"]["revision"]
        back.ok("kv/compaction", revision=revision, physical=True)
        back.etcdctl("defrag")
        assert content(back) == wanted


@pytest.mark.parametrize("name", ["compacted-3.4", "history-auth-3.5"])
def test_sample_survives_a_round_trip(tmp_path, name):
    path, said = sample(name, tmp_path)
    leases = {int(number): ttl_s for number, ttl_s in said["leases"].items()}
    with food_from(path) as (node, gateway):
        root = gateway.logged_in("root", said["users"]["root"]["password"]) if said.get("auth_enabled") else gateway
        back_to_etcd(node, root, (expected_rows(said), leases), tmp_path)


def fill(store, dice):
    leases, compacted = [0], 0
    keys = [dice.randbytes(dice.choice([1, 2, 9, 40, 8_192])) for _ in range(dice.choice([5, 300, 1_000, 1_000]))]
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
    with_users = seed % 2

    def as_root(store):
        return store.logged_in("root", PASSWORDS["root"]) if with_users else store

    with real_etcd.running(tmp_path / "first") as first:
        fill(first.ok, Random(seed))
        if with_users:
            add_users(first.ok)
            in_etcd = rights(first)
            assert in_etcd["app"] == [7, None, 7, 7]
        wanted = content(as_root(first))
        first.etcdctl(*[f"--user=root:{PASSWORDS['root']}"] * with_users, "snapshot", "save", tmp_path / "etcd.db")
    print(f"{len(wanted[0])} keys, {len(wanted[1])} leases, {(tmp_path / 'etcd.db').stat().st_size:,} bytes")
    with food_from(tmp_path / "etcd.db") as (node, gateway):
        assert not with_users or rights(gateway) == in_etcd
        back_to_etcd(node, as_root(gateway), wanted, tmp_path)
