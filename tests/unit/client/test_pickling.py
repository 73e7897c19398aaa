"""Every exception and result of the client survives pickling, as between the processes of a pool, and copying."""

from __future__ import annotations

import copy
import inspect
import pickle

import pytest

from food import Delete, FoodError, Get, Put, absent
from food.client import errors

ERRORS = [kind for _, kind in inspect.getmembers(errors, inspect.isclass) if issubclass(kind, FoodError)]
COPIERS = [copy.copy, copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))]


def described(value):
    """Return a value's type, attributes and parts, recursively. `==` ignores the attributes of a tuple or list."""
    if isinstance(value, dict):
        return {name: described(part) for name, part in value.items()}
    parts = value.args if isinstance(value, Exception) else value if isinstance(value, tuple | list) else None
    return type(value), value if parts is None else [*map(described, parts)], described_attributes(value)


def described_attributes(value):
    return described(vars(value)) if isinstance(value, Exception | tuple | list) and hasattr(value, "__dict__") else {}


@pytest.mark.parametrize("kind", ERRORS, ids=lambda kind: kind.__name__)
def test_error_keeps_its_type_text_and_attributes(kind):
    count = len(inspect.signature(kind).parameters) if inspect.isfunction(kind.__init__) else 1
    error = kind("text", *range(7, 6 + count))
    error.code, error.reason, error.detail = "code", "reason", "detail"
    error.add_note("note")
    for copier in COPIERS:
        assert described(copier(error)) == described(error) and str(copier(error)) == "text"


def test_results_keep_their_type_and_attributes(client):
    client.put("a/1", "v")
    client.put("a/2", "v", lease=(lease := client.grant(60)))
    status = client.status()
    assert status.primary and status.conditions == {}  # this fills its cache
    operations = [Get("a/", prefix=True), Get("a/1"), Put("b", "v"), Delete("c")]
    results = [
        *(client.get("a/1"), client.range("a/"), client.snapshot("a/"), [*client.items("a/")], client.users()),
        *(client.txn([absent("c")], operations), client.changes("a/", after=0), client.lease_info(lease)),
        *([*client.export().items], status, status.nodes, status.primary.members, absent("c"), operations),
    ]
    results[5].answers[0].next = b"a/3"
    for copier in COPIERS:
        assert [described(copier(result)) for result in results] == [*map(described, results)]
