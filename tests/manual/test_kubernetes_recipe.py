"""Tests that the Kubernetes recipe's files agree with food and each other. `tests/run --kubernetes` runs the recipe."""

import contextlib
import grp
import os
import re
import ssl
import subprocess

import pytest
from support.paths import ROOT

from food.gateway.listen.tls import context
from food.shared.parameters import resolve_parameters

RECIPES = ROOT / "deploy" / "recipes"
KUBEADM = (RECIPES / "kubeadm.yaml").read_text()
NODES = "192.0.2.1", "192.0.2.2"


def parameters():
    (line,) = re.findall(r"^pcs resource update food (.*)", (RECIPES / "kubernetes.pcs.sh").read_text(), re.M)
    return resolve_parameters({"id": "food", **dict(re.findall(r"(\w+)=(\S+)", line))}, {})


@pytest.fixture
def certificates(tmp_path):
    """Return a function that runs the certificate script, with this user for food and tmp_path for /etc/food."""
    script = (RECIPES / "kubernetes-certificates.sh").read_text().replace("/etc/food", str(tmp_path))
    script = re.sub(r"(-g|chgrp) food", rf"\1 {grp.getgrgid(os.getgid()).gr_name}", script)
    script = script.replace("chown food", f"chown {os.getuid()}")
    return lambda *words: subprocess.run(
        ["sh", "-c", script, "script", *words], cwd=tmp_path, capture_output=True, text=True, check=False
    )


def contexts(directory):
    """Return the TLS contexts of food and the API server, built from the files that the recipes name."""

    def here(path):
        return path.replace("/etc/food", str(directory))

    ca, cert, key = (here(re.findall(rf"{name}File: (\S+)", KUBEADM)[0]) for name in ("ca", "cert", "key"))
    client = ssl.create_default_context(cafile=ca)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    client.load_cert_chain(cert, key)
    return context(*(here(parameters()[f"etcd_{name}"]) for name in ("cert", "key", "ca"))), client


def shake_hands(server, client, address):
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up, server_hostname=address), server.wrap_bio(up, down, server_side=True)
    for end in ends * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert ends[1].getpeercert()["subject"] == ((("commonName", "kubernetes"),),)


def test_the_certificates_serve_both_nodes_and_loopback(certificates, tmp_path):
    assert certificates(*NODES).returncode == 0
    for address in (*NODES, "127.0.0.1"):
        shake_hands(*contexts(tmp_path), address)
    assert {key.stat().st_mode & 0o777 for key in tmp_path.rglob("*.key")} == {0o600}


def test_renewed_certificates_work_with_the_old_ones(certificates, tmp_path):
    certificates(*NODES)
    (old_server, old_client), old = contexts(tmp_path), (tmp_path / "tls/node.pem").read_text()
    assert certificates(*NODES).returncode == 0 and (tmp_path / "tls/node.pem").read_text() != old
    new_server, new_client = contexts(tmp_path)
    shake_hands(old_server, new_client, NODES[0])
    shake_hands(new_server, old_client, NODES[0])


def test_a_mistake_leaves_the_certificates_as_they_are(certificates, tmp_path):
    certificates(*NODES)
    assert certificates("n1", "n2").returncode == 1 and "usage" in certificates(NODES[0]).stderr
    (tmp_path / "food-ca.key").unlink()
    assert "beside its food-ca.key" in certificates(*NODES).stderr
    shake_hands(*contexts(tmp_path), NODES[0])


def test_loopback_requires_certificate_and_progress_interval_is_set():
    assert (parameters()["etcd_local"], parameters()["etcd_progress_s"]) == ("certificate", 5)


def test_the_probe_sets_its_delay_with_update_both():
    """Pacemaker 2.1.5 ignores --delay beside --update, so one slow response would move the virtual IP."""
    (hook,) = re.findall(r"monitor_hook='(.*)'", (RECIPES / "kubernetes.pcs.sh").read_text())
    assert {"--delay", "--update-both"} <= set(hook.split())


def test_an_api_server_uses_only_its_own_node_and_the_default_timeouts():
    """Requests to a second endpoint would hang for the whole renew deadline after that node has lost power."""
    assert re.findall(r"- (https://.*)", KUBEADM) == [f"https://127.0.0.1:{parameters()['etcd_port']}"]
    assert "leader-elect" not in KUBEADM
