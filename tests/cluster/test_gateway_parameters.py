"""The default pair loses power while a change of the gateway's parameters is half made."""

import pytest
from cluster import takeovers
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

URL = "http://127.0.0.1:2379/v3/kv/range"
METRICS = "http://127.0.0.1:2381/metrics"
FILES = "/etc/own.pem"
# curl's options for a client of each CA
DERIVED = "--cacert", "/etc/app.d/ca.pem", "--cert", "/etc/app.d/cert.pem", "--key", "/etc/app.d/key.pem"
OWN = "--cacert", FILES, "--cert", FILES
ISSUE = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=own"
    f" -addext subjectAltName=IP:127.0.0.1 -keyout {FILES} -out {FILES}; chown food {FILES}; sync"
)


def test_a_half_made_change_survives_the_power_loss_of_either_node(tmp_path):
    with takeovers.cluster_for("pair", tmp_path, takeovers.TAKEOVER, "etcd_port=2379", "etcd_local=open") as pair:

        def curl(node, *words):
            return pair.lab.run(node, ["curl", "-sf", "--max-time", "20", *words], check=False).returncode

        def is_open(node):
            return not curl(node, URL, "-d", '{"key": "YQ=="}')

        def has_tls(node, ca):
            return not curl(node, *ca, "https://127.0.0.1:2379/version")

        def wait_for_check(node, words):
            pair.wait(lambda: words in pair.foodctl("check", node=node).out, f"check on {node} to say {words}")

        def lose_power(node, words, ca):
            (other,) = {*pair.hosts} - {node}
            pair.lab.kill(node)
            pair.wait(lambda: not pair.foodctl("--timeout=5", "put", "lost", node, node=other).code, "a write")
            pair.boot(node)
            pair.wait(lambda: is_open(node) or has_tls(node, ca), "the gateway")
            assert not any(map(is_open, pair.hosts))
            takeovers.wait_takeover_ready(pair)
            wait_for_check(node, words)

        daemons = {node: pair.daemon(node) for node in pair.hosts}
        assert all(map(is_open, pair.hosts))
        pair.foodctl("setup", "--yes", "etcd_cert=auto", "etcd_local=certificate", code=0)
        for node in pair.hosts:
            pair.sh(node, f"foodctl user add {node} --read app/ --credentials /etc/app.d; sync")
        assert all(has_tls(node, DERIVED) and not is_open(node) for node in pair.hosts)
        wait_for_check("n1", "FOOD OK")
        assert "certificate" not in pair.foodctl("doctor").out
        pair.wait(pair.has_gateways, "the saved sets")

        pair.set_parameters(etcd_local="certificat")
        wait_for_check("n1", "'certificat'")
        assert daemons == {node: pair.daemon(node) for node in pair.hosts}
        lose_power(pair.primary(), "'certificat'", DERIVED)

        primary, (backup,) = pair.primary(), pair.backups()
        pair.sh(primary, ISSUE)
        pair.set_parameters(etcd_local="certificate", etcd_cert=FILES, etcd_key=FILES, etcd_ca=FILES, metrics_port=2381)
        pair.wait(lambda: has_tls(primary, OWN), "the new certificate")
        lose_power(backup, FILES, DERIVED)
        assert curl(backup, METRICS) and not curl(primary, METRICS)

        pair.sh(backup, ISSUE)
        pair.wait(lambda: has_tls(backup, OWN) and not curl(backup, METRICS), "the completed change")
        wait_for_check(backup, "FOOD OK")
