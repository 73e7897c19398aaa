"""Tests for parsing Corosync's node list, and for resolving its host names."""

from __future__ import annotations

import re

import pytest

from food.guardian.controllers.corosync import (
    READ_AGAIN_S,
    RESOLVE_INTERVAL_S,
    check_addresses,
    parse_nodes,
)
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import Instance


def node_list(*addresses: str, local: int = 0) -> str:
    lines = [f"nodelist.local_node_pos (u32) = {local}"]
    for number, address in enumerate(addresses):
        lines.append(f"nodelist.node.{number}.name (str) = n{number}")
        lines.append(f"nodelist.node.{number}.ring0_addr (str) = {address}")
    return "\n".join(lines)


def run(reconciler: Reconciler, now: float, nodes: str, names: dict[str, str]) -> list[str]:
    """Run the jobs that are due, and return their descriptions."""
    done = []
    while (job := reconciler.next_job(now)) is not None:
        done.append(repr(job)[4:-1])
        address = names.get(job.name, "")
        reconciler.on_job_done(
            job, 0, nodes if job.kind == "list_nodes" else f"{address} STREAM\n" if address else "", "", now
        )
    return done


def test_odd_lines_are_skipped() -> None:
    odd = "nodelist.node.0.ring0_addr (str) = 10.0.0.1\nnodelist.node.1.name (str) = n2\nrubbish\n = \nnodelist. = 1\n"
    _, nodes = parse_nodes(0, odd)
    assert [(node.name, node.hosts) for node in nodes] == [("", ["10.0.0.1"])]


def test_host_names_are_resolved_one_by_one_and_the_list_is_used_when_all_are() -> None:
    instance = Instance("food")
    reconciler = Reconciler(0.0, 1500, instance)
    names = {"host0": "10.0.0.1"}
    assert run(reconciler, 1.0, node_list("host0", "host1", local=1), names) == [
        "list_nodes",
        "resolve host0",
        "resolve host1",
    ]
    assert (instance.node, reconciler.nodes.addresses) == ("n1", {})
    assert run(reconciler, 2.0, "", names) == [], "not before the list is read again"
    names["host1"] = "fd00::2"
    assert run(reconciler, 6.0, node_list("host0", "host1", local=1), names) == ["list_nodes", "resolve host1"]
    assert reconciler.nodes.addresses == {"n0": "10.0.0.1", "n1": "fd00::2"}
    run(reconciler, 11.0, node_list("host0", "host1", "10.0.0.3", local=1), names)
    assert reconciler.nodes.addresses == {"n0": "10.0.0.1", "n1": "fd00::2", "n2": "10.0.0.3"}


def test_a_start_that_waits_for_a_host_name_reports_it() -> None:
    """Without a reason, the operator is told that the store is large or the disk slow."""
    reconciler = Reconciler(0.0, 1500, Instance("food", "n0"))
    run(reconciler, 1.0, node_list("10.0.0.1", "host1"), {})
    assert "'host1'" in reconciler.outbox.startup_wait_reason
    assert reconciler.decide_kill(60.0)
    assert "'host1'" in reconciler.reason


def test_a_silent_name_server_blocks_nothing() -> None:
    reconciler = Reconciler(0.0, 1500, Instance("food", "n0"))
    listing = reconciler.next_job(0.0)
    assert listing is not None
    reconciler.on_job_done(listing, 0, node_list("host0"), "", 0.0)
    waiting = reconciler.next_job(0.0)
    assert waiting is not None and waiting.kind == "resolve"
    reconciler.request_score(1, 100, "in sync", False, 0.1)
    job = reconciler.next_job(0.1)
    assert job is not None and job.kind == "set_score"


@pytest.mark.parametrize(
    ("addresses", "node", "own_address", "refusal"),
    [
        (["10.0.0.1", "10.0.0.2"], "n0", "", ""),
        (["10.0.0.1", "10.0.0.2"], "n7", "", r"n7.*\(n0, n1\)"),
        (["127.0.0.1", "127.0.0.2"], "n0", "", ""),
        (["10.0.0.1", "10.0.0.2"], "n0", "127.0.0.1", "127.0.0.1.* n1 .10.0.0.2"),
        (["10.0.0.1", "10.0.0.2"], "n0", "10.0.0.9,127.0.0.1", "10.0.0.9,127.0.0.1.* n1 .10.0.0.2"),
    ],
)
def test_unusable_node_list_kills_a_starting_daemon(
    addresses: list[str], node: str, own_address: str, refusal: str
) -> None:
    reconciler = Reconciler(0.0, 1500, Instance("food", node), own_address)
    run(reconciler, 1.0, node_list(*addresses), {})
    assert re.search(refusal, reconciler.nodes.address_error) and bool(reconciler.nodes.address_error) == bool(refusal)
    assert reconciler.decide_kill(1.0) == bool(refusal)
    reconciler.daemon_died("killed by signal 9", 1.1)
    assert reconciler.reason == (reconciler.nodes.address_error or "killed by signal 9")


def test_unusable_node_list_does_not_kill_a_running_daemon() -> None:
    """Otherwise a mistake in corosync.conf would stop food on every node at once."""
    reconciler = Reconciler(0.0, 1500, Instance("food", "n0"))
    run(reconciler, 1.0, node_list("10.0.0.1", "10.0.0.2"), {})
    known = reconciler.nodes.addresses
    run(reconciler, 7.0, node_list("10.0.0.1", "10.0.0.2").replace("= n0", "= host0"), {})
    assert not reconciler.decide_kill(7.0)
    assert reconciler.nodes.addresses == known
    assert "(host0, n1)" in reconciler.nodes.address_error


def test_the_links_that_all_nodes_have_are_used() -> None:
    """`pcs cluster link remove 0` leaves link 1."""
    lines = [node_list("10.0.0.1", "10.0.0.2").replace("ring0", "ring1"), "nodelist.node.0.ring0_addr (str) = 10.9.0.1"]
    _, nodes = parse_nodes(0, "\n".join(lines))
    assert [node.hosts for node in nodes] == [["10.0.0.1"], ["10.0.0.2"]]


def links(*addresses: list[str]) -> str:
    """Return a node list with one link for each list of addresses."""
    return "\n".join(node_list(*found).replace("ring0", f"ring{link}") for link, found in enumerate(addresses))


def test_every_link_has_an_address() -> None:
    reconciler = Reconciler(0.0, 1500, Instance("food", "n0"))
    run(reconciler, 1.0, links(["10.0.0.1", "host1"], ["10.9.0.1", "10.9.0.2"]), {"host1": "10.0.0.2"})
    assert reconciler.nodes.addresses == {"n0": "10.0.0.1,10.9.0.1", "n1": "10.0.0.2,10.9.0.2"}


def test_host_names_are_looked_up_again() -> None:
    reconciler = Reconciler(0.0, 1500, Instance("food", "n0"))
    run(reconciler, 1.0, node_list("10.0.0.1", "host1"), {"host1": "10.0.0.2"})
    later = 2.0 + RESOLVE_INTERVAL_S
    run(reconciler, later, node_list("10.0.0.1", "host1"), {})
    assert reconciler.nodes.addresses["n1"] == "10.0.0.2", "until there is an answer"
    run(reconciler, later + 2 * READ_AGAIN_S, node_list("10.0.0.1", "host1"), {"host1": "10.0.0.3"})
    assert reconciler.nodes.addresses["n1"] == "10.0.0.3"


def test_a_node_without_a_name_is_told_to_get_one() -> None:
    assert "`name: n1`" in check_addresses("n1", {"10.0.0.1": "10.0.0.1"})


# --- Nodes without `name:` ---

NAMELESS = "nodelist.local_node_pos (u32) = 0\n" + "".join(
    f"nodelist.node.{n - 1}.nodeid (u32) = {n}\nnodelist.node.{n - 1}.ring0_addr (str) = 10.0.0.{n}\n"
    for n in (1, 2, 3)
)


def learn_names(reconciler: Reconciler, now: float, names: dict[int, str] | None) -> list[str]:
    """Run the due jobs with these names by node ID in the CIB, or with a failing cibadmin. Return the node names."""
    nodes = "".join(f'<node id="{number}" uname="{name}"/>' for number, name in (names or {}).items())
    while job := reconciler.next_job(now):
        if job.kind == "list_nodes":
            reconciler.on_job_done(job, 0, NAMELESS, "", now)
        else:
            reconciler.on_job_done(job, 102 if names is None else 0, f"<xpath-query>{nodes}</xpath-query>", "", now)
    assert not reconciler.decide_kill(now)
    return [*reconciler.nodes.addresses]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ({1: "a", 2: "b", 3: "c", 4: "removed"}, "a b c"),
        ({1: "a", 2: "b"}, "a b 10.0.0.3"),
        ({}, "a 10.0.0.2 10.0.0.3"),
        ({1: "former", 2: "a", 3: "c"}, "a 10.0.0.2 c"),
        ({2: "b", 3: "b"}, "a b 10.0.0.3"),
    ],
)
def test_missing_names_come_from_pacemaker_and_no_node_is_left_out(names: dict[int, str], expected: str) -> None:
    assert learn_names(Reconciler(0.0, 1500, Instance("food", "a")), 1.0, names) == expected.split()


def test_names_are_awaited_then_kept_and_updated() -> None:
    reconciler = Reconciler(0.0, 1500, Instance("food"))
    assert learn_names(reconciler, 1.0, None) == [] and reconciler.nodes.describe_startup_wait()
    assert learn_names(reconciler, 7.0, {1: "a", 2: "b"}) == ["a", "b", "10.0.0.3"]
    assert learn_names(reconciler, 13.0, None) == ["a", "b", "10.0.0.3"]
    assert learn_names(reconciler, 19.0, {1: "a", 2: "b", 3: "c"}) == ["a", "b", "c"]


def test_an_external_daemon_does_not_wait_for_pacemakers_names() -> None:
    reconciler = Reconciler(0.0, 1500, Instance("", "a"), external=True)
    assert run(reconciler, 1.0, NAMELESS, {}) == ["list_nodes"] and reconciler.decide_kill(1.0)
