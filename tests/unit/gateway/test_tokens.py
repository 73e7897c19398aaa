"""Tokens: every gateway of the cluster takes one until its end, and none takes another."""

import asyncio
from types import SimpleNamespace

from food.gateway import tokens
from food.gateway.asker import ASKER, NOBODY, Asker
from food.gateway.leases import Leases
from food.gateway.tokens import INVALID, TOKEN_S, Tokens
from food.shared import claims


def gateway(secret=b"secret", cluster="c"):
    made = Tokens()
    made.use_secret(secret, cluster)
    return made


def test_a_token_names_its_user_until_its_end(monkeypatch):
    monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: 1_000))
    token, other = gateway().issue("é" * 64, 7), gateway()
    assert other.asker(token, "certificate") == other.asker(f"Bearer {token}", None)
    assert other.asker(token, None) == (claims.of_user("é" * 64, 7), "é" * 64, b"")
    monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: 1_000 + TOKEN_S))
    assert other.asker(token, "certificate") == INVALID._replace(expired=claims.of_user("é" * 64, 7))


def test_no_other_token_counts():
    own = gateway()
    token = own.issue("alice", 7)
    changed = [token[:at] + "AB"[token[at] == "A"] + token[at + 1 :] for at in range(len(token) - 4)]
    assert {own.asker(one, None) for one in (*changed, token[:-4], "é", "=", "A" * 10_000)} == {INVALID}
    assert {one.asker(token, None) for one in (gateway(b"another"), gateway(cluster="d"), gateway(b""))} == {INVALID}
    assert own.asker(token, None).name == "alice"
    own.use_secret(b"changed", "c")
    assert own.asker(token, None) == INVALID


def test_without_a_token_the_certificate_names_the_user():
    assert [gateway().asker("", name) for name in ("alice", None)] == [Asker(claims.of_user("alice"), "alice"), NOBODY]
    assert gateway().asker("", "x" * 129).claim == claims.NOBODY


def test_an_expired_token_renews_a_lease_as_its_user_and_does_nothing_else(monkeypatch):
    asked_as = []

    async def ask(*request):
        asked_as.append(ASKER.get().claim)
        return 1_000

    async def calls(asker):
        async def requests():
            yield {"ID": 1}

        leases = Leases(SimpleNamespace(read=ask, write=ask), SimpleNamespace(header=lambda *_: {}))
        ASKER.set(asker)
        assert [answer["ID"] async for answer in leases.keep_alive(requests())] == [1]
        await leases.revoke({"ID": 1})

    own = gateway()
    monkeypatch.setattr(tokens, "TOKEN_S", -1)
    for token in (own.issue("alice", 7), gateway(b"another").issue("alice", 7)):
        asyncio.run(calls(own.asker(token, None)))
    assert asked_as == [claims.of_user("alice", 7), *[INVALID.claim] * 3]
