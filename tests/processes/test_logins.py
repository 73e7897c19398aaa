"""Users through real gateways, by etcd's JSON: logins, tokens, and watches that lose their permission."""

import asyncio
import http.client
import json
import os
import subprocess
import sys
import time
from base64 import b64encode
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from support.daemons import Cluster, report
from support.gateways import gateways
from support.waiting import HANG_TIMEOUT_S, eventually

from food.gateway.backend.daemons import Daemons
from food.gateway.backend.identity import Identity
from food.gateway.services.auth.logins import PENALTY_S
from food.gateway.services.auth.tokens import Tokens

PORT = 21_720
DENIED, NO_USER = "etcdserver: permission denied", "etcdserver: user name is empty"
OLD_LOGIN = "etcdserver: invalid auth token"
APP = {"key": b"app/", "range_end": b"app0"}


class Login:
    """A client of one gateway, which logs in if it is given a user name."""

    def __init__(self, gateway, name="", password="secret"):
        self.gateway, self.token = gateway, ""
        if name:
            self.token = self("auth/authenticate", name=name, password=password)["token"]

    @contextmanager
    def open(self, path, **fields):
        connection = http.client.HTTPConnection(self.gateway.endpoint, timeout=HANG_TIMEOUT_S)
        body = json.dumps(fields, default=lambda data: b64encode(data).decode())
        connection.request("POST", f"/v3/{path}", body, {"Authorization": self.token} if self.token else {})
        with closing(connection), connection.getresponse() as response:
            yield response

    def __call__(self, path, **fields):
        """Send a request, and return the response or the error's text."""
        with self.open(path, **fields) as response:
            answer = json.loads(response.read())
        return answer.get("message", answer)

    def ok(self, path, **fields):
        answer = self(path, **fields)
        assert type(answer) is dict, answer
        return answer


@pytest.fixture(scope="module")
def world():
    with Cluster(3, PORT) as cluster:
        del os.environ["FOOD_KEY_FILE"]  # a gateway gets its keys from its daemon
        cluster.promote("n1")
        with gateways(cluster) as found:
            anybody = Login(found["n2"])
            assert anybody("auth/authenticate", name="root") == "etcdserver: authentication is not enabled"
            eventually("the first role is made", lambda: type(anybody("auth/role/add", name="app")) is dict)
            anybody.ok("auth/role/grant", name="app", perm={"permType": "READWRITE", **APP})
            for name, role in (("root", "root"), ("alice", "app")):
                anybody.ok("auth/user/add", name=name, password="secret")
                anybody.ok("auth/user/grant", user=name, role=role)
            with anybody.open("watch", create_request=APP) as watch:
                assert json.loads(watch.readline())["result"]["created"]
                anybody.ok("auth/enable")
                Login(found["n1"], "root").ok("kv/put", key=b"app/k", value=b"after users were turned on")
                assert [json.loads(line)["result"].get("cancel_reason") for line in watch] == [
                    f"rpc error: code = InvalidArgument desc = {NO_USER}"
                ]
            yield cluster, found


def test_only_http_endpoints_are_open_without_a_login(world):
    nobody = Login(world[1]["n3"])
    calls = ["lease/leases", "lease/grant", "lease/timetolive", "cluster/member/list"]
    calls += ["maintenance/alarm", "maintenance/hash", "kv/txn", "kv/compaction", "auth/user/list", "auth/disable"]
    assert {nobody(path) for path in calls} == {NO_USER} == {nobody("kv/range", key=b"k", serializable=True)}
    assert [nobody.gateway.get(path)[0] for path in ("/health", "/version", "/metrics")] == [200] * 3
    assert nobody.ok("maintenance/status")["leader"]
    nobody.token = "made.up"
    assert nobody("kv/range", key=b"k") == OLD_LOGIN


def test_user_can_access_its_keys_and_query_itself(world):
    alice = Login(world[1]["n2"], "alice")
    alice.ok("kv/put", key=b"app/k", prev_kv=True)
    assert alice.ok("lock/lock", name=b"app/lock")["key"] and alice.ok("maintenance/status")
    assert alice.ok("auth/user/get", name="alice")["roles"] == ["app"] and alice.ok("auth/role/get", role="app")["perm"]
    refused = [("kv/put", {"key": b"k"}), ("lock/lock", {"name": b"lock"}), ("maintenance/hash", {})]
    refused += [("auth/user/get", {"name": "root"}), ("auth/user/changepw", {"name": "root", "password": "mine"})]
    assert {alice(path, **fields) for path, fields in refused} == {DENIED}


def test_a_failed_login_costs_time_here_and_the_primary_nothing(world):
    cluster, found = world
    nobody, reads = Login(found["n3"]), report(cluster["n1"])["reads"][0]
    for name in ("alice", "bob", "shared", "x" * 200):
        began = time.monotonic()
        assert "authentication failed" in nobody("auth/authenticate", name=name, password="")
        assert time.monotonic() - began >= PENALTY_S
    assert report(cluster["n1"])["reads"][0] == reads
    assert 'food_etcd_refusals_total{reason="login"} 4.0' in nobody.gateway.get("/metrics")[1]


def test_revoked_permission_ends_a_watch_before_the_next_change(world):
    root, alice = Login(world[1]["n1"], "root"), Login(world[1]["n3"], "alice")
    with alice.open("watch", create_request={"key": b"app/", "range_end": b"\0"}) as watch:
        (refused,) = (json.loads(line)["result"] for line in watch)
        assert refused["created"] and refused["watch_id"] == "-1" and refused["cancel_reason"].endswith(DENIED)
    with alice.open("watch", create_request=APP) as watch:
        assert json.loads(watch.readline())["result"]["created"]
        root.ok("auth/role/add", name="unrelated")
        root.ok("kv/put", key=b"app/k", value=b"before")
        assert json.loads(watch.readline())["result"]["events"]
        root.ok("auth/user/revoke", name="alice", role="app")
        root.ok("kv/put", key=b"app/k", value=b"after")
        (ended,) = (json.loads(line)["result"] for line in watch)
        assert ended["canceled"] and ended["cancel_reason"].endswith(DENIED) and "events" not in ended
    root.ok("auth/user/grant", user="alice", role="app")


def test_setting_the_same_password_keeps_logins_valid(world):
    root, alice = Login(world[1]["n1"], "root"), Login(world[1]["n3"], "alice")
    root.ok("auth/user/changepw", name="alice", password="secret")
    argv = [sys.executable, "-m", "food.foodctl", f"--endpoints={world[0]['n1'].run_dir}/client.sock"]
    subprocess.run([*argv, "user", "passwd", "alice", "--password-file=-"], input=b"secret", check=True)
    alice.ok("kv/put", key=b"app/k")


def test_token_expiry_extended_by_one_gateway_reaches_the_others(world):
    cluster, found = world

    async def used_elsewhere():
        daemons = Daemons([f"{cluster['n2'].run_dir}/client.sock", cluster["n1"].endpoint, cluster["n3"].endpoint])
        identity, elsewhere = Identity(daemons), Tokens()
        await identity.wait_for_cluster()
        elsewhere.use_secret(await daemons.secret(), identity.cluster)
        with mock.patch("time.time", return_value=time.time() - 400):
            idle, busy = (elsewhere.issue(name, 0) for name in ("root", "alice"))
        with mock.patch("time.time", return_value=time.time() - 200):
            assert elsewhere.caller(busy, None).name
        while not await daemons.exchange_token_expiries(elsewhere.expiries.pack()):
            pass
        await daemons._channels.close()
        return idle, busy

    idle, busy = Login(found["n3"]), Login(found["n3"])
    idle.token, busy.token = asyncio.run(used_elsewhere())
    eventually("it is known there", lambda: busy("kv/range", key=b"app/k") != OLD_LOGIN)
    assert busy.ok("kv/range", key=b"app/k") and idle("kv/range", key=b"app/k") == OLD_LOGIN


def test_a_token_outlives_a_failover_but_not_its_password(world):
    cluster, found = world
    alice = Login(found["n1"], "alice")
    cluster["n1"].kill()
    eventually("n2 is promoted", lambda: cluster["n2"].request("promote")["rc"] == 0)
    alice.gateway = found["n3"]
    alice.ok("kv/put", key=b"app/k")
    Login(found["n2"], "root").ok("auth/user/changepw", name="alice", password="another")
    assert alice("kv/put", key=b"app/k") == OLD_LOGIN
    assert "authentication failed" in alice("auth/authenticate", name="alice", password="secret")
    Login(found["n3"], "alice", "another").ok("kv/put", key=b"app/k")
