"""Flips a bit in the memory or on the disk of a pair under load. food must repair it by itself, and warn."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest
from cluster.operations import DATA, RESOURCE, Cluster, assert_clean, new_cluster
from cluster.pairs import other, victim_and_survivor, wait_served
from lab import packages
from support import bit_flips
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide two nodes of their own, because the warnings last for a day."""
    with new_cluster("damaged-data", 2, tmp_path_factory.mktemp("damaged-data")) as cluster:
        cluster.create()
        yield cluster


def flip(cluster: Cluster, node: str, place: str, value: str) -> int:
    """Flip a bit in each copy of the value in the node's daemon or store, and return how many there were."""
    if place == "memory":
        call = f"flip_in_process({cluster.daemon(node)}, {value.encode()!r})"
    else:
        call = f"flip_in_open_store({cluster.daemon(node)}, {DATA!r}, {value.encode()!r})"
    with open(bit_flips.__file__) as module:
        program = f"{module.read()}\nprint({call})"
    return int(cluster.lab.run(node, [packages.PYTHON, "-"], input=program).stdout)


def findings(cluster: Cluster, node: str) -> int:
    return int(cluster.status(node).get("self", {}).get("damage_findings") or 0)


def read_locally(cluster: Cluster, node: str, key: str) -> str:
    socket = f"/run/food/{RESOURCE}/client.sock"
    return cluster.foodctl("--endpoints", socket, "get", "--stale", key, node=node).out.strip()


@pytest.mark.parametrize("role", ["primary", "backup", "alone"])
@pytest.mark.parametrize("place", ["disk", "memory"])
def test_a_flipped_bit_is_repaired_without_an_operator(pair: Cluster, place: str, role: str) -> None:
    key, value = f"precious/{place}/{role}", os.urandom(32).hex()
    pair.settle()
    pair.wait_failover_ready()
    victim = victim_and_survivor(pair, "backup" if role == "backup" else "primary")[0]
    peer = other(pair, victim)
    pair.foodctl("put", key, value, code=0)  # the load's history must account for every later revision
    with pair.load() as load:
        if role == "alone":
            pair.lab.kill(peer)
            pair.wait_alone(victim)
        pair.wait(lambda: read_locally(pair, victim, key) == value, "the value on the victim")
        wait_served(pair, load)
        pid, status, before = pair.daemon(victim), pair.wait_status(victim), findings(pair, victim)
        database = pair.lab.path(victim, f"{DATA}/food.db")
        pair.wait(lambda: place == "memory" or value.encode() in database.read_bytes(), "a checkpoint")
        inode = database.stat().st_ino

        assert flip(pair, victim, place, value)
        if place == "memory":
            assert read_locally(pair, victim, key) in (value, ""), "the flipped bit was served"
            pair.wait_restarted(victim, pid)
        else:
            pair.wait(lambda: database.exists() and database.stat().st_ino != inode, "a new database")
            assert pair.daemon(victim) == pid, "the repair of the disk must not interrupt the service"
        wait_served(pair, load)
        assert findings(pair, victim) > before
        pair.wait(lambda: read_locally(pair, victim, key) == value, "the right value on the victim")
        assert pair.foodctl("get", key, node=victim, code=0).out.strip() == value

        if place == "disk":  # only a start shows what the disk holds
            pair.wait_restarted(victim, pair.kill(victim))
            pair.wait(lambda: read_locally(pair, victim, key) == value, "the right value after a restart")
        if role == "alone":
            wait_served(pair, load)
            pair.boot(peer)
        pair.wait_failover_ready()
    assert_clean(load)
    pair.assert_converged()
    assert pair.wait_status(victim)["self"]["store"] == status["self"]["store"], "its store was quarantined"
    check = pair.foodctl("check", node=peer, code=1)
    conditions = pair.foodctl("--output", "json", "status", node=peer).json()["conditions"]
    assert (victim, str(Code.DAMAGE_FOUND)) in [(one["node"], one["code"]) for one in conditions]
    assert all(one["text"] in check.out for one in conditions if one["code"] == str(Code.DAMAGE_FOUND))
    print(check.out, pair.foodctl("status").out)
