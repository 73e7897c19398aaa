"""Tests that the gateway's parameters are kept or replaced as one set (food/guardian/gateway_settings.py)."""

import os
import pwd
import random

import pytest
from support.fake_cli import write_secret

from food.guardian import gateway_settings as module
from food.guardian.daemon_process import AUTHORITY_SEED, _encode
from food.guardian.gateway_settings import GatewaySettings
from food.guardian.guardian import Guardian
from food.guardian.startup import last_good
from food.guardian.startup.last_good import LastGoodParameters
from food.guardian.startup.preflight import StartRefused, keys_packet
from food.shared.parameter_files import GATEWAY_SET, valid_values
from food.shared.parameters import GATEWAY, GATEWAY_ERROR, RELOADABLE, InvalidParameter, resolve_parameters
from food.shared.security.encryption_keys import INSECURE

OPEN = {"etcd_port": "2379", "etcd_local": "open"}
AUTO = {"etcd_port": "2379", "etcd_cert": "auto"}
FILES = {"etcd_port": "2379", "etcd_cert": "/c", "etcd_key": "/k", "etcd_ca": "/a", "etcd_crl": "/r"}
VALID = [{}, OPEN, AUTO, FILES, {"metrics_port": "2381"}]
INVALID = [
    AUTO | {"etcd_local": "certificat"},
    AUTO | {"metrics_port": "238l"},
    AUTO | {"etcd_crl": "/r"},
    AUTO | {"etcd_hosts": "a..b"},
    FILES | {"etcd_crl": "r"},
    FILES | {"etcd_key": ""},
    OPEN | {"etcd_port": "10001"},
]


class Task:
    """A child process that does its work, and is then reaped, only when the test says so."""

    def __init__(self):
        self.work = self.result = None

    @property
    def is_running(self):
        return self.work is not None

    def start(self, work):
        self.work = work
        return True

    def on_child_exit(self, pid):
        result, self.work, self.result = self.result, None, None
        return result


class Node:
    def __init__(self, directory):
        self.identity = {"id": "food", "data_dir": f"{directory}/data"}
        self.configured, self.has_files, self.now = {}, False, 0.0
        self.addresses = []
        self.last_in_effect = {}  # also before a restart
        self.start()

    def start(self):
        self.last_good = LastGoodParameters(self.identity)
        self.settings = GatewaySettings(self.last_good, None, lambda *_: None)
        self.listening = None
        self.reload()

    def reload(self):
        self.parameters = self.last_good.resolve(self.identity | self.configured).parameters
        self.settings.configure(self.parameters)

    @property
    def wanted(self):
        return {name: self.parameters[name] for name in GATEWAY_SET} if self.configured else {}

    def check_gateway(self, settings, owner):
        if settings["etcd_crl"] and not self.has_files:
            raise StartRefused(2, "etcd_crl /r cannot be used")

    def iterate(self):
        self.now += module.WRITE_RETRY_S
        self.settings.begin_if_due(self.addresses, self.listening == self.settings.in_effect != {}, self.now)

    def listen(self):
        if self.has_files or not self.settings.in_effect.get("etcd_crl"):
            self.listening = self.settings.in_effect

    def work(self):
        task = self.settings._task
        if task.work and task.result is None:
            task.result = task.work()

    def reap(self):
        self.settings.on_child_exit(1, self.now)

    def settle(self):
        for step in [self.iterate, self.work, self.reap, self.listen] * 5:
            step()


@pytest.fixture
def without_processes(monkeypatch):
    monkeypatch.setattr(module, "ChildTask", Task)
    monkeypatch.setattr(module, "_prepare_trial", lambda: None)
    monkeypatch.setattr(last_good, "read_secret", lambda _: None)
    monkeypatch.setattr(os, "fsync", lambda _: None)


@pytest.mark.usefixtures("without_processes")
def test_no_interrupted_change_opens_more_than_was_configured_or_in_effect(tmp_path, monkeypatch):
    fallbacks = 0
    for seed in range(100):
        (tmp_path / str(seed)).mkdir()
        rng, node = random.Random(seed), Node(tmp_path / str(seed))
        monkeypatch.setattr(module, "check_gateway", node.check_gateway)
        steps = [node.iterate, node.listen, node.work, node.reap] * 3 + [node.reload, node.start, node.settle]
        for _ in range(60):
            if rng.random() < 0.2:  # the node learns of it only by a reload or a start
                node.configured = rng.choice(rng.choice([VALID, INVALID]))
                node.has_files = rng.random() < 0.5
                rng.choice([node.reload, node.start])()
            else:
                rng.choice(steps)()
            in_effect, is_valid = node.settings.in_effect, node.configured in VALID
            assert in_effect in ({}, node.last_in_effect) or (is_valid and in_effect == node.wanted), seed
            if not is_valid or in_effect != node.wanted:
                assert node.settings.condition or node.settings.is_pending, seed
            if in_effect or (is_valid and not node.wanted and not node.settings.is_pending):
                node.last_in_effect = in_effect

        node.configured, node.has_files = rng.choice(VALID), True
        node.reload()
        node.settle()
        good = node.wanted
        assert node.settings.in_effect == good and not node.settings.condition, seed
        node.configured = rng.choice(INVALID)
        node.start()
        assert node.settings.in_effect == good and node.settings.condition, seed
        fallbacks += bool(good)
    assert fallbacks


@pytest.mark.usefixtures("without_processes")
def test_a_set_is_not_good_before_a_gateway_has_listened_with_it(tmp_path):
    node = Node(tmp_path)
    node.configured = FILES
    node.reload()
    node.settle()
    node.configured = INVALID[0]
    node.start()
    assert not node.settings.in_effect and "'certificat'" in node.settings.condition.text


@pytest.mark.usefixtures("without_processes")
@pytest.mark.parametrize(
    ("before", "after", "is_applied"),
    [(OPEN, AUTO, False), ({"metrics_port": "2381"}, OPEN, True), (OPEN, {"metrics_port": "2379"}, False)],
    ids=str,
)
def test_a_set_needs_its_ports_only_where_it_listens(tmp_path, monkeypatch, before, after, is_applied):
    """Another server has the port on the node's address, where the etcd port is open only with TLS."""
    node = Node(tmp_path)
    monkeypatch.setattr(module, "check_gateway", node.check_gateway)
    monkeypatch.setattr(module, "_is_in_use", lambda *place: place == ("10.0.0.1", 2379))
    node.addresses = ["127.0.0.1", "10.0.0.1"]
    for node.configured in (before, after):
        node.reload()
        node.settle()
    assert (node.settings.in_effect == node.wanted) == (not node.settings.condition) == is_applied


@pytest.mark.parametrize("given", INVALID, ids=str)
def test_an_invalid_set_fails_validation_and_leaves_no_port(given):
    with pytest.raises(InvalidParameter):
        resolve_parameters({"id": "food", **given}, {})
    found = resolve_parameters({"id": "food", **given}, {}, lambda parameter, _: parameter.default)
    assert not found["etcd_port"] and not found["metrics_port"]


@pytest.mark.parametrize("name", ["etcd_key", "etcd_ca", "etcd_crl", "plaintext"])
def test_auto_excludes_files_and_plaintext(name):
    with pytest.raises(InvalidParameter, match=f"auto excludes {name}"):
        resolve_parameters({"id": "food", **AUTO, name: INSECURE if name == "plaintext" else "/file"}, {})


@pytest.mark.parametrize("name", GATEWAY)
def test_an_invalid_value_stays_invalid_in_the_last_good_configuration(name):
    with pytest.raises(InvalidParameter, match=name):
        resolve_parameters({"id": "food"}, valid_values({name: 0.5}, GATEWAY))


def running(directory, **given):
    user, secret = pwd.getpwuid(os.geteuid()).pw_name, str(write_secret(directory / "secret"))
    usual = {"id": "food", "node": "n1", "user": user, "run_dir": str(directory), "data_dir": f"{directory}/data"}
    guardian = Guardian(usual | ({} if "plaintext" in given else {"key_file": secret}) | given, foreground=True)
    guardian.daemon.pid, guardian.reconciler.phase = 1, "up"
    guardian.reconciler.nodes.addresses = {"n1": "10.0.0.1"}
    return guardian


def test_a_kept_set_does_not_lose_its_tls_to_plaintext(tmp_path):
    guardian = running(tmp_path, **FILES, etcd_local="open")
    guardian.daemon_link.addresses = guardian.reconciler.nodes.addresses
    guardian.parameters |= {"plaintext": INSECURE, GATEWAY_ERROR: "etcd_local is 'grup'"}
    guardian.gateway_settings.configure(guardian.parameters)
    assert "open" in guardian.gateway_command() and "--plaintext" not in guardian.gateway_command()


def test_a_parameter_that_the_agent_omits_keeps_its_value(tmp_path):
    guardian = running(tmp_path, **OPEN)
    guardian.reload({"etcd_port": "2379", "etcd_local": None, "metrics_port": "2381"})
    of_previous_agent = dict.fromkeys({*RELOADABLE} - {*GATEWAY}) | {"key_file": guardian.arguments["key_file"]}
    assert not guardian.parameters_differ(of_previous_agent)
    guardian.reload(of_previous_agent)
    assert [guardian.arguments[name] for name in ("etcd_port", "etcd_local", "metrics_port")] == ["2379", "", "2381"]


def test_the_daemon_never_gets_the_key_of_the_certificate_authority(tmp_path, monkeypatch):
    guardian, packets = running(tmp_path, **AUTO), []
    monkeypatch.setattr(guardian.daemon, "send", lambda message: packets.append(_encode(message)))
    guardian.send_hello()
    first, second = guardian.daemon_link.keys, keys_packet((bytes(64), "/second"), "food")
    guardian.daemon_link.send_settings(guardian.parameters, second)
    for keys in (first, second):
        assert keys["node"] in str(packets) and keys[AUTHORITY_SEED] not in str(packets)
