"""Restricted access to the etcd port with a real agent, guardian and etcdctl, and `food dev` with a real browser."""

from __future__ import annotations

import http.server
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import closing

import pytest
from support.certificates import issue, revoke
from support.gateways import Endpoint
from support.marks import only_long, only_release
from support.paths import ROOT
from support.real_node import ADDRESS, RealNode
from support.waiting import eventually

from food.foodctl.health import OK, evaluate_status

PORT, METRICS = 23_795, 23_796
PUT = ("put", "lamp", "on")


def parameters(**given):
    return {f"OCF_RESKEY_{name}": str(value) for name, value in given.items()}


def run(*argv, user=None):
    environment = {"PATH": os.environ["PATH"], "ETCDCTL_API": "3"}
    done = subprocess.run(argv, user=user, cwd="/", env=environment, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def etcdctl(url, *words, user=None):
    return run("etcdctl", f"--endpoints={url}", "--command-timeout=60s", "--dial-timeout=60s", *words, user=user)


def curl(url, *words, user=None):
    return run("curl", "-sSkg", "--max-time", "60", f"{url}/v3/kv/put", "-d", '{"key":"YQ=="}', *words, user=user)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to be nobody")
@pytest.mark.parametrize("local", ["group", pytest.param("certificate", marks=only_long)])
def test_user_nobody_is_refused(local, tmp_path):
    issue(tmp_path, f"{ADDRESS},IP:::1")
    files = {"etcd_cert": tmp_path / "node.pem", "etcd_key": tmp_path / "node.key", "etcd_ca": tmp_path / "ca.pem"}
    given = {"etcd_port": PORT, "etcd_local": local, "client_addresses": "::1", "etcd_crl": revoke(tmp_path, tmp_path)}
    scheme, mine = "http", []
    if local == "certificate":
        scheme = "https"
        mine = [f"--cacert={tmp_path}/ca.pem", f"--cert={tmp_path}/client.pem", f"--key={tmp_path}/client.key"]
    with closing(RealNode(tmp_path)) as node:
        node.up(**parameters(**given, **files))
        for url in (f"{scheme}://{ADDRESS}:{PORT}", f"{scheme}://[::1]:{PORT}"):
            eventually("root writes", lambda url=url: etcdctl(url, *mine, *PUT) == "OK\n")
            revision = node.report()["revision"]
            if local == "group":
                for said in (etcdctl(url, *PUT, user="nobody"), curl(url, user="nobody")):
                    assert "user nobody is not in the group" in said
            else:
                for place in (url, url.replace("https", "http")):
                    hasty = ("--insecure-skip-tls-verify", "--command-timeout=500ms", "--dial-timeout=500ms")
                    assert "Error: " in etcdctl(place, *hasty, *PUT, user="nobody")
                    assert curl(place, user="nobody").startswith("curl: (")
            assert node.report()["revision"] == revision
        with node.client() as client:
            eventually("the ends", lambda: evaluate_status(client.status()).perfdata.get("certificate_days") == 1)
            assert evaluate_status(client.status()).level == OK
        assert "is unprotected" not in node.log


def test_metrics_need_no_etcd_port(tmp_path):
    with closing(RealNode(tmp_path)) as node:
        node.up(**parameters(metrics_port=METRICS))
        pages = Endpoint(f"{ADDRESS}:{METRICS}")
        eventually("the health page", pages.ready)
        assert "food_primary 1.0" in pages.get("/metrics")[1]
        assert "use etcd_port" in pages.call("kv/put", key=b"a")["message"]
        listening = run("ss", "-Hltnp")
        assert re.findall(rf":(\d+) .*pid={node.gateway()},", listening) == [str(METRICS)]


def test_log_names_an_unprotected_port_and_validation_names_an_invalid_list(tmp_path):
    issue(tmp_path, ADDRESS)
    files = {"etcd_cert": tmp_path / "node.pem", "etcd_key": tmp_path / "node.key", "etcd_ca": tmp_path / "ca.pem"}
    with closing(RealNode(tmp_path)) as node:
        assert node("validate-all", **parameters(etcd_port=PORT, etcd_crl=tmp_path / "ca.pem", **files)) != 0
        assert f"etcd_crl {tmp_path}/ca.pem cannot be used: the file has no revocation list" in node.errors
        node.up(**parameters(etcd_port=PORT))
        eventually("the warning", lambda: f"port {PORT} is unprotected: every local user can read" in node.log)


PAGE = """<script>
const send = (url, more) => fetch(url, {method: "POST", body: '{"key":"YQ=="}', ...more}).catch(() => 0)
send("http://127.0.0.1:PORT/v3/kv/put", {mode: "no-cors"})
  .then(() => send("http://localhost:PORT/v3/kv/put", {mode: "no-cors", referrerPolicy: "no-referrer"}))
  .then(() => document.forms[0].submit())
</script>
<form method=post enctype=text/plain action=http://127.0.0.1:PORT/v3/kv/put>
<input name='{"key":"YQ==","x":"' value='"}'></form>""".replace("PORT", str(PORT))


class Site(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(PAGE.encode())


@only_release
@pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
def test_a_web_page_cannot_use_food_dev(tmp_path):
    def browse(url):
        argv = ["chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
        argv += ["--disable-background-networking", "--disable-component-update", f"--user-data-dir={tmp_path}/browser"]
        argv += ["--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"]
        argv += ["--no-proxy-server", "--virtual-time-budget=10000", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        return subprocess.check_output([*argv, "--dump-dom", url], text=True, timeout=120)

    argv = [
        sys.executable,
        "-m",
        "food",
        "dev",
        str(tmp_path / "data"),
        f"--etcd-port={PORT}",
        "--etcd-hosts=mine.test",
    ]
    dev = subprocess.Popen(argv, cwd=ROOT, env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)})
    site, food = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site), Endpoint(f"127.0.0.1:{PORT}")
    threading.Thread(target=site.serve_forever, daemon=True).start()
    try:
        eventually("food dev comes up", food.ready)
        browse(f"http://page.test:{site.server_port}/")
        assert 'food_etcd_refusals_total{reason="origin"} 3.0' in food.get("/metrics")[1]
        assert "kvs" not in food.call("kv/range", key=b"a")
        assert "is not a name of this node" in browse(f"http://page.test:{PORT}/metrics"), "as after DNS rebinding"
        assert "food_up 1.0" in browse(f"http://mine.test:{PORT}/metrics")
    finally:
        site.shutdown()
        site.server_close()
        dev.terminate()
        dev.wait()
