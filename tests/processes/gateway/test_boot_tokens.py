"""Which requests carry their node's boot token, judged by the owners of the leases that real daemons store."""

import asyncio
import signal

import pytest
from support.daemons import on_disk, query_node, report, serving
from support.gateways import gateway_of
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, aio
from food.core.state.commands import LEASE_OWNERS_VERSION
from food.core.state.leases import NO_OWNER, Owner
from food.gateway.backend.daemons import Daemons
from food.shared.files.boot_token import read_boot_token
from food.shared.wire import queries

TTL_S = 3_600


def set_parameter(node, value="/locks/"):
    node.send(settings=node.settings | {"fenced_leases": value})
    eventually("the reload", lambda: bool(read_boot_token(str(node.run_dir))) == bool(value))
    return read_boot_token(str(node.run_dir))


@pytest.fixture(scope="module")
def pair():
    with serving(2, 21_940) as cluster:
        for node in cluster:
            set_parameter(node)
        on_disk(cluster["n1"].data_dir, lambda found: found.state.log_version >= LEASE_OWNERS_VERSION)
        yield cluster


def owners(pair, *leases):
    """Return the owners of the leases once the backup node has stored all writes so far."""
    commit = report(pair["n1"])["commit"]
    state = on_disk(pair["n2"].data_dir, lambda found: found.state.applied >= commit and found.state)
    return [state.leases[int(lease)].owner for lease in leases]


def client(*endpoints):
    return Client([*endpoints], HANG_TIMEOUT_S)


def test_only_local_clients_own_their_leases(pair):
    n1, n2 = pair
    boot = read_boot_token(str(n2.run_dir))
    with (
        client(n2.socket_path) as local,  # it reaches the primary over TCP
        client(n1.socket_path) as on_the_peer,
        client(n1.endpoint) as remote,
        gateway_of(n2) as gateway,
    ):
        granted, renewed, shared, attached = (local.grant(TTL_S) for _ in range(4))
        for lease in (renewed, shared, attached):
            local.put(f"/locks/{lease}", "", lease=lease)
            local.renew(lease)
        remote.renew(shared)
        on_the_peer.put("/locks/more", "", lease=attached)
        foreign = remote.grant(TTL_S)
        local.renew(foreign)
        etcd = gateway.ok("lease/grant", TTL=TTL_S)["ID"]
        gateway.ok("kv/put", key=b"/locks/etcd", lease=etcd)
        assert [ttl_s > 0 for ttl_s in gateway.renew(etcd, 1)] == [True, False]  # a batch has the token, too
        found = owners(pair, granted, renewed, shared, attached, foreign, etcd)
    assert found == [Owner(boot), Owner(boot, True), NO_OWNER, NO_OWNER, NO_OWNER, Owner(boot, True)]


@only_long
def test_both_clients_renew_a_new_lease_at_once(pair):
    n2 = pair["n2"]
    renewed = Owner(read_boot_token(str(n2.run_dir)), True)

    def wait_renewed(lease):
        eventually("the first renewal", lambda: owners(pair, lease) == [renewed])

    async def play():
        async with aio.Client([n2.socket_path], HANG_TIMEOUT_S) as food, food.lease(TTL_S) as lease:
            await asyncio.to_thread(wait_renewed, lease)

    asyncio.run(play())
    with client(n2.socket_path) as food, food.lease(TTL_S) as lease:
        wait_renewed(lease)


@only_long
def test_a_gateway_adds_no_token_for_a_remote_client(pair):
    async def play():
        daemons = Daemons([pair["n2"].socket_path])
        await daemons.execute(queries.grant(77, 1_000 * TTL_S))
        await daemons._channels.close()

    asyncio.run(play())
    assert owners(pair, 77) == [NO_OWNER]


@pytest.mark.parametrize("body", [None, [b"short", "r", ["leases"]], [bytes(16), "i", None], [bytes(16), "l", []]])
def test_a_malformed_local_request_is_refused(pair, body):
    assert query_node(pair["n1"], [1, "l", body])[:2] == [1, "bad_request"]


@only_long
def test_the_token_outlasts_a_restart_of_food_but_not_the_parameter(pair):
    n2 = pair["n2"]
    boot = read_boot_token(str(n2.run_dir))
    n2.kill(signal.SIGTERM)
    n2.more_settings = {"fenced_leases": "/locks/"}
    n2.start()
    eventually("the restart", lambda: report(n2))
    assert read_boot_token(str(n2.run_dir)) == boot
    set_parameter(n2, None)
    assert set_parameter(n2) != boot
