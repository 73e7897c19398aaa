"""Tests that a timeout error mentions a failover only if the nodes' current condition codes indicate one."""

from __future__ import annotations

import re
from typing import Any

import pytest

from food.client.discovery import PrimaryFinder
from food.client.errors import OutcomeUnknown
from food.client.failover_hint import NO_NODE_ANSWERS, PRIMARY_AND_ALL_SILENT
from food.client.retry import Request, Requester

pytestmark = pytest.mark.quick


WAITING, BLOCKED = "Waiting", "blocked"


def status(node: str, role: str, code: str, *, silent: str = "", size: int = 2, primary: str = "n1") -> dict[str, Any]:
    members = [
        {"node": name, "voting": True, "answers": name != silent, "role": "primary" if name == primary else "backup"}
        for name in ("n1", "n2", "n3")[:size]
    ]
    return {"node": node, "role": role, "epoch": [1, "s"], "self": {"why_code": code}, "members": members}


SURVIVOR = status("n2", "backup", "awaiting_takeover", silent="n1")
WAITING_PRIMARY = status("n1", "primary", "peer_silent", silent="n2")
ONE_OF_THREE = status("n2", "backup", "in_sync", silent="n1", size=3)


@pytest.mark.parametrize(
    ("statuses", "pattern"),
    [
        ([SURVIVOR], f"{WAITING}.*n2.*n1.*takes over"),
        ([WAITING_PRIMARY], f"{WAITING}.*n1.*n2.*alone"),
        ([ONE_OF_THREE], f"{WAITING}.*n2.*no primary"),
        ([status("n2", "candidate", "in_sync")], f"{WAITING}.*n2.*promoted"),
        ([SURVIVOR, WAITING_PRIMARY], "n2.*n1.*network"),
        ([status("n2", "backup", "peer_silent", silent="n1")], BLOCKED),
        ([status("n2", "backup", "peer_silent_fencing_failed", silent="n1")], BLOCKED),
        ([status("n1", "primary", "peer_silent_fencing_disabled", silent="n2")], BLOCKED),
        ([status("n2", "backup", "in_sync")], ""),  # only the client has lost the primary
        ([ONE_OF_THREE, status("n1", "primary", "primary", size=3)], ""),
        ([ONE_OF_THREE, status("n3", "backup", "in_sync", size=3)], ""),
        ([status("n2", "backup", "unpromoted_blocked", silent="n1", size=3)], ""),
        ([status("n2", "backup", "bootstrap_ready", primary="")], ""),
        ([status("n2", "backup", "a_code_of_a_newer_version", silent="n1")], ""),
        ([{}], ""),
    ],
)
def test_hint_follows_the_codes(statuses: list[dict[str, Any]], pattern: str) -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    for endpoint, one in zip(finder.endpoints, statuses, strict=False):
        finder.on_info(endpoint, one, 0.0)
    hint = finder.explain_timeout(0.1)
    assert re.search(pattern, hint) and bool(hint) == bool(pattern), hint
    assert finder.explain_timeout(5.0) == "", "an old status explains nothing"


def test_silence_is_reported_only_after_unanswered_probes() -> None:
    finder = PrimaryFinder(["a:1"])
    assert finder.probes(0.0) and finder.explain_timeout(0.2) == ""
    assert finder.explain_timeout(5.0) == "", "nobody was asked recently"
    finder.needs_primary = True
    assert finder.probes(5.0) and finder.explain_timeout(5.0) == NO_NODE_ANSWERS
    finder.on_failed("a:1", "the key is refused", 5.0)
    assert finder.explain_timeout(5.0) == ""


@pytest.mark.parametrize("survivor", [SURVIVOR, ONE_OF_THREE, None])
def test_a_primary_that_has_fallen_silent_points_to_a_failover(survivor: dict[str, Any] | None) -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    finder.on_info("a:1", status("n1", "primary", "primary"), 0.0)
    for now in (1.0, 15.8):
        finder.needs_primary = True
        assert finder.probes(now)
    if survivor:
        finder.on_info("b:1", survivor, 15.8)
    assert "was primary" in finder.describe(15.8) and "foodctl status" not in finder.describe(15.8)
    assert finder.explain_timeout(15.8).startswith(WAITING if survivor else PRIMARY_AND_ALL_SILENT)


def test_hint_keeps_an_unknown_outcome_unknown() -> None:
    requester = Requester(PrimaryFinder(["a:1"]))
    requester.session.opened(7)
    requester.submit(Request("w", "put", (b"k", b"v")), 0.0, 5.0)
    requester.frame()
    requester.on_sent("a:1", 0.0)
    requester.finder.on_info("a:1", WAITING_PRIMARY, 4.9)
    outcome = requester.expire(5.0)
    assert outcome and type(outcome.error) is OutcomeUnknown
    assert WAITING in str(outcome.error)
