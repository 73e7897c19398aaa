"""Reloads of the gateway's parameters, and etcd_cert=auto, with a real agent, guardian, daemon and gateway.

tests/unit/guardian/test_gateway_settings.py interrupts such changes at every step.
"""

import os
import socket
import ssl
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from support.agent_node import RECURRING, parameters
from support.certificates import issue
from support.fake_cli import write_secret
from support.gateways import Endpoint
from support.marks import only_long
from support.real_node import ADDRESS
from support.waiting import HANG_TIMEOUT_S, eventually

from food.conditions.catalog import Code
from food.shared.security.authority import Authority
from food.shared.security.encryption_keys import derive

PORT, METRICS_PORT = 23_841, 23_842
VIRTUAL_IP = "127.0.3.9"
GATEWAY, METRICS = Endpoint(f"{ADDRESS}:{PORT}"), Endpoint(f"{ADDRESS}:{METRICS_PORT}")
PLAIN = {"etcd_port": str(PORT)}
AUTO = PLAIN | {"etcd_cert": "auto", "etcd_local": "certificate"}


@pytest.fixture
def node(real):
    real.set_constants({"gateway_settings.TRIAL_EVERY_S": 0.3})
    return real


def reload(node, **values):
    assert node("reload-agent", **parameters(**values)) == 0


def wait_for(node, code, words):
    eventually(f"{code} with {words!r}", lambda: any(words in text for text in node.conditions(code)))


def wait_saved(node, words):
    path = Path(f"{node.data_dir}.gateway")

    def is_saved():
        with suppress(FileNotFoundError):
            return words in path.read_text()

    eventually(f"a saved set with {words}", is_saved)


def serves_tls(node, secret, name, address=ADDRESS):
    """Return whether a client with a certificate from this secret accepts the gateway as `name`, and gets a reply."""
    authority = Authority(Path(secret).read_bytes(), "food")
    user = authority.issue_user("billing")
    (node.directory / "user.pem").write_bytes(user.certificate + user.key)
    context = ssl.create_default_context(cadata=authority.pem().decode())
    context.load_cert_chain(node.directory / "user.pem")
    with (
        suppress(OSError),
        socket.create_connection((address, PORT), HANG_TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname=name) as connection,
    ):
        connection.sendall(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return connection.recv(100).startswith(b"HTTP/1.1 ")
    return False


def test_a_reload_turns_tls_on_and_a_typing_error_does_not_turn_it_off(node):
    secret = node.environment["OCF_RESKEY_key_file"]
    node.up()
    daemon = node.pid("daemon.lock")
    reload(node, **AUTO, etcd_hosts="food.example.")
    eventually("TLS", lambda: serves_tls(node, secret, "food.example"))
    for name in (ADDRESS, "127.0.0.1", "::1", "localhost", "n1", socket.gethostname()):
        assert serves_tls(node, secret, name), name
    assert not serves_tls(node, secret, "other.example")
    eventually("the remedy in the log", lambda: "client_addresses or etcd_hosts" in node.log)
    assert (node.run_dir / "gateway.pem").stat().st_mode & 0o777 == 0o600
    wait_saved(node, "food.example")

    wrong, gateway = AUTO | {"etcd_local": "certificat"}, node.gateway()
    reload(node, **wrong)
    wait_for(node, Code.SETTING_REPLACED, "'certificat'")
    assert node("monitor", **RECURRING, **parameters(**wrong)) == 8
    assert (node.pid("daemon.lock"), node.gateway()) == (daemon, gateway)
    assert node("stop") == 0 and not (node.run_dir / "gateway.pem").exists()


@only_long
def test_a_new_virtual_ip_or_secret_gives_a_new_certificate_without_a_restart(node):
    first, second = node.environment["OCF_RESKEY_key_file"], write_secret(node.directory / "second", os.urandom(64))
    node.up(**parameters(**AUTO))
    daemon = node.pid("daemon.lock")
    eventually("TLS", lambda: serves_tls(node, first, ADDRESS))
    reload(node, **AUTO, client_addresses=VIRTUAL_IP)
    eventually("the virtual IP", lambda: serves_tls(node, first, VIRTUAL_IP, VIRTUAL_IP))
    reload(node, **AUTO, client_addresses=VIRTUAL_IP, key_file=str(second))
    wait_for(node, Code.SECRET_PENDING, str(second))
    assert serves_tls(node, first, ADDRESS), "the certificate changes only with the daemon's keys"
    node.cli.force_secret(derive(second.read_bytes(), "food", "").name)
    eventually("the new CA", lambda: serves_tls(node, second, VIRTUAL_IP, VIRTUAL_IP))
    assert not serves_tls(node, first, ADDRESS)
    assert node.pid("daemon.lock") == daemon
    eventually("no warning", lambda: node.cli.attribute("food-state").endswith("1 of 1 in sync"))


@only_long
def test_a_start_with_an_invalid_set_uses_the_last_good_one_or_no_gateway(node):
    secret, wrong = node.environment["OCF_RESKEY_key_file"], AUTO | {"metrics_port": "238l"}
    node.up(**parameters(**wrong))
    wait_for(node, Code.GATEWAY_DOWN, "'238l'")
    assert not node.running("food.gateway")
    reload(node, **AUTO)
    wait_saved(node, "auto")
    node.close()
    node.up(**parameters(**wrong))
    wait_for(node, Code.SETTING_REPLACED, "'238l'")
    eventually("TLS", lambda: serves_tls(node, secret, ADDRESS))
    reload(node)
    eventually("no gateway", lambda: not node.running("food.gateway"))
    assert not Path(f"{node.data_dir}.gateway").exists()


@only_long
def test_a_set_takes_effect_once_its_port_is_free_and_its_files_exist(node):
    files = {f"etcd_{name}": str(node.directory / file) for name, file in
             (("cert", "node.pem"), ("key", "node.key"), ("ca", "ca.pem"))}  # fmt: skip
    node.up(**parameters(**PLAIN))
    wait_saved(node, str(PORT))
    gateway = node.gateway()
    with socket.create_server((ADDRESS, METRICS_PORT)):
        reload(node, **PLAIN, **files, metrics_port=str(METRICS_PORT))
        wait_for(node, Code.SETTING_REPLACED, files["etcd_cert"])
        issue(node.directory, ADDRESS)
        wait_for(node, Code.SETTING_REPLACED, f"port {METRICS_PORT} is in use")
        assert gateway in node.running("food.gateway") and GATEWAY.ready()  # a trial may run beside it
    eventually("the metrics", METRICS.ready)
    wait_saved(node, files["etcd_cert"])
    assert node.report()["expiries"]
    reload(node, **PLAIN)
    eventually("no certificate is watched any more", lambda: not node.report().get("expiries"))


@only_long
def test_a_certificate_for_other_names_and_an_expiring_client_are_reported(node, monkeypatch):
    monkeypatch.setattr("food.shared.security.authority.NOT_AFTER", datetime.now(UTC) + timedelta(days=2))
    secret = node.environment["OCF_RESKEY_key_file"]
    authority = Authority(Path(secret).read_bytes(), "food")  # stands for an operator's own
    issued, own, ca = authority.issue_node(["other.example"]), node.directory / "node.pem", node.directory / "ca.pem"
    own.write_bytes(issued.certificate + issued.key)
    ca.write_bytes(authority.pem())
    files = PLAIN | {"etcd_local": "certificate", "etcd_cert": str(own), "etcd_key": str(own), "etcd_ca": str(ca)}
    node.up(**parameters(**files))
    eventually("TLS", lambda: serves_tls(node, secret, "other.example"))
    wait_for(node, Code.CLIENT_CERTIFICATE_DUE, "billing")
    wait_for(node, Code.CERTIFICATE_LACKS_NODE, "etcd_hosts")
    reload(node, **files, etcd_hosts="other.example")
    eventually("the remedy has worked", lambda: not node.conditions(Code.CERTIFICATE_LACKS_NODE))
