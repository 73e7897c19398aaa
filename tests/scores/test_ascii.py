"""Whatever text food hands to Pacemaker is printable ASCII, and Pacemaker's real tools return it unchanged.

tests/cluster/test_ascii.py sends the node attributes through the real attribute manager.
"""

import os
import shutil
import subprocess
from contextlib import closing, redirect_stderr
from io import StringIO
from unittest import mock
from xml.etree import ElementTree

import pytest
from scores.scheduler import SAVED
from support.agent_node import AgentNode
from support.arbitrary_text import arbitrary_text, attributes_for, is_printable_ascii
from support.cib_file import use_cib_file
from support.long import SEED, size
from support.marks import only_long
from support.paths import ROOT

from agent.exit_reason import EXIT_REASON_BYTES_MAX, ocf_exit_reason
from food.alert import record
from food.foodctl.setup.request import Declaration, parse_parameters
from food.pacemaker import cli
from food.pacemaker.checks import node_needs
from food.pacemaker.cib import Cib
from food.pacemaker.commands import Commands
from food.pacemaker.facts.model import food_resources


def node_attributes(text):
    return [*attributes_for(text).values()]


def exit_reason(text):
    with redirect_stderr(StringIO()) as errors:
        ocf_exit_reason(text)
    reason = errors.getvalue().split("\n")[-2].removeprefix("ocf-exit-reason:")
    assert len(reason) <= EXIT_REASON_BYTES_MAX
    return [reason]


def setup_parameter(text):
    try:
        return [*parse_parameters([f"data_dir=/{text}"], {"data_dir": Declaration("", False)}).values()]
    except ValueError as error:
        assert not is_printable_ascii(text) and "data_dir" in str(error)
        return []


def mail_record(text):
    with mock.patch.object(cli, "run") as run:
        record.SharedRecord("food", text, "n1").write({"n1": text.encode(errors="replace").decode()}, ["n1"])
    return [*run.call_args.args]


def inventory(text):
    comparison = node_needs.COMPARISONS["file"]._replace(find=lambda _: [text, f"/etc/{text[:1]}"])
    with mock.patch.object(node_needs, "COMPARISONS", {"file": comparison}):
        return node_needs.take_inventory(None)


def gate_error(text):
    given = os.fsencode(f"action=reboot-{text}".replace("\n", " "))
    done = subprocess.run([ROOT / "deploy/fence_food_gate"], input=given, capture_output=True, check=False)
    assert done.returncode == 1 and not done.stdout
    return [os.fsdecode(done.stderr).removesuffix("\n")]


CHANNELS = [node_attributes, exit_reason, setup_parameter, mail_record, inventory, gate_error]


@pytest.fixture
def cib_file(tmp_path, monkeypatch):
    path = shutil.copy(SAVED / "2.xml", tmp_path)
    use_cib_file(monkeypatch, path)
    return path


@pytest.mark.parametrize("channel", CHANNELS)
def test_each_channel_carries_only_printable_ascii(channel):
    for seed in range(SEED, SEED + size(40, 500, 5000)):
        assert all(map(is_printable_ascii, channel(arbitrary_text(seed)))), seed


def test_printable_ascii_is_not_escaped():
    text = "".join(map(chr, range(32, 127)))
    assert attributes_for(text)["food-state"] == f"in sync; {text}"
    assert exit_reason(text[1:]) == [text[1:]]


@pytest.mark.parametrize("seed", [SEED + 1, *(pytest.param(SEED + n, marks=only_long) for n in range(2, 10))])
def test_the_agent_prints_only_ascii(tmp_path, seed):
    with closing(AgentNode(tmp_path)) as node:
        assert node("validate-all", OCF_RESKEY_port=f"\u201c{arbitrary_text(seed)}") != 0
        assert "port" in node.reason and all(map(is_printable_ascii, node.errors.split("\n")))


@only_long
@pytest.mark.parametrize("channel", CHANNELS)
def test_the_real_tools_accept_a_sample_and_return_it_unchanged(cib_file, channel):
    for seed in range(SEED, SEED + 12):
        for value in filter(None, channel(arbitrary_text(seed))):
            cli.run("crm_attribute", "--node=n1", "--lifetime=forever", "--name=sample", f"--update={value}")
            assert Cib(ElementTree.fromstring(cli.run("cibadmin", "--query"))).attributes("n1")["sample"] == value


@only_long
def test_the_real_tools_store_each_value_that_setup_accepts(cib_file):
    values = [value for seed in range(SEED, SEED + 24) for value in setup_parameter(arbitrary_text(seed))]
    assert values
    for number, value in enumerate(values):
        commands = Commands(Cib(ElementTree.parse(cib_file).getroot()), has_pcs=False)
        cli.run("sh", "-c", commands.create_food(f"food{number}", {"data_dir": value}))
        [resource] = food_resources(Cib(ElementTree.parse(cib_file).getroot()), f"food{number}")
        assert resource.parameters["data_dir"] == value
