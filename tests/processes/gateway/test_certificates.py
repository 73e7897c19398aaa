"""Certificates from the cluster's own CA: each has exactly its user's rights, on every call and by every protocol."""

import http.client
import os
from collections import Counter
from contextlib import ExitStack, closing
from itertools import product
from random import Random

import pytest
from processes.gateway.call_outcomes import METHODS
from processes.gateway.tls_calls import GRPC, JSON, WEBSOCKET, Call, protocols_of
from support.credentials import authority_of, foodctl_on, gateway_options, tls_context, write_files
from support.daemons import Cluster, promote_best, report, serving
from support.gateways import Gateway
from support.long import SEED, size
from support.marks import only_long
from support.older_versions import PREVIOUS, install, source_tree
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually

from food import Client
from food.client.retry import Request
from food.client.users import KINDS, prefix_range_end
from food.gateway.proto.errors import PERMISSION_DENIED, UNAVAILABLE
from food.shared.security import passwords
from food.shared.security.authority import Authority

PORT = 21_750
ROUNDS = size(2, 8, 40)  # four cover each call and certificate, with and without a token and authentication
READ, WRITE, ROOT, USER, ANYBODY = "read", "write", "root", "any user", "anybody"  # what a call needs
LEASES = {b"a/": 1, b"b/": 2}  # each has one key with that prefix
EMPTY_LEASE = 3
PASSWORD = "secret"


def calls(prefix, user):
    """Return each method's request, and what it needs according to the handbook. Some name the `user`."""
    key, lease, keys = {"key": prefix + b"k"}, {"ID": LEASES[prefix]}, {"key": prefix, "range_end": prefix + b"~"}
    lock = {"name": prefix + b"lock", "lease": EMPTY_LEASE}
    leader = {"leader": {"name": prefix + b"e", "key": prefix + b"e/1", "rev": 1}}
    spare = dict.fromkeys(("name", "role", "user"), "spare") | {"perm": {"key": b"x"}, "options": {"no_password": True}}
    for_root = "Hash", "HashKV", "Defragment", "Snapshot"
    return {
        **{
            name: ({field: spare[field] for field in spare.keys() & method.request.by_name.keys()}, ROOT)
            for name, (_, method) in METHODS.items()
            if name.startswith("Auth/")
        },
        **{f"Maintenance/{name}": ({}, ROOT) for name in for_root},
        **dict.fromkeys(("Cluster/MemberList", "Maintenance/Status", "Maintenance/Alarm"), ({}, USER)),
        **dict.fromkeys(("Health/Check", "Health/Watch"), ({}, ANYBODY)),
        "Auth/AuthStatus": ({}, USER),
        "Auth/Authenticate": ({"name": user, "password": PASSWORD}, ("is", user)),
        "Auth/UserGet": ({"name": user}, ("is or root", user)),
        "Auth/RoleGet": ({"role": user}, ("is or root", user)),
        "KV/Range": (key | {"serializable": user == "app"}, (READ, prefix)),
        "KV/RangeStream": (keys, (READ, prefix)),
        "KV/Put": (key, (WRITE, prefix)),
        "KV/DeleteRange": (key if user == "app" else keys, (WRITE, prefix)),
        "KV/Txn": ({"compare": [key], "success": [{"request_put": key}]}, (WRITE, prefix)),
        "KV/Compact": ({"revision": 1}, ROOT),
        "Watch/Watch": ({"create_request": keys}, (READ, prefix)),
        "Lease/LeaseGrant": ({"ID": EMPTY_LEASE, "TTL": HOUR_S}, USER),
        "Lease/LeaseRevoke": (lease, (WRITE, prefix)),
        "Lease/LeaseKeepAlive": (lease, (WRITE, prefix)),
        "Lease/LeaseTimeToLive": (lease | {"keys": True}, (READ, prefix)),
        "Lease/LeaseLeases": ({}, (READ, *LEASES)),
        "Lock/Lock": (lock, (WRITE, prefix)),
        "Lock/Unlock": (key, (WRITE, prefix)),
        "Election/Campaign": (lock, (WRITE, prefix)),
        "Election/Proclaim": (leader, (WRITE, prefix)),
        "Election/Resign": (leader, (WRITE, prefix)),
        "Election/Leader": ({"name": prefix + b"e"}, (READ, prefix)),
        "Election/Observe": ({"name": prefix + b"e"}, (READ, prefix)),
    }


def may(user, granted, need):
    """The oracle. `user` has the certificate, or is None, and `granted` has the access of "app" by prefix."""
    if need == ANYBODY or user is None:
        return need == ANYBODY
    match need:
        case "is", name:
            return user == name
        case _ if user == "root" or need == USER:
            return True
        case "is or root", name:
            return user == name
        case right, *prefixes:
            return all(right in granted.get(prefix, "") for prefix in prefixes)
    return False


def is_denial(response):
    return response.get("code") == PERMISSION_DENIED or "PermissionDenied" in response.get("cancel_reason", "")


class Site:
    """A gateway that demands certificates, beside the node n1."""

    def __init__(self, cluster, stack):
        self.node, self.authority, self.stack = cluster["n1"], authority_of(cluster), stack
        del os.environ["FOOD_KEY_FILE"]  # so the socket's client counts as root; the cluster restores the variable
        self.root = stack.enter_context(Client([self.node.socket_path], HANG_TIMEOUT_S))
        self.endpoint = stack.enter_context(closing(Gateway.beside(self.node, *gateway_options(self.node)))).endpoint
        self.contexts, self.keys = {}, {}
        self.issue("unregistered", "root")
        eventually("the gateway is healthy", lambda: self.get("unregistered", "/health") == 200)

    def issue(self, label, user, authority=None):
        issued = (authority or self.authority).issue_user(user)
        self.contexts[label] = tls_context(write_files(self.node.run_dir.parent / label, self.authority, issued))
        self.keys[label] = issued.public_key_hash

    def register(self, label, user):
        self.issue(label, "root")  # the name in a certificate must not matter
        self.root.change_users("add_key", user, self.keys[label])

    def add_user(self, name):
        self.root.change_users("add_user", name, passwords.hash_password(PASSWORD.encode()))
        self.root.change_users("add_role", name)
        self.root.change_users("grant_role", name, name)
        self.register(name, name)

    def grant(self, prefix, kind):
        self.root.change_users("grant", "app", prefix, prefix_range_end(prefix), KINDS.index(kind))

    def fill(self):
        """Create the keys and leases that the calls use, and nothing else."""
        for lease in {*LEASES.values(), EMPTY_LEASE} - {*self.run("r", "leases")}:
            self.run("w", "grant", lease, 1000 * HOUR_S)
        self.run("w", "txn", [], [["del", b"", None]], [])
        puts = [["put", prefix + b"leased", b"", lease] for prefix, lease in LEASES.items()]
        self.run("w", "txn", [], puts + [["put", prefix + b"e/1", b"", 0] for prefix in LEASES], [])

    def run(self, kind, op, *args):
        return self.root._run(Request(kind, op, args))

    def contents(self):
        return self.run("s", "together", ["rows", b"", None, 99, False, 0], ["leases"], ["auth", "status"])

    def get(self, label, path):
        context = self.contexts[label]
        with closing(http.client.HTTPSConnection(self.endpoint, timeout=HANG_TIMEOUT_S, context=context)) as connection:
            try:
                connection.request("GET", path)
                return connection.getresponse().status
            except OSError:
                return 0

    def open(self, label, protocol, name, request):
        return self.stack.enter_context(closing(Call(self.endpoint, self.contexts[label], protocol, name))).send(
            request
        )

    def ask(self, label, protocol, name, request, token=""):
        with closing(Call(self.endpoint, self.contexts[label], protocol, name, token)) as call:
            return call.send(request).receive()

    def is_allowed(self, *call):
        """Return whether a call is allowed. Assert that it changes nothing otherwise, and undo what it changes."""
        before = self.contents()
        response = self.ask(*call)
        assert response.get("code") not in (UNAVAILABLE, 13, 16), (call, response)
        if self.contents() != before:
            assert not is_denial(response), call
            self.fill()
        return not is_denial(response)


@pytest.fixture
def site():
    with serving(1, PORT) as cluster, ExitStack() as stack:
        yield Site(cluster, stack)


def test_no_certificate_gets_more_than_its_users_rights(site):
    rng, seen, granted = Random(SEED), Counter(), {}
    assert {*calls(b"a/", "app")} == {*METHODS}, "a method has no case here"
    site.fill()
    for name, (request, need) in calls(b"a/", "root").items():  # the cluster has never had a user
        assert site.is_allowed("unregistered", rng.choice(protocols_of(name)), name, request) == (need == ANYBODY), name

    for user in ("root", "app", "deleted"):
        site.add_user(user)
    site.root.change_users("grant_role", "deleted", "root")
    site.register("revoked", "root")
    site.root.change_users("enable")
    tokens = [
        site.ask(user, JSON, "Auth/Authenticate", {"name": user, "password": PASSWORD})["token"]
        for user in ("root", "app", "deleted")
    ]
    site.root.change_users("remove_key", "root", site.keys["revoked"])
    site.root.change_users("delete_user", "deleted")
    site.root.change_users("add_user", "deleted", b"")  # a new user of that name does not inherit the certificate
    site.root.change_users("grant_role", "deleted", "root")
    site.issue("foreign", "root", Authority(os.urandom(64), "food"))
    users = {"root": "root", "app": "app", "revoked": None, "deleted": None, "unregistered": None, "foreign": None}

    for turn in range(ROUNDS):
        switch = "disable" if turn % 2 else "enable"
        site.root.change_users(switch)
        for label, user in users.items():
            assert (site.get(label, "/metrics") == 200) == bool(user), label
        for position, (name, label) in enumerate(product(METHODS, users)):
            prefix, protocol = rng.choice([*LEASES]), rng.choice(protocols_of(name))
            if label == "app" and rng.random() < 0.3:
                granted[prefix] = rng.choice(("read", "readwrite"))
                site.grant(prefix, granted[prefix])
            elif label == "app" and prefix in granted and rng.random() < 0.2:
                del granted[prefix]
                site.root.change_users("revoke", "app", prefix, prefix_range_end(prefix))
            has_token = (turn // 2 + position + position // len(users)) % 2
            token = rng.choices([*tokens, "invalid"], [6, 1, 1, 1])[0] if has_token else ""
            request, need = calls(prefix, rng.choice(("app", "root")))[name]
            call = label, protocol, name, request, token
            if label == "foreign":
                with pytest.raises(OSError, match=r"(?i)unknown.ca|reset|closed|pipe|EOF"):
                    site.ask(*call)
                continue
            is_allowed = site.is_allowed(*call)
            assert is_allowed == may(users[label], granted, need), (SEED, switch, call, granted)
            seen[label, is_allowed] += 1
            if name in ("Auth/AuthEnable", "Auth/AuthDisable"):
                site.root.change_users(switch)
    assert seen["app", True] and seen["app", False]
    print(f"{seen.total()} calls, by certificate and whether they were allowed: {dict(seen)}")


def test_a_revocation_ends_open_calls_while_authentication_is_off(site):
    site.fill()
    site.add_user("app")
    site.root.change_users("grant_role", "app", "root")
    site.register("other", "app")
    for number in range(20):  # more than the buffers between the gateway and its client
        site.root.put(f"large/{number}", bytes(1 << 20))
    watch = {"create_request": {"key": b"a/k"}}
    watches = [site.open("app", protocol, "Watch/Watch", watch) for protocol in protocols_of("Watch/Watch")]
    renewals = [site.open("app", protocol, "Lease/LeaseKeepAlive", {"ID": 1}) for protocol in (GRPC, WEBSOCKET)]
    observer = site.open("app", GRPC, "Election/Observe", {"name": b"a/e"})
    downloads = [site.open("app", GRPC, "Maintenance/Snapshot", {})]
    downloads.append(site.open("app", GRPC, "KV/RangeStream", {"key": b"large/", "range_end": b"large0"}))
    bystander = site.open("other", GRPC, "Watch/Watch", watch)
    for call in (*watches, *renewals, observer, *downloads, bystander):
        assert "code" not in (response := call.receive()) and not is_denial(response)
    waiter = site.open("app", GRPC, "Lock/Lock", {"name": b"a/e", "lease": EMPTY_LEASE})
    eventually("the waiter's key", lambda: site.root.get("a/e/3"))

    foodctl_on(site.node, "user", "revoke-key", "app", site.keys["app"].hex())
    assert is_denial(waiter.receive()) and is_denial(observer.receive())  # although no key has changed
    site.root.put("a/k", "")
    assert bystander.receive()["events"]
    assert all(is_denial(call.receive()) for call in watches)
    assert all(is_denial(call.send({"ID": 1}).receive()) for call in renewals)
    for call in downloads:
        assert any(is_denial(call.receive()) for _ in range(10))


@only_long
def test_certificates_are_refused_while_a_member_runs_the_previous_release(tmp_path):
    """That release would take such a client for anonymous, and allow it everything."""
    cluster = Cluster(3, PORT)
    install(cluster["n2"], source_tree(PREVIOUS, tmp_path / "previous"))
    with cluster, ExitStack() as stack:
        cluster.promote("n2")
        site = Site(cluster, stack)
        for name, (request, _) in calls(b"a/", "root").items():
            response = site.ask("unregistered", GRPC, name, request)
            assert response["code"] == UNAVAILABLE and "upgrade" in response["message"], name
        adding = "user", "add", "app", "--readwrite", "a/", "--credentials", tmp_path / "app"
        assert "upgrade" in foodctl_on(site.node, *adding, code=6).err
        assert site.root.users().is_initial and not (tmp_path / "app").exists()

        cluster["n2"].kill()
        cluster["n2"].program, cluster["n2"].environment = None, {}
        cluster["n2"].start()
        promote_best(cluster)
        eventually("the new log version", lambda: report(site.node)["audits"])
        foodctl_on(site.node, *adding)
        site.contexts["app"] = tls_context(tmp_path / "app")
        eventually("a write", lambda: "header" in site.ask("app", GRPC, "KV/Put", {"key": b"a/k"}))
