"""What `foodctl check` makes of a status."""

from __future__ import annotations

from typing import Any

import pytest

from food.client.status import Status
from food.foodctl.health import CRITICAL, OK, UNKNOWN, WARNING, judge, summary
from food.foodctl.status_text import describe

A, B = "a:1", "b:1"


def member(node: str, **more: Any) -> dict[str, Any]:
    return {"node": node, "store": node, "voting": True, "answers": True, "lag": 0, "state": "in sync", **more}


def primary(*members: dict[str, Any], **own: Any) -> Status:
    return Status(A, {A: {"node": "n1", "role": "primary", "members": list(members), "self": own}})


ITSELF = member("n1", state="primary")
AWAY = member("n2", voting=False, away=True, state="away, no answer for 9 s")
LEARNER = member("n3", voting=False, state="learner, in sync")


@pytest.mark.parametrize(
    ("status", "level", "text"),
    [
        (primary(ITSELF, member("n2")), OK, "n1 is primary, 2 of 2 in sync"),
        (primary(ITSELF, member("n2"), LEARNER), OK, "n1 is primary, 2 of 2 in sync"),
        (
            primary(ITSELF, member("n2", state="catching up")),
            WARNING,
            "n1 is primary, 1 of 2 in sync; n2: catching up",
        ),
        (
            primary(ITSELF, AWAY),
            WARNING,
            "n1 is primary, 1 of 2 in sync, ALONE: on one disk only; n2: away, no answer for 9 s",
        ),
        (primary(ITSELF, no_space="no space: x"), CRITICAL, "n1 is primary, 1 of 1 in sync; n1: no space: x"),
        (Status(None, {A: {"node": "n1", "self": {"why": "isolated"}}}), CRITICAL, "nobody is primary; n1: isolated"),
        (Status(None, {A: None, B: None}), CRITICAL, "no node answers: a:1, b:1"),
        (Status(None, {A: None}, {A: "it wants a key"}), UNKNOWN, "a:1: it wants a key"),
    ],
)
def test_each_status_has_its_level(status: Status, level: int, text: str) -> None:
    assert judge(status)[:2] == (level, text)


def test_a_silent_node_is_not_listed_with_its_last_words() -> None:
    """An older daemon still reports them."""
    fenced = member("n1", answers=False, role="primary", score=1000, since_s=50, last=7, state="no answer for 9 s")
    status = Status(
        None, {A: {"node": "n2", "role": "backup", "members": [fenced, member("n2")], "self": {"store": "n2"}}}
    )
    assert [row["role"] for row in summary(status)["members"]] == [None, "backup"]
    assert "n1 ? ? 7 0 none ? no answer for 9 s" in " ".join(describe(status).split())
