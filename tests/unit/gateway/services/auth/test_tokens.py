"""Tests for tokens: every gateway of the cluster accepts one until it expires, and none accepts an invalid one."""

import asyncio
from random import Random
from types import SimpleNamespace

from support.etcd_requests import renew_once
from support.long import size

from food.gateway.backend.caller import CALLER, NOBODY, Caller
from food.gateway.backend.identity import Identity
from food.gateway.memory.streams import StreamMemory
from food.gateway.services.auth import tokens
from food.gateway.services.auth.tokens import INVALID, STEP_S, TOKEN_S, Tokens
from food.gateway.services.leases import Leases
from food.shared.wire import credentials, token_expiry
from food.shared.wire.token_expiry import TokenExpiries


def gateway(secret=b"secret", cluster="c"):
    made = Tokens()
    made.use_secret(secret, cluster)
    return made


def test_token_identifies_its_user_until_expiry(monkeypatch):
    monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: 1_000))
    token, other = gateway().issue("é" * 64, 7), gateway()
    assert other.caller(token, "certificate") == other.caller(f"Bearer {token}", None)
    for name in ("a", "ab", "abc"):  # a WebSocket subprotocol cannot contain "="
        assert other.caller(gateway().issue(name, 7).rstrip("="), None).credential == credentials.for_user(name, 7)
    assert other.caller(token, None) == Caller(credentials.for_user("é" * 64, 7), "é" * 64)
    monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: 1_000 + TOKEN_S + STEP_S))
    assert other.caller(token, "certificate") == INVALID._replace(expired=credentials.for_user("é" * 64, 7))


def test_a_token_stays_valid_after_it_has_left_the_bounded_cache(monkeypatch):
    monkeypatch.setattr(tokens, "KNOWN_MAX", 2)
    made, names = gateway(), ["a", "b", "c"]
    issued = [made.issue(name, 1) for name in names]
    assert [made.caller(token, None).credential for token in issued * 2] == [
        credentials.for_user(name, 1) for name in names * 2
    ]
    assert len(made._known) <= 2


def test_use_at_any_gateway_extends_a_token_and_no_restart_revives_one(monkeypatch):
    r, clock = Random(1), SimpleNamespace(time=lambda: now)
    monkeypatch.setattr(tokens, "time", clock)
    now, gateways, daemons = 1_000, [gateway() for _ in range(3)], [TokenExpiries() for _ in range(3)]
    used = {}  # when each token was last accepted
    for _ in range(size(300, 1_000, 1_000)):
        now += r.choice([1, 5, 20])
        if r.random() < 0.1 or not used:
            used[r.choice(gateways).issue("alice", 7)] = now
        token = r.choice([*used][-8:])
        if r.choice(gateways).caller(token, None).name:
            assert now < used[token] + TOKEN_S + STEP_S
            used[token] = now
        else:
            assert now >= used[token] + TOKEN_S
        for _ in range(2):
            for one in gateways:
                for daemon in daemons:
                    daemon.merge(one.expiries.pack(), now)
                    one.expiries.merge(daemon.pack(), now)
        if r.random() < 0.1:  # a node restarts, and its gateway fetches the expiries before it serves
            at = r.randrange(3)
            gateways[at], daemons[at] = gateway(), TokenExpiries()
            gateways[at].expiries.merge(daemons[at - 1].pack(), now)


def test_expiry_table_is_bounded_and_ignores_invalid_input(monkeypatch):
    monkeypatch.setattr(token_expiry, "TOKENS_MAX", 2)
    table = TokenExpiries({b"%012d" % end: end for end in (5, 30, 10, 20)})
    for other in (None, b"cut off", [1], "x" * 20):
        table.merge(other, 7)
    assert sorted(table.values()) == [20, 30]


def test_altered_or_foreign_tokens_are_invalid():
    own = gateway()
    token = own.issue("alice", 7)
    changed = [token[:at] + "AB"[token[at] == "A"] + token[at + 1 :] for at in range(len(token) - 4)]
    assert {own.caller(one, None) for one in (*changed, token[:-4], "é", "=", "A" * 10_000)} == {INVALID}
    assert {one.caller(token, None) for one in (gateway(b"another"), gateway(cluster="d"), gateway(b""))} == {INVALID}
    assert own.caller(token, None).name == "alice"
    own.use_secret(b"changed", "c")
    assert own.caller(token, None) == INVALID


def test_without_a_token_the_certificate_names_the_user():
    assert [gateway().caller("", name) for name in ("alice", None)] == [
        Caller(credentials.for_user("alice"), "alice"),
        NOBODY,
    ]
    assert gateway().caller("", "x" * 129).credential == credentials.NOBODY


def test_an_expired_token_renews_a_lease_as_its_user_and_does_nothing_else(monkeypatch):
    asked_as = []

    async def ask(*request):
        asked_as.append(CALLER.get().credential)
        return 1_000

    async def calls(caller):
        leases = Leases(SimpleNamespace(query=ask, execute=ask), Identity(None), StreamMemory(1 << 30))
        CALLER.set(caller)
        assert (await renew_once(leases, 1))["ID"] == 1
        await leases.revoke({"ID": 1})

    own = gateway()
    monkeypatch.setattr(tokens, "TOKEN_S", -1 - STEP_S)
    for token in (own.issue("alice", 7), gateway(b"another").issue("alice", 7)):
        asyncio.run(calls(own.caller(token, None)))
    assert asked_as == [credentials.for_user("alice", 7), *[INVALID.credential] * 3]
