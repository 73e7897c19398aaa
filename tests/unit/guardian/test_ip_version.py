"""Tests that food chooses between IPv4 and IPv6 addresses as Corosync does (food/shared/net/ip_version.py)."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from food.foodctl.endpoints import read_addresses
from food.guardian.controllers.corosync import RESOLVE_INTERVAL_S
from food.guardian.reconciler import Reconciler
from food.pacemaker.tools import Instance

V4, V6 = "10.0.0.1", "2001:db8::1"
NODES = "nodelist.node.0.name (str) = n0\nnodelist.node.0.ring0_addr (str) = host\n"


def addresses(totem: str, reconciler: Reconciler | None = None, now: float = 1.0, **answers: list[str]) -> str:
    """Resolve the node list, and return the addresses of n0.

    `totem` holds settings such as "transport=udp". `answers` maps each getent database to its addresses.
    """
    reconciler = reconciler or guardian()
    settings = "".join(f"totem.{pair.replace('=', ' (str) = ')}\n" for pair in totem.split())
    while (job := reconciler.next_job(now)) is not None:
        found = answers.get(str(job.value or "ahosts"), [])
        lines = "".join(f"{address} STREAM host\n{address} DGRAM\n{address} RAW\n" for address in found)
        reconciler.on_job_done(job, 0, NODES + settings if job.kind == "list_nodes" else lines, "", now)
    return reconciler.nodes.addresses.get("n0", "")


def guardian() -> Reconciler:
    return Reconciler(0.0, 1500, Instance("food", "n0"))


@pytest.mark.parametrize("found", [[V4, V6], [V6, V4]])
@pytest.mark.parametrize(
    ("totem", "expected"),
    [
        ("", V6),
        ("transport=knet", V6),
        ("transport=udpu", V6),
        ("transport=udp", V4),
        ("transport=udp ip_version=ipv6", V6),
        ("ip_version=ipv4", V4),
        ("ip_version=ipv6", V6),
        ("ip_version=ipv4-6", V4),
        ("ip_version=ipv6-4", V6),
    ],
)
def test_corosyncs_address_comes_first_and_the_other_family_is_kept(
    totem: str, expected: str, found: list[str]
) -> None:
    links = addresses(totem, ahosts=found).split(",")
    assert links[0] == expected
    assert found[0] in links, "a peer that has chosen the other family listens there"


@pytest.mark.parametrize(
    ("totem", "found", "expected"),
    [
        ("ip_version=ipv4", [V4, V6], V4),
        ("ip_version=ipv6", [V6, V4], V6),
        ("ip_version=ipv6-4", [V4, "10.0.0.7"], V4),
        ("ip_version=ipv4-6", [V6], V6),
        ("ip_version=ipv4", ["fe80::1", V4], V4),
        ("ip_version=ipv4", ["fe80::1%2", V4], V4),
        ("ip_version=ipv6", ["127.0.1.1", V6], V6),
    ],
)
def test_no_address_is_added_that_nobody_would_use(totem: str, found: list[str], expected: str) -> None:
    assert addresses(totem, ahosts=found) == expected


def test_the_family_is_asked_for_if_the_first_answer_lacks_it() -> None:
    assert addresses("ip_version=ipv4", ahosts=[V6], ahostsv4=[V4]) == f"{V4},{V6}"


def test_a_name_without_an_address_of_the_family_is_reported() -> None:
    reconciler = guardian()
    assert addresses("ip_version=ipv6", reconciler, ahosts=[V4], ahostsv6=[f"::ffff:{V4}"]) == ""
    assert all(value in reconciler.outbox.startup_wait_reason for value in ("'host'", "IPv6", "totem.ip_version"))


def test_new_address_for_a_host_name_does_not_partition_the_cluster() -> None:
    running = guardian()
    assert addresses("", running, ahosts=[V4]) == V4
    assert addresses("", running, 2.0 + RESOLVE_INTERVAL_S, ahosts=[V6, V4]) == V4
    assert addresses("", ahosts=[V6, V4]) == f"{V6},{V4}", "a food that starts now still meets the one that runs"


@pytest.mark.parametrize(
    ("setting", "found", "expected"),
    [("", [V6, V4], "host"), ("", [V6], V6), ("ip_version: ipv6", [V4, V6], V6), ("ip_version: ipv6-4", [V4], "host")],
)
def test_foodctl_finds_the_other_nodes_by_ipv6_too(
    setting: str, found: list[str], expected: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (address, 0)) for address in found])
    (tmp_path / "corosync.conf").write_text(f"totem {{\n  {setting}\n}}\nnode {{\n  ring0_addr: host\n}}\n")
    assert read_addresses(str(tmp_path / "corosync.conf")) == [expected]
