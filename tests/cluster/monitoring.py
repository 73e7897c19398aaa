"""Waits for what `foodctl check` and `foodctl status` report on a lab node."""

from __future__ import annotations

import json
from typing import Any

from cluster.operations import Cluster

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import LEVEL_NAMES


def wait_check(cluster: Cluster, node: str, level: int, *values: str, cause: Code | None = None) -> dict[str, Any]:
    """Wait until `foodctl check` has this level, names these values and finds this cause. Return its JSON output."""
    result: dict[str, Any] = {}

    def matches() -> bool:
        nonlocal result
        done = cluster.foodctl("check", "--output=json", "--timeout=2", node=node)
        previous, result = result, done.json()
        if result["text"] != previous.get("text"):
            print(f"{node}: {result['level']}: {result['text']}")
        has_cause = cause is None or str(cause) in result.get("causes", ())
        return done.code == level and has_cause and all(value in result["text"] for value in values)

    cluster.wait(matches, f"{LEVEL_NAMES[level]} from foodctl check on {node}")
    return result


def conditions(cluster: Cluster, node: str, code: Code) -> list[str]:
    """Return the texts of the conditions with this code that `foodctl status` shows on a node."""
    done = cluster.foodctl("status", "--output=json", node=node)
    return [one["text"] for one in json.loads(done.out or "{}").get("conditions", ()) if one["code"] == str(code)]


def wait_condition(cluster: Cluster, node: str, code: Code, value: str = "") -> str:
    """Wait until `foodctl status` shows a condition with this code that names `value`, and return its text."""
    found: list[str] = []

    def is_shown() -> bool:
        found.extend(text for text in conditions(cluster, node, code) if value in text)
        return bool(found)

    cluster.wait(is_shown, f"{code} from foodctl status on {node}")
    return found[0]
