"""The agent works with the tools that operators use: pcs, crm_verify, crm_mon, ocf-tester."""

from __future__ import annotations

import json
import xml.etree.ElementTree as ElementTree

import pytest
from cluster.operations import AGENT, RESOURCE, Cluster
from support.marks import only_long

pytestmark = pytest.mark.cluster

TESTED, TESTED_PORT = "ocftest", 9100
# pcs has the schema of OCF 1.1 for agents; ocf-tester knows only that of OCF 1.0.
VALIDATE = """
import sys
from lxml import etree
schema = etree.RelaxNG(etree.parse("/usr/share/pcs/data/ocf-1.1.rng"))
schema.assertValid(etree.fromstring(sys.stdin.buffer.read()))
"""
DTD_COMPLAINT = "does not conform to ra-api-1.dtd"


@only_long
def test_pcs_describes_the_agent(cluster: Cluster) -> None:
    text = cluster.operator("pcs", "resource", "describe", "ocf:food:food")
    for word in ("port", "watchdog_ms", "interval=10s", "role=Promoted", "role=Unpromoted"):
        assert word in text
    assert "Warning" not in text
    assert text.index("foodctl setup") < text.index("  witness") < text.index("Advanced") < text.index("  watchdog_ms")


@only_long
def test_pacemaker_and_pcs_validate_the_parameters(cluster: Cluster) -> None:
    def run(*argv: str) -> tuple[int, str]:
        done = cluster.lab.run("n1", argv, check=False)
        print(*argv, done.stdout, done.stderr, sep="\n")
        return done.returncode, done.stdout + done.stderr

    validate = "crm_resource", "--class=ocf", "--provider=food", "--agent=food"
    assert run(*validate, "--validate")[0] == 0
    assert run("runuser", "--user=nobody", "--", *validate, "--validate", "--option=port=9100")[0] == 0
    assert run(*validate, "--validate=0", "--option=witness=/absent")[0] == 0
    assert run(*validate, "--validate=0", "--option=port=many")[0] != 0
    code, text = run(*validate, "--validate", "--option=witness=/absent")
    assert code != 0 and "/absent" in text

    cluster.sh("n1", "pcs cluster cib /run/draft.xml")
    create = "pcs", "-f", "/run/draft.xml", "resource", "create"
    code, text = run(*create, "valid", "ocf:food:food", "port=9100", "promotable")
    assert code == 0 and "Validation result" not in text
    code, text = run(*create, "invalid", "ocf:food:food", "witness=/absent", "promotable", "--agent-validation")
    assert code != 0 and "/absent" in text


def test_the_meta_data_is_ocf_1_1(cluster: Cluster) -> None:
    text = cluster.lab.run("n1", [AGENT, "meta-data"]).stdout
    cluster.lab.run("n1", ["/usr/bin/python3", "-c", VALIDATE], input=text)
    agent = ElementTree.fromstring(text)
    assert agent.findtext("version") == "1.1"
    monitors = {action.get("role"): action.get("interval") for action in agent.iterfind("actions/action[@role]")}
    assert set(monitors) == {"Promoted", "Unpromoted"}
    assert len(set(monitors.values())) == 2, "Pacemaker cannot tell two monitors with the same interval apart"


def test_the_clone_that_pcs_made_has_both_monitors(cluster: Cluster) -> None:
    text = cluster.lab.run("n1", ["crm_resource", "--resource", RESOURCE, "--query-xml-raw"]).stdout
    clone = ElementTree.fromstring(text[text.index("<") :])
    monitors = {o.get("role"): o.get("interval") for o in clone.iter("op") if o.get("name") == "monitor"}
    assert monitors == {"Promoted": "10s", "Unpromoted": "11s"}


def test_pacemaker_and_status_show_a_clean_cluster_with_every_member(settled: Cluster) -> None:
    settled.lab.run("n1", ["crm_verify", "--live-check", "-VV"])
    assert not settled.failures()
    primary, states = settled.primary(), settled.states()
    found = json.loads(settled.lab.run("n1", ["foodctl", "--output", "json", "status"]).stdout)
    members = found["answers"][found["leader"]]["members"]
    assert {member["node"] for member in members} == set(settled.lab.nodes)
    for member in members:
        role = "primary" if member["node"] == primary else "backup"
        assert member["role"] == role and states[member["node"]].startswith(f"{role}, epoch")
        assert member["lag"] == 0 and member["score"] and member["since_s"] is not None
        assert settled.score(member["node"])


@only_long
def test_ocf_tester_finds_nothing(settled: Cluster) -> None:
    """It tests a second food, whose other two members run as well, because otherwise a promote would fail."""
    with settled.unmanaged_instance(TESTED, TESTED_PORT):
        argv = ["ocf-tester", "-n", TESTED, "-o", f"port={TESTED_PORT}", AGENT]
        done = settled.lab.run("n1", argv, check=False, timeout_s=240)
        assert not settled.lab.pids_of("n1", f"--id {TESTED}"), "a process is left"
    print(done.stdout, done.stderr)
    complaints = [line for line in done.stdout.splitlines() if line.startswith("*")]
    assert [line for line in complaints if DTD_COMPLAINT not in line] == []
    assert "Aborting" not in done.stdout
    assert "passed all tests" in done.stdout or "failed 1 tests" in done.stderr
