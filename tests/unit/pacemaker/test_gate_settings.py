"""Which configurations let the witness decide the wait of a fence gate whose daemon does not answer."""

import pytest
from support.fake_cli import write_secret

from food.pacemaker import gate_settings
from food.pacemaker.gate_settings import GateSettings, read_gate_settings
from food.shared.parameters import UNKNOWN_PATH
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile

pytestmark = pytest.mark.quick

DATA_DIR = "/var/lib/food/food"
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
        listed = "".join(f'<node id="{node[1:]}" uname="{node}"/>' for node in nodes)
        listed += '<node uname="guest" type="remote"/>'
        text = f"<cib><configuration><nodes>{listed}</nodes>{food}</primitive></configuration></cib>"
        (tmp_path / "cib.xml").write_text(text)

    return write


@pytest.mark.parametrize("parameters", [GATED, {"args": "--witness /w --takeover-ms 1000"}])
@pytest.mark.parametrize("target", ["n2", ""])
def test_the_witness_of_a_pair_with_the_takeover_decides(write_cib, parameters, target):
    write_cib(parameters)
    assert read_gate_settings("food", target) == GateSettings("n1", "n2", "/w", DATA_DIR)


@pytest.mark.parametrize(("kept_id", "used"), [("a", "witness"), ("b", "data.witness-in-use")])
def test_the_witness_in_use_decides_while_the_parameter_names_the_next_one(write_cib, tmp_path, kept_id, used):
    for name, witness_id in (("witness", "a"), ("data.witness-in-use", kept_id)):
        file = WitnessFile(witness_id * 16, name, 10001, ClientKeys(bytes(32), bytes(32)))
        write_secret(tmp_path / name, file.format().encode())
    write_cib(GATED | {"witness": tmp_path / "witness", "data_dir": tmp_path / "data", "args": "--run-dir /trial"})
    assert read_gate_settings("food", "n2").witness_path == str(tmp_path / used)


@pytest.mark.parametrize("missing", GATED)
def test_it_needs_both_parameters(write_cib, missing):
    write_cib(GATED | {missing: ""})
    assert read_gate_settings("food", "n2") is None


def test_it_decides_nothing_for_another_resource_for_this_node_itself_or_among_three(write_cib):
    write_cib(GATED)
    assert read_gate_settings("other", "n2") is read_gate_settings("food", "N1") is None
    write_cib(GATED, nodes=("n1", "n2", "n3"))
    assert read_gate_settings("food", "n2") is None


@pytest.mark.parametrize(("ids", "settings"), [("13", GateSettings("n1", "n3", "/w", DATA_DIR)), ("123", None)])
def test_a_node_that_has_left_corosync_does_not_count(write_cib, tmp_path, ids, settings):
    lines = "".join(f"echo 'nodelist.node.{position}.nodeid (u32) = {one}'\n" for position, one in enumerate(ids))
    (tool := tmp_path / "corosync-cmapctl").write_text(f"#!/bin/sh\n{lines}")
    tool.chmod(0o755)
    write_cib(GATED, nodes=("n1", "n2", "n3"))
    assert read_gate_settings("food", "") == settings


def test_a_configuration_that_cannot_be_read_is_no_permission(write_cib):
    assert read_gate_settings("food", "n2") == GateSettings("n1", "n2", UNKNOWN_PATH, UNKNOWN_PATH)


def test_the_data_directory_tells_where_the_witnesss_addresses_are_saved(write_cib):
    write_cib(GATED | {"data_dir": "/srv/food"})
    assert read_gate_settings("food", "n2").data_dir == "/srv/food"
