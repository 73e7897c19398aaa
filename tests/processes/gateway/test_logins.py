"""Users through real gateways, by etcd's JSON: logins, tokens, and watches that lose their permission."""

import asyncio
import json
import socket
import time
from contextlib import closing
from unittest import mock

import pytest
from support.daemons import report, serving
from support.gateways import Endpoint, Gateway, gateways, to_json
from support.marks import only_long, plain_cases
from support.waiting import HANG_TIMEOUT_S, eventually
from wsproto import ConnectionType, WSConnection, events

from food.client.client import Client
from food.client.key_file import format_key_file
from food.conditions.acts import Act
from food.foodctl.status.history import read_history
from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.services.auth.logins import PENALTY_S
from food.gateway.services.auth.tokens import Tokens
from food.shared.security.curve import client_keys, public_key_of
from food.shared.security.encryption_keys import ClientKeys

PORT = 21_720
DENIED, NO_USER = "etcdserver: permission denied", "etcdserver: user name is empty"
OLD_LOGIN = "etcdserver: invalid auth token"
APP = {"key": b"app/", "range_end": b"app0"}


def results(watch):
    """Yield the result of each response of a watch."""
    with closing(watch):
        yield from (response["result"] for response in watch)


def watch_over_websocket(gateway, **fields):
    """Yield each response of a watch over a WebSocket, whose subprotocols carry the token."""
    host, port = gateway.endpoint.rsplit(":", 1)
    frames = WSConnection(ConnectionType.CLIENT)
    protocols = ["Bearer", gateway.token.rstrip("=")] if gateway.token else []
    with socket.create_connection((host, int(port)), gateway.timeout_s) as link:
        link.sendall(frames.send(events.Request(host, "/v3/watch", subprotocols=protocols)))
        text = ""
        while data := link.recv(65_536):
            frames.receive_data(data)
            for event in frames.events():
                if isinstance(event, events.AcceptConnection):
                    link.sendall(frames.send(events.TextMessage(to_json({"create_request": fields}))))
                    continue
                assert isinstance(event, events.TextMessage), event
                text += event.data
                if event.message_finished:
                    yield json.loads(text)
                    text = ""


@pytest.fixture(scope="module")
def cluster():
    with serving(3, PORT) as started:
        yield started


@pytest.fixture(scope="module")
def nodes(cluster):
    """Provide the gateways, with the users root and alice. Enabling authentication ends an anonymous watch."""
    with gateways(cluster) as found:
        anybody = found["n2"]
        assert anybody.error("auth/authenticate", name="root") == "etcdserver: authentication is not enabled"
        eventually("the first role is made", lambda: not anybody.error("auth/role/add", name="app"))
        anybody.ok("auth/role/grant", name="app", perm={"permType": "READWRITE", **APP})
        for name, role in (("root", "root"), ("alice", "app")):
            anybody.ok("auth/user/add", name=name, password="secret")
            anybody.ok("auth/user/grant", user=name, role=role)
        watch = results(anybody.watch(**APP))
        assert next(watch)["created"]
        anybody.ok("auth/enable")
        found["n1"].logged_in("root").ok("kv/put", key=b"app/k", value=b"after users were turned on")
        assert [one.get("cancel_reason") for one in watch] == [f"rpc error: code = InvalidArgument desc = {NO_USER}"]
        yield found


def test_only_http_endpoints_are_open_without_a_login(nodes):
    nobody = nodes["n3"]
    calls = ["lease/leases", "lease/grant", "lease/timetolive", "cluster/member/list"]
    calls += ["maintenance/alarm", "maintenance/hash", "kv/txn", "kv/compaction", "auth/user/list", "auth/disable"]
    assert {*map(nobody.error, calls)} == {NO_USER} == {nobody.error("kv/range", key=b"k", serializable=True)}
    assert [nobody.get(path)[0] for path in ("/health", "/version", "/metrics")] == [200] * 3
    assert nobody.ok("maintenance/status")["leader"]
    assert Endpoint(nobody.endpoint, "made.up").error("kv/range", key=b"k") == OLD_LOGIN


@plain_cases(1)
@pytest.mark.parametrize("key_file_exists", [True, False])
def test_a_key_file_in_the_gateways_environment_gives_clients_no_rights(
    cluster, nodes, tmp_path, monkeypatch, key_file_exists
):
    monkeypatch.delenv("FOOD_KEY_FILE")  # so the socket's client counts as root
    if key_file_exists:
        keys = ClientKeys(client_keys(cluster.keys).server, b"a" * 32)
        with Client([cluster["n1"].socket_path]) as root:
            root.change_users("add_key", "alice", public_key_of(keys.secret))
        (tmp_path / "key").touch(0o600)
        (tmp_path / "key").write_text(format_key_file(keys, "a test"))
    monkeypatch.setenv("FOOD_KEY_FILE", str(tmp_path / "key"))
    with closing(Gateway.beside(cluster["n2"], port=PORT + 9)) as gateway:
        eventually("the gateway is healthy", gateway.ready)
        assert gateway.error("kv/put", key=b"app/k") == NO_USER
        assert gateway.logged_in("root").ok("kv/put", key=b"k")


def test_the_history_names_the_user_and_the_host_of_a_deletion(cluster, nodes, monkeypatch):
    monkeypatch.delenv("FOOD_KEY_FILE")  # so the socket's client counts as root
    alice = nodes["n2"].logged_in("alice")
    with Client([cluster["n1"].socket_path]) as root:

        def is_recorded():  # the gateway learns of the log's version with its next poll
            for key in (b"app/audit/1", b"app/audit/2"):
                alice.ok("kv/put", key=key)
            alice.ok("kv/deleterange", key=b"app/audit/", range_end=b"app/audit0")
            *_, last = (row for row in read_history(root, stale=False) if isinstance(row, Act))
            return (last.user, last.host, last.keys) == ("alice", "n2", 2)

        eventually("the deletion has its row", is_recorded)


def test_user_can_access_its_keys_and_query_itself(nodes):
    alice = nodes["n2"].logged_in("alice")
    alice.ok("kv/put", key=b"app/k", prev_kv=True)
    assert alice.ok("lock/lock", name=b"app/lock")["key"] and alice.ok("maintenance/status")
    assert alice.ok("auth/user/get", name="alice")["roles"] == ["app"] and alice.ok("auth/role/get", role="app")["perm"]
    assert alice.ok("auth/status")["enabled"]
    refused = [("kv/put", {"key": b"k"}), ("lock/lock", {"name": b"lock"}), ("maintenance/hash", {})]
    refused += [("auth/user/get", {"name": "root"}), ("auth/user/changepw", {"name": "root", "password": "mine"})]
    assert {alice.error(path, **fields) for path, fields in refused} == {DENIED}


@only_long
def test_a_failed_login_costs_time_here_and_the_primary_nothing(cluster, nodes):
    nobody, reads = nodes["n3"], report(cluster["n1"])["reads"][0]
    for name in ("alice", "bob", "shared", "x" * 200):
        began = time.monotonic()
        assert "authentication failed" in nobody.error("auth/authenticate", name=name, password="")
        assert time.monotonic() - began >= PENALTY_S
    assert report(cluster["n1"])["reads"][0] == reads
    assert 'food_etcd_refusals_total{reason="login"} 4.0' in nobody.get("/metrics")[1]


def test_a_watch_over_a_websocket_needs_a_login(nodes):
    with closing(results(watch_over_websocket(nodes["n3"], **APP))) as anonymous:
        assert next(anonymous)["cancel_reason"].endswith(NO_USER)
    alice = nodes["n3"].logged_in("alice")
    with closing(results(watch_over_websocket(alice, **APP))) as watch:
        assert "canceled" not in next(watch)
        revision = alice.ok("kv/put", key=b"app/k", value=bytes(300_000))["header"]["revision"]
        assert [event["kv"]["mod_revision"] for event in next(watch)["events"]] == [revision]


def test_revoked_permission_ends_a_watch_before_the_next_change(nodes):
    root, alice = nodes["n1"].logged_in("root"), nodes["n3"].logged_in("alice")
    (refused,) = results(alice.watch(key=b"app/", range_end=b"\0"))
    assert refused["created"] and refused["watch_id"] == "-1" and refused["cancel_reason"].endswith(DENIED)
    watch = results(alice.watch(**APP))
    assert next(watch)["created"]
    root.ok("auth/role/add", name="unrelated")
    root.ok("kv/put", key=b"app/k", value=b"before")
    assert next(watch)["events"]
    root.ok("auth/user/revoke", name="alice", role="app")
    root.ok("kv/put", key=b"app/k", value=b"after")
    (ended,) = watch
    assert ended["canceled"] and ended["cancel_reason"].endswith(DENIED) and "events" not in ended
    root.ok("auth/user/grant", user="alice", role="app")


@only_long
def test_setting_the_same_password_keeps_logins_valid(cluster, nodes, tmp_path, monkeypatch):
    root, alice = nodes["n1"].logged_in("root"), nodes["n3"].logged_in("alice")
    root.ok("auth/user/changepw", name="alice", password="secret")
    monkeypatch.delenv("FOOD_KEY_FILE")  # so foodctl counts as root
    (tmp_path / "password").touch(0o600)
    (tmp_path / "password").write_text("secret")
    cluster["n1"].local_foodctl("user", "passwd", "alice", "--password-file", tmp_path / "password", code=0)
    assert alice.error("kv/put", key=b"app/k") == ""


@only_long
def test_token_expiry_extended_by_one_gateway_reaches_the_others(cluster, nodes, monkeypatch):
    async def used_elsewhere():
        daemons = Daemons([cluster["n2"].socket_path, cluster["n1"].endpoint, cluster["n3"].endpoint])
        identity, elsewhere = Identity(daemons), Tokens()
        await identity.wait_for_cluster()
        elsewhere.use_secret(await daemons.secret(), identity.cluster)
        with mock.patch("time.time", return_value=time.time() - 400):
            idle, busy = (elsewhere.issue(name, 0) for name in ("root", "alice"))
        with mock.patch("time.time", return_value=time.time() - 200):
            assert elsewhere.caller(busy, None).name
        async with asyncio.timeout(HANG_TIMEOUT_S):
            while not await daemons.exchange_token_expiries(elsewhere.expiries.pack()):
                pass
        await daemons._channels.close()
        return idle, busy

    idle, busy = (Endpoint(nodes["n3"].endpoint, token) for token in asyncio.run(used_elsewhere()))
    eventually("it is known there", lambda: busy.error("kv/range", key=b"app/k") != OLD_LOGIN)
    assert busy.ok("kv/range", key=b"app/k") and idle.error("kv/range", key=b"app/k") == OLD_LOGIN


def test_a_token_outlives_a_failover_but_not_its_password(cluster, nodes):
    alice = Endpoint(nodes["n3"].endpoint, nodes["n1"].logged_in("alice").token)
    cluster["n1"].kill()
    eventually("n2 is promoted", lambda: cluster["n2"].request("promote")["rc"] == 0)
    alice.ok("kv/put", key=b"app/k")
    nodes["n2"].logged_in("root").ok("auth/user/changepw", name="alice", password="another")
    assert alice.error("kv/put", key=b"app/k") == OLD_LOGIN
    assert "authentication failed" in alice.error("auth/authenticate", name="alice", password="secret")
    nodes["n3"].logged_in("alice", "another").ok("kv/put", key=b"app/k")
