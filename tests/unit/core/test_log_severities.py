"""The severity of the core's log lines: what `log_level=warning` must show, and what must log nothing."""

import pytest
from simulator.false_reports import report_fenced
from simulator.node import Node
from simulator.scripted import bootstrapped, paired


@pytest.fixture
def lines(monkeypatch):
    """Collect (severity, text) from all nodes, including the debug lines that the simulator drops."""
    collected = []
    monkeypatch.setattr(Node, "log_line", lambda _, severity, text: collected.append((severity, text)))
    return collected


def severities(lines, phrase):
    return {severity for severity, text in lines if phrase in text}


def test_false_fencing_report_is_an_error(lines):
    sim = paired()
    report_fenced(sim, "n2", "n1", 7)
    sim.run(1_000)
    assert severities(lines, "FALSE PROOF") == {"error"}


def test_diverged_state_is_an_error(lines):
    sim = bootstrapped(3)
    sim.propose("n1", b"a")
    sim.run(2_000)
    sim.diverge("n3")
    sim.run(500)
    assert severities(lines, "divergence detected") == {"error"}


@pytest.mark.parametrize(("survivor", "lost"), [("n1", "n2"), ("n2", "n1")], ids=["primary", "backup"])
def test_continuing_alone_is_a_warning(lines, survivor, lost):
    sim = paired()
    sim.node(lost).crash()
    sim.run(1_000, survivor)
    sim.promote(survivor, survivor, ms=10_000)
    sim.show_terminated(survivor, lost)
    sim.run(200, survivor)
    assert sim.role(survivor) == "primary"
    assert severities(lines, f"ALONE without {lost}") == {"warning"}


def test_healthy_cluster_logs_no_warning_and_nothing_for_writes_or_reads(lines):
    sim = bootstrapped(3)
    sim.run(1_000)
    assert severities(lines, "") == {"notice", "debug"}
    lines.clear()
    sim.propose("n1", b"a")
    read = sim.read_key("n1")
    sim.run(1_000)
    assert sim.write_status(b"a") == 0 and sim.read_result(read)
    assert lines == []
