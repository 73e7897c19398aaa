"""Tokens: every gateway of the cluster takes one until its end, and none takes another."""

from types import SimpleNamespace

from food.gateway import tokens
from food.gateway.asker import NOBODY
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
    assert other.asker(token, None) == (claims.of_user("é" * 64, 7), "é" * 64)
    monkeypatch.setattr(tokens, "time", SimpleNamespace(time=lambda: 1_000 + TOKEN_S))
    assert other.asker(token, "certificate") == INVALID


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
    assert [gateway().asker("", name) for name in ("alice", None)] == [(claims.of_user("alice"), "alice"), NOBODY]
    assert gateway().asker("", "x" * 129).claim == claims.NOBODY
