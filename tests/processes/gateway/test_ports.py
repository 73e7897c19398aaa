"""The gateway's ports and who may use them: under a real agent and guardian, and under `food dev` with a browser."""

from __future__ import annotations

import http.server
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing
from itertools import islice

import pytest
from processes.gateway.follower import Follower
from support import handbook
from support.certificates import issue, revoke
from support.gateways import Endpoint, etcdctl
from support.marks import only_long, only_release
from support.paths import ROOT
from support.real_node import ADDRESS, RealNode
from support.waiting import eventually, exited

from food.foodctl.health.evaluation import OK, evaluate_status
from food.guardian import locks

PORT, METRICS = 23_795, 23_796
ELSEWHERE = "192.0.2.1"  # the test adds it to loopback; food counts it as remote, so clients need a certificate
PUT = ("put", "lamp", "on")


def parameters(**given):
    return {f"OCF_RESKEY_{name}": str(value) for name, value in given.items()}


def run(*argv, user=None):
    environment = {"PATH": os.environ["PATH"], "ETCDCTL_API": "3"}
    done = subprocess.run(argv, user=user, cwd="/", env=environment, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def try_etcdctl(url, *words, user=None):
    return run("etcdctl", f"--endpoints={url}", "--command-timeout=60s", "--dial-timeout=60s", *words, user=user)


def curl(url, *words, user=None):
    return run("curl", "-sSkg", "--max-time", "60", f"{url}/v3/kv/put", "-d", '{"key":"YQ=="}', *words, user=user)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to be nobody")
@pytest.mark.parametrize("local", ["", pytest.param("certificate", marks=only_long)])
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
            eventually("root writes", lambda url=url: try_etcdctl(url, *mine, *PUT) == "OK\n")
            revision = node.report()["revision"]
            if not local:  # the default
                for said in (try_etcdctl(url, *PUT, user="nobody"), curl(url, user="nobody")):
                    assert "nobody" in said and "group" in said
            else:
                for place in (url, url.replace("https", "http")):
                    hasty = ("--insecure-skip-tls-verify", "--command-timeout=500ms", "--dial-timeout=500ms")
                    assert "Error: " in try_etcdctl(place, *hasty, *PUT, user="nobody")
                    assert curl(place, user="nobody").startswith("curl: (")
            assert node.report()["revision"] == revision
        with node.client() as client:
            eventually("the ends", lambda: evaluate_status(client.status()).perfdata.get("certificate_days") == 1)
            assert evaluate_status(client.status()).level == OK
        assert "unprotected" not in node.log
        if not local:
            eventually("the log names the remedy", lambda: re.search(r"usermod -aG \S+ nobody", node.log))


@only_long
def test_metrics_need_no_etcd_port_and_count_failures_and_requests(tmp_path):
    """After a failure Pacemaker stops and starts the node, as is done here."""
    began = time.monotonic()
    with closing(RealNode(tmp_path)) as node:
        node.up()
        assert node.report()["failures"] == 0
        pid = locks.holder(str(node.run_dir / locks.DAEMON_LOCK))
        os.kill(pid, signal.SIGKILL)
        eventually("the daemon has ended", exited(pid))
        assert node("stop") == 0, node.errors
        node.up(**parameters(metrics_port=METRICS))
        with node.client() as client:
            for number in range(3):
                client.put("lamp", str(number))
            client.get("lamp")
        (writes, write_s), (reads, read_s), failures = map(node.report().get, ("writes", "reads", "failures"))
        passed_s = time.monotonic() - began
        assert failures == 1 and writes >= 3 and reads >= 1 and 0 < write_s < passed_s and 0 <= read_s < passed_s

        pages = Endpoint(f"{ADDRESS}:{METRICS}")
        eventually("the health page", pages.ready)
        assert "food_primary 1.0" in pages.get("/metrics")[1]
        assert "etcd_port" in pages.error("kv/put", key=b"a")
        listening = run("ss", "-Hltnp")
        assert re.findall(rf":(\d+) .*pid={node.gateway()},", listening) == [str(METRICS)]


@only_long
def test_agent_parameter_starts_a_gateway_that_is_replaced_if_it_hangs(tmp_path):
    """The guardian kills the hung gateway, which ends its watches. The log names an unprotected or taken port."""
    with closing(RealNode(tmp_path)) as node, ExitStack() as stack:
        node.up(**parameters(etcd_port=PORT, etcd_local="open", etcd_progress_s=1))
        gateway = Endpoint(f"{ADDRESS}:{PORT}")
        eventually("the gateway is healthy", gateway.ready)
        eventually("the warning", lambda: f"port {PORT} is unprotected" in node.log)
        gateway.etcdctl(*PUT)
        with node.client() as client:
            row = client.get("lamp")
        with closing(gateway.watch(key=b"quiet", progress_notify=True)) as responses:
            created, *reports = (response["result"] for response in islice(responses, 3))
        assert row.text == "on" and created["created"]
        assert [int(one["header"]["revision"]) for one in reports] == [row.revision] * 2

        follower = stack.enter_context(Follower(gateway, key=b"a"))
        os.kill(node.gateway(), signal.SIGSTOP)
        eventually("the end of the stream", lambda: follower.ended)
        with node.client() as client:
            client.put("a", "1")
        eventually("the event", lambda: follower.events == [("a", "1")])
        assert node("stop") == 0
        eventually("no process is left", lambda: not node.processes())

        taken = stack.enter_context(socket.create_server((ADDRESS, 0))).getsockname()[1]
        node.up(**parameters(etcd_port=taken))
        eventually("the log tells why", lambda: f"cannot listen on {ADDRESS} port {taken}" in node.log)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to add an address")
def test_clients_on_other_machines_use_tls_as_the_page_says(tmp_path):
    page = handbook.section("guides/security.md", "Use your own certificate authority")
    (settings,) = re.findall(r"^ *foodctl setup (etcd_cert=.*)$", page, re.MULTILINE)
    (command,) = re.findall(r"^ *\$ etcdctl (--endpoints=https:.*) get lamp$", page, re.MULTILINE)
    issue(tmp_path, ELSEWHERE)
    given = dict(word.replace("/etc/food", str(tmp_path)).split("=") for word in settings.split())
    options = re.sub(r"https://\S+", f"https://{ELSEWHERE}:{PORT}", command).split()
    with ExitStack() as stack:
        subprocess.run(["ip", "address", "add", f"{ELSEWHERE}/32", "dev", "lo"], check=True)
        stack.callback(subprocess.run, ["ip", "address", "delete", f"{ELSEWHERE}/32", "dev", "lo"], check=True)
        node = stack.enter_context(closing(RealNode(tmp_path, ELSEWHERE)))
        no_list = tmp_path / "ca.pem"
        assert node("validate-all", **parameters(etcd_port=PORT, etcd_crl=no_list, **given)) != 0
        assert f"etcd_crl {no_list}" in node.errors and "revocation list" in node.errors
        node.up(**parameters(etcd_port=PORT, **given))
        etcdctl(*options, *PUT, cwd=tmp_path)
        assert etcdctl(*options, "get", "lamp", cwd=tmp_path) == "lamp\non\n"
        without_certificate = options[0], f"--cacert={tmp_path}/ca.pem", "--command-timeout=500ms"
        assert "Error: " in run("etcdctl", *without_certificate, "get", "lamp")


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


@only_release  # tests/run installs chromium only then
def test_a_web_page_cannot_use_food_dev(tmp_path):
    def browse(url):
        argv = ["chromium", "--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]
        argv += ["--disable-background-networking", "--disable-component-update", f"--user-data-dir={tmp_path}/browser"]
        argv += ["--host-resolver-rules=MAP *.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost"]
        argv += ["--no-proxy-server", "--virtual-time-budget=10000", *(["--no-sandbox"] if os.geteuid() == 0 else [])]
        return subprocess.check_output([*argv, "--dump-dom", url], text=True, timeout=120)

    argv = [sys.executable, "-m", "food", "dev", tmp_path / "data", f"--etcd-port={PORT}", "--etcd-hosts=mine.test"]
    dev = subprocess.Popen(argv, cwd=ROOT, env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)})
    site, food = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Site), Endpoint(f"127.0.0.1:{PORT}")
    threading.Thread(target=site.serve_forever, daemon=True).start()
    try:
        eventually("food dev comes up", food.ready)
        browse(f"http://page.test:{site.server_port}/")
        assert 'food_etcd_refusals_total{reason="origin"} 3.0' in food.get("/metrics")[1]
        assert "kvs" not in food.call("kv/range", key=b"a")
        assert "not a name of this node" in browse(f"http://page.test:{PORT}/metrics"), "as after DNS rebinding"
        assert "food_up 1.0" in browse(f"http://mine.test:{PORT}/metrics")
    finally:
        site.shutdown()
        site.server_close()
        dev.terminate()
        dev.wait()
