"""Tests for the output of `foodctl status`."""

import json
import re
from typing import Any

import pytest

from food import __version__
from food.client.status import Status
from food.foodctl.health.status_text import describe
from food.foodctl.interface import as_json

NODES, NOBODY = 3, "127.0.0.1:1"


def test_status_shows_every_member(foodctl, cluster):
    status = foodctl("status")
    assert status.code == 0
    headline, *table = status.out.splitlines()
    assert headline.startswith("n1 ") and "primary, epoch 1" in headline and cluster.endpoints[0] in headline
    assert table == [
        "",
        "NODE  ROLE     EPOCH  POSITION  LAG  SCORE  SINCE  STATE",
        "n1    primary  1      0         0    100    12 s   in sync",
        "n2    backup   1      0         0    99     12 s   in sync",
        "n3    backup   1      0         0    98     12 s   in sync",
    ]
    found = foodctl("status", "--output", "json").json()
    assert found["leader"] == cluster.endpoints[0]
    assert found["answers"][cluster.endpoints[1]]["role"] == "backup"


def test_status_without_a_primary(foodctl, cluster):
    cluster.primary = None
    status = foodctl("status", code=1)
    assert "crm_mon" in status.out.splitlines()[0] and "n3    backup" in status.out


def test_status_of_nodes_that_do_not_answer(foodctl, cluster):
    cluster.stopped.add(2)
    assert cluster.endpoints[2] in foodctl("status", code=0).out.splitlines()[-1]
    assert NOBODY in foodctl("--endpoints", NOBODY, "status", code=3).err


def test_status_is_one_json_document_even_if_nobody_answers(foodctl):
    result = foodctl("--endpoints", NOBODY, "--output", "json", "status")
    found = result.json()
    assert (result.code, found["primary"], found["healthy"]) == (3, None, False)
    assert NOBODY in found["error"]


def test_status_names_an_old_primary(foodctl, cluster):
    cluster.claims[0] = 1
    cluster.promote(1)
    headline = foodctl("status").out.splitlines()[0]
    assert headline.startswith("n2 ") and "primary, epoch 2" in headline and "n1" in headline


@pytest.mark.parametrize(
    "answer",
    [
        {},
        {"members": 7},
        {"members": [7, {}]},
        {"node": 7, "epoch": "x", "last": [], "role": None, "cluster": 1},
        {"epoch": True, "last": [0, True]},
        {"members": [{"node": "n", "since_s": since_s} for since_s in (float("nan"), float("inf"), -(2**63))]},
        {"self": {"refused": {"a": 1, b"b": None}, "no_space": b"x", "store": [1]}},
        {"node": "\x1b[31m", "role": "\n", "members": [{"node": "\0", "lag": "\r", "score": "\x7f"}]},
    ],
)
def test_status_survives_any_answer(answer: dict[str, Any]) -> None:
    shown = describe(Status("a:1", {"a:1": answer, "b:1": {"role": "primary", **answer}}))
    assert all(c.isprintable() or c == "\n" for c in shown)
    assert json.loads(json.dumps(as_json({"a:1": answer})))
    assert describe(Status(None, {"a:1": answer, "b:1": None}))
    assert describe(Status("a:1", {"a:1": answer, "b:1": {"role": "primary"}}))


def test_status_shows_what_is_wrong():
    members = [
        {"node": "n1", "voting": True, "role": "primary", "epoch": 3, "last": 9, "lag": 0, "score": 1000},
        {"node": "n2", "voting": False, "role": None, "score": None, "state": "never answered this process"},
        {"node": "n3", "role": "backup", "epoch": 3, "last": 4, "lag": 5, "score": 5, "since_s": 9000, "state": "x"},
    ]
    answer = {"node": "n1", "role": "primary", "epoch": [3, "s"], "revision": 8, "members": members, "cluster": "c"}
    text = describe(Status("a:1", {"a:1": answer, "b:1": {"node": "n4", "cluster": "d", "role": "backup"}}))
    *table, warning = text.splitlines()[2:]
    assert "c, d" in warning
    assert table == [
        "NODE  ROLE     EPOCH  POSITION  LAG  SCORE  SINCE  STATE",
        "n1    primary  3      9         0    1000   ?      ?",
        "n2    ?        ?      ?         ?    none   ?      never answered this process (no vote)",
        "n3    backup   3      4         5    5      2 h    x",
        "n4    backup   ?      ?         ?    none   ?      ?",
        "",
    ]


@pytest.mark.parametrize(("since_s", "shown"), [(119, "119 s"), (120, "2 min"), (7200, "2 h"), (2 * 86400, "2 d")])
def test_a_duration_is_shown_in_the_largest_unit_of_which_it_has_two(since_s, shown):
    answer = {"node": "n1", "role": "primary", "members": [{"node": "n1", "since_s": since_s}]}
    assert f"  {shown}  " in describe(Status("a:1", {"a:1": answer}))


def test_status_names_the_versions_if_they_differ():
    new, old = ({"self": {"version": version}} for version in ("1.1.0+new", "1.0.0"))
    status = Status(None, {"a:1": {"node": "n2", **new}, "b:1": {"node": "n1", **new}, "c:1": {"node": "n3", **old}})
    assert re.search(r"n1, n2\W+1\.1\.0\+new.*n3", describe(status))
    assert "1.1.0" not in describe(Status(None, {"a:1": {"node": "n1", **new}, "b:1": {"node": "n2", **new}}))


@pytest.mark.parametrize("versions", [("1.9.0", "1.10.0"), ("1.10.0", "1.9.0")])
def test_status_lists_the_versions_in_the_order_of_their_nodes(versions):
    answers = {f"{n}:1": {"node": f"n{n}", "self": {"version": version}} for n, version in enumerate(versions, 1)}
    assert "n1: {}; n2: {}.".format(*versions) in describe(Status(None, answers))


def test_status_shows_the_last_check_of_each_node_that_has_a_scrubber():
    own = {"n2": {"damage_findings": 0}, "n1": {"damage_findings": 0, "scrubbed_s_ago": 7200}, "n3": {}}
    text = describe(Status(None, {f"{name}:1": {"node": name, "self": fields} for name, fields in own.items()}))
    assert "n1 2 h ago, n2 not yet." in text


@pytest.mark.parametrize("running", [__version__, "0.0.1", None])
@pytest.mark.parametrize("endpoint", ["/run/food/food/client.sock", "10.0.0.1:10001"])
def test_the_installed_version_is_named_only_if_the_local_daemon_runs_another(endpoint, running):
    text = describe(Status(None, {endpoint: {"node": "n1", "self": {"version": running}}}))
    is_outdated = endpoint.startswith("/") and running != __version__
    assert (__version__ in text) == is_outdated
    assert ("0.0.1" in text) == (is_outdated and running is not None)


def test_each_count_of_refused_connections_stands_with_its_reason():
    node = {"node": "n1", "self": {"refused": {"no key, or hung up": 5, "made for another key": 152}}}
    assert "152 (made for another key), 5 (no key, or hung up)" in describe(Status(None, {"a:1": node}))
