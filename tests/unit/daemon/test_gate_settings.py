"""Which configurations let the witness decide the wait of a fence gate whose daemon does not answer."""

import pytest

from food.pacemaker import gate_settings
from food.pacemaker.gate_settings import GateSettings, read_gate_settings
from food.shared.parameters import UNKNOWN_PATH

pytestmark = pytest.mark.quick

GATED = {"witness": "/w", "takeover_ms": "1000"}


@pytest.fixture
def write_cib(tmp_path, monkeypatch):
    """Provide a function that writes the CIB of the node n1."""
    (tool := tmp_path / "crm_node").write_text("#!/bin/sh\necho n1\n")
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(gate_settings, "TOOL_TIMEOUT_S", None)
    monkeypatch.setattr(gate_settings, "CIB_FILE", str(tmp_path / "cib.xml"))

    def write(parameters, nodes=("n1", "n2")):
        pairs = "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in parameters.items())
        food = f'<primitive id="food" provider="food" type="food"><instance_attributes>{pairs}</instance_attributes>'
        listed = "".join(f'<node uname="{node}"/>' for node in nodes) + '<node uname="guest" type="remote"/>'
        text = f"<cib><configuration><nodes>{listed}</nodes>{food}</primitive></configuration></cib>"
        (tmp_path / "cib.xml").write_text(text)

    return write


@pytest.mark.parametrize("parameters", [GATED, {"args": "--witness /w --takeover-ms 1000"}])
@pytest.mark.parametrize("target", ["n2", ""])
def test_the_witness_of_a_pair_with_the_takeover_decides(write_cib, parameters, target):
    write_cib(parameters)
    assert read_gate_settings("food", target) == GateSettings("n1", "n2", "/w")


@pytest.mark.parametrize("missing", GATED)
def test_it_needs_both_parameters(write_cib, missing):
    write_cib(GATED | {missing: ""})
    assert read_gate_settings("food", "n2") is None


def test_it_decides_nothing_for_another_resource_for_this_node_itself_or_among_three(write_cib):
    write_cib(GATED)
    assert read_gate_settings("other", "n2") is read_gate_settings("food", "N1") is None
    write_cib(GATED, nodes=("n1", "n2", "n3"))
    assert read_gate_settings("food", "n2") is None


def test_a_configuration_that_cannot_be_read_is_no_permission(write_cib):
    assert read_gate_settings("food", "n2") == GateSettings("n1", "n2", UNKNOWN_PATH)
