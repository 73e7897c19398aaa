"""Tests for PrimaryFinder and endpoint parsing, with scripted node replies and explicit timestamps."""

from __future__ import annotations

import pytest

from food.client.discovery import ANNOUNCEMENT_TTL_S, LEARNED_MAX, PrimaryFinder, zmq_address
from food.client.text import printable

pytestmark = pytest.mark.quick


def info(role: str, number: int, **more: object) -> dict[str, object]:
    return {"node": "x", "role": role, "epoch": [number, "s"], **more}


def test_lower_epoch_is_accepted_only_after_higher_one_is_silent() -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    finder.on_info("a:1", info("primary", 5), 10.0)
    finder.on_info("b:1", info("primary", 1), 20.0)
    assert finder.target == "a:1"
    finder.on_info("b:1", info("primary", 1), 20.0 + ANNOUNCEMENT_TTL_S / 2)
    assert finder.target == "a:1"
    finder.on_info("b:1", info("primary", 1), 20.0 + ANNOUNCEMENT_TTL_S)
    assert finder.target == "b:1", "a cluster founded anew starts again at 1"


def test_target_is_stable_if_one_node_has_two_endpoints() -> None:
    finder = PrimaryFinder(["a:1", "/a"])
    finder.on_info("/a", info("primary", 5), 1.0)
    version = finder.version
    for step in range(10):
        finder.on_info("a:1", info("primary", 5), 1.0 + step / 10)
        finder.on_info("/a", info("primary", 5), 1.0 + step / 10)
    assert (finder.target, finder.version) == ("/a", version)


def test_unix_socket_replaces_tcp_to_the_same_primary_without_resending() -> None:
    finder = PrimaryFinder(["/a", "a:1"])
    finder.on_info("a:1", info("primary", 5), 1.0)
    version = finder.version
    finder.on_info("/a", info("primary", 5), 1.01)
    assert (finder.target, finder.version) == ("/a", version)


def test_redirect_to_the_own_node_leads_to_its_unix_socket() -> None:
    finder = PrimaryFinder(["/a", "b:1"])
    finder.on_info("/a", info("backup", 1, node="n1", members=[{"node": "n1", "endpoint": "a:1"}]), 1.0)
    finder.on_info("b:1", info("primary", 1, node="n2"), 1.0)
    finder.on_refused("b:1", "a:1", "not I", 9.0)
    assert (finder.target, finder.learned) == ("/a", {})


def test_hint_resolves_to_endpoint_known_to_work() -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    finder.on_info("b:1", info("backup", 1, node="n2"), 1.0)
    finder.on_info("a:1", info("backup", 1, primary={"node": "n2", "endpoint": "10.0.0.2:1"}), 9.0)
    assert (finder.target, finder.learned) == ("b:1", {})


def test_circular_redirects_are_rate_limited() -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    turns = 0
    for step in range(1000):
        now = 1.0 + step / 1000
        asked = finder.target or "a:1"
        version = finder.version
        finder.on_refused(asked, "b:1" if asked == "a:1" else "a:1", "not I", now)
        turns += finder.version - version
    assert turns < 60


def test_client_with_one_endpoint_learns_other_members() -> None:
    """The primary's node may fail without ever giving a hint. The other members are probed only once it is silent."""
    members = [{"node": f"n{n}", "store": f"s{n}", "endpoint": f"n{n}:1"} for n in (1, 2, 3)] + [{"node": "n4"}]
    local = "/run/food/food/client.sock"
    finder = PrimaryFinder([local])
    for now in range(1, 5):
        finder.needs_primary = True
        assert finder.probes(float(now)) == [local]
        finder.on_info(local, info("primary", 1, node="n1", members=members), float(now))
    for soon in (5.0, 5.12):
        finder.needs_primary = True
        assert finder.probes(soon) == [local]
    finder.needs_primary = True
    assert finder.probes(5.24) == [local, "n2:1", "n3:1"]


def test_one_late_reply_does_not_trigger_probing_all_members() -> None:
    """The configured node is a backup whose hint points to a responsive primary."""
    members = [{"node": f"n{n}", "store": f"s{n}", "endpoint": f"n{n}:1"} for n in (1, 2, 3)]
    finder = PrimaryFinder(["n1:1"])
    assert finder.probes(1.0) == ["n1:1"]
    finder.on_info(
        "n1:1", info("backup", 1, node="n1", members=members, primary={"node": "n2", "endpoint": "n2:1"}), 1.0
    )
    assert finder.target == "n2:1"
    finder.on_served(0.01)
    finder.needs_primary = True
    assert finder.probes(3600.0) == ["n1:1", "n2:1"]


def test_client_with_rare_short_requests_learns_other_members() -> None:
    members = [{"node": f"n{n}", "store": f"s{n}", "endpoint": f"n{n}:1"} for n in (1, 2)]
    finder = PrimaryFinder(["n1:1"])
    finder.on_info("n1:1", info("primary", 1, node="n1", members=members), 1.0)
    finder.needs_primary = True
    assert finder.probes(10.0) == ["n1:1"]
    finder.needs_primary = True
    assert finder.probes(12.0) == ["n1:1", "n2:1"]
    finder.on_info("n2:1", info("primary", 2, node="n2", members=members), 12.0)
    assert finder.others == ["n2:1"], "other threads begin with the named node, too"


def test_hints_are_bounded_and_checked() -> None:
    finder = PrimaryFinder(["a:1"])
    for hint in (None, 7, "", "nonsense", "x" * 1000 + ":1", *[f"h{n}:1" for n in range(100)]):
        finder.on_refused("a:1", hint, "not I", 1.0)
    assert len(finder.learned) == LEARNED_MAX
    strange: object
    for strange in (None, [], {}, {"role": "primary"}, {"role": "primary", "epoch": "x"}, {"role": 7, "primary": 8}):
        finder.on_info("a:1", strange, 1.0)
    assert "h99:1" in finder.learned


def test_an_error_points_to_the_status_only_if_a_node_says_that_it_is_primary() -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    finder.on_info("a:1", info("backup", 1), 0.0)
    assert "foodctl status" not in finder.describe(0.0)
    finder.on_info("b:1", info("primary", 1), 0.0)
    assert "foodctl status" in finder.describe(0.0)


def test_the_age_of_a_failure_does_not_run_into_its_remedy() -> None:
    finder = PrimaryFinder(["a:1"])
    finder.on_failed("a:1", "check the port", 0.0)
    assert "2.0 s" in finder.describe(2.0) and finder.describe(2.0).endswith("check the port")


def test_server_texts_are_truncated_and_escaped() -> None:
    finder = PrimaryFinder(["a:1", "b:1"])
    deep: list[object] = []
    for _ in range(2_000):
        deep = [deep]
    finder.on_info("a:1", {"role": deep, "node": "n" * 10_000, "primary": {"endpoint": "*:1", "node": deep}}, 0.0)
    finder.on_info("b:1", {"role": "r" * 10_000, "node": "n" * 10_000}, 0.0)
    assert not finder.learned
    assert len(finder.describe(0.0)) < 200
    assert printable({"text": deep}) == "{'text': [[...]]}"
    assert printable("red \x1b[31m\nline") == "red \\x1b[31m\\nline"
    assert len(printable("x" * 10_000)) == 498


# --- Endpoints ---


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        ("n1:10001", "tcp://n1:10001"),
        ("tcp://10.0.0.1:1", "tcp://10.0.0.1:1"),
        ("[::1]:65535", "tcp://[::1]:65535"),
        ("[fe80::1%eth0]:1", "tcp://[fe80::1%eth0]:1"),
        ("a-b_c.d:1", "tcp://a-b_c.d:1"),
        ("/run/food/food/client.sock", "ipc:///run/food/food/client.sock"),
        ("ipc:///x", "ipc:///x"),
    ],
)
def test_an_endpoint_has_several_forms(endpoint: str, expected: str) -> None:
    assert zmq_address(endpoint) == expected


NO_HOSTS = ("a b", "*", "-a", "ä", "_", "a\0b", "[x]", "[::1", "[]", "::1", "[::1% x]", "a:b", "\udcff")


@pytest.mark.parametrize(
    "endpoint",
    [
        *("", "n1", "n1:", ":1", "n1:0", "n1:65536", "n1:x", "n1:²", "run/food", "n1:" + "9" * 5_000),
        *("/" + "x" * 107, "/a\0b", "/\udcff", *(f"{host}:1" for host in NO_HOSTS)),
    ],
    ids=lambda endpoint: ascii(endpoint)[:20],
)
def test_a_malformed_endpoint_is_refused_with_the_right_form(endpoint: str) -> None:
    with pytest.raises(ValueError, match="host:port"):
        PrimaryFinder([endpoint])
