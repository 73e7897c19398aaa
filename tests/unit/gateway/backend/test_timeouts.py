"""How long the gateway waits for the outcome of a write."""

import asyncio

import pytest

from food.gateway.backend import daemons
from food.gateway.backend.daemons import DELETION_TIMEOUT_S, TIMEOUT_S, Daemons

RANGE, PUT = ["del", b"a", b"b"], ["put", b"k", b"", 0]


class TimeoutEcho:
    def __init__(self, settings):
        pass

    async def run(self, request, timeout_s):
        return timeout_s


@pytest.mark.parametrize(
    ("then", "otherwise", "timeout_s"),
    [
        ([RANGE], [], DELETION_TIMEOUT_S),
        ([PUT], [["del", b"a", None]], DELETION_TIMEOUT_S),
        ([["del", b"a", b"a\0"]], [], TIMEOUT_S),
        ([["del", b"a"]], [], TIMEOUT_S),
        ([RANGE, PUT], [], TIMEOUT_S),
    ],
)
def test_only_a_deletion_that_may_be_large_gets_more_time(then, otherwise, timeout_s, monkeypatch, tmp_path):
    monkeypatch.setattr(daemons, "FastChannel", TimeoutEcho)
    assert asyncio.run(Daemons([str(tmp_path / "client.sock")]).write("txn", [], then, otherwise)) == timeout_s
