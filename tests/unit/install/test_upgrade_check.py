"""What the installers' check refuses. tests/processes/install/test_refusals.py runs it through each installer."""

import fcntl
import json

import pytest

from food import PREVIOUS_RELEASE, __version__
from food.install import upgrade_check
from food.install.upgrade_check import Outcome, check

pytestmark = pytest.mark.quick

AGENT = 'class="ocf" provider="food" type="food"'


def attributes(**parameters):
    pairs = "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in parameters.items())
    return f"<instance_attributes>{pairs}</instance_attributes>"


def clone(own="", inherited=""):
    return f'<clone id="a-clone">{inherited}<primitive id="a" {AGENT}>{own}</primitive></clone>'


class Node:
    """A node with the previous release. Its attributes decide what cibadmin and foodctl print."""

    def __init__(self):
        self.installed = PREVIOUS_RELEASE
        self.resources = clone()  # None if Pacemaker is stopped
        self.versions = {}  # of the running daemons, by node

    def run(self, program, *_):
        if program == "cibadmin":
            return "" if self.resources is None else f"<resources>{self.resources}</resources>"
        answers = {node: {"node": node, "self": {"version": version}} for node, version in self.versions.items()}
        return json.dumps({"answers": answers | {"silent": None}})


@pytest.fixture
def node(tmp_path, monkeypatch):
    node = Node()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(upgrade_check, "RUN", tmp_path)
    monkeypatch.setattr(upgrade_check, "UNIT_OPTIONS", tmp_path)
    monkeypatch.setattr(upgrade_check, "WITNESS_LOCK", tmp_path / "witness.lock")
    monkeypatch.setattr(upgrade_check, "read_installed_version", lambda: node.installed)
    monkeypatch.setattr(upgrade_check, "_run", node.run)
    monkeypatch.setattr(upgrade_check.shutil, "which", lambda name, path: name)
    return node


def test_an_old_daemon_on_any_node_is_refused_whatever_is_installed_here(node):
    node.versions = {"n1": PREVIOUS_RELEASE, "n2": __version__}
    assert check() == Outcome()
    node.versions["n3"] = "0.9.0+20260101.120000"
    refusal = check().refusal
    assert "runs on n3," in refusal and PREVIOUS_RELEASE in refusal and "pcs resource disable a" in refusal
    node.resources = clone(attributes(external="true"))
    assert "systemctl stop food@a" in check().refusal


@pytest.mark.parametrize(("lock", "remedy"), [("a/guardian.lock", "disable a"), ("witness.lock", "stop food-witness")])
def test_a_process_that_does_not_answer_is_taken_for_the_installed_version(node, tmp_path, lock, remedy):
    node.installed = "0.9.0"
    (tmp_path / "a").mkdir()
    with (tmp_path / lock).open("w") as file:
        assert check() == Outcome()
        fcntl.flock(file, fcntl.LOCK_EX)
        assert remedy in check().refusal
        node.installed = PREVIOUS_RELEASE
        assert check() == Outcome()


PORT = attributes(etcd_port=2379)
OPEN_BY_DEFAULT = [
    clone(PORT),
    clone(inherited=PORT),
    clone(attributes(etcd_port=2379, etcd_local="")),
    clone(attributes(args="--log-level notice --etcd-port 2379")),
    clone(attributes(args="--etcd-port=2379")),
    clone(attributes(config="port.toml")),
    clone(attributes(args="--config 'port.toml'")),
    clone(attributes(config="utf-16.toml")),
    f'<template id="t" {AGENT}>{PORT}</template><primitive id="a" template="t"/>',
    clone('<instance_attributes id-ref="shared"/>')
    + '<primitive id="b"><instance_attributes id="shared"><nvpair name="etcd_port" value="1"/></instance_attributes>'
    "</primitive>",
]
CHOSEN_OR_CLOSED = [
    "",
    clone(),
    clone(attributes(etcd_port="")),
    clone(attributes(etcd_port=2379, etcd_local="open")),
    clone(attributes(etcd_port=2379, args="--etcd-local group")),
    clone(attributes(etcd_port=2379, config="local.toml")),
    clone(attributes(config="port.toml", etcd_local="certificate")),
    clone(attributes(config="missing.toml")),
    f'<primitive id="a" class="ocf" provider="other" type="food">{PORT}</primitive>',
]


@pytest.mark.parametrize("resources", OPEN_BY_DEFAULT + CHOSEN_OR_CLOSED)
def test_a_resource_whose_port_is_open_by_default_is_refused_with_both_choices(node, tmp_path, resources):
    (tmp_path / "port.toml").write_text("etcd_port = 2379\n# etcd_local = 'group'\n")
    (tmp_path / "utf-16.toml").write_text("etcd_port = 2379\r\n", "utf-16")
    (tmp_path / "local.toml").write_text("etcd_local = 'group'\n")
    node.resources = resources
    if resources in OPEN_BY_DEFAULT:
        assert all(f"pcs resource update a etcd_local={choice}" in check().refusal for choice in ("group", "open"))
        node.installed = __version__
    assert check() == Outcome()


@pytest.mark.parametrize(
    ("text", "is_refused"),
    [
        ('FOOD_OPTIONS="--etcd-port 2379"\n', True),
        ("FOOD_OPTIONS=--etcd-port=2379\r\n", True),
        ("FOOD_OPTIONS='--config port.toml'\n", True),
        ('FOOD_OPTIONS="--port 10002\n  --etcd-port 2379"\n', True),
        ('FOOD_OPTIONS="--etcd-local open"\nFOOD_OPTIONS="--etcd-port 2379"\n', True),
        ('FOOD_OPTIONS="--etcd-port 2379 \\\r\n  --etcd-local open"\r\n', False),
        ('# FOOD_OPTIONS="--etcd-port 2379"\n', False),
    ],
)
def test_a_units_options_are_checked_even_without_the_cib(node, tmp_path, text, is_refused):
    (tmp_path / "port.toml").write_text("etcd_port = 2379\n")
    (tmp_path / "food@a").write_text(text)
    node.resources = None
    refusal, warning = check()
    assert ("--etcd-local group" in refusal and "--etcd-local open" in refusal) if is_refused else not refusal
    assert "etcd_local=open" in warning


@pytest.mark.parametrize("suffix", ["~", ".bak"])
def test_the_backup_of_an_edited_options_file_is_not_refused(node, tmp_path, suffix):  # compat: 0.10
    (tmp_path / f"food@a{suffix}").write_text("FOOD_OPTIONS=--etcd-port 2379\n")
    (tmp_path / "food@a").write_text("FOOD_OPTIONS=--etcd-port 2379 --etcd-local group\n")
    assert check() == Outcome()
