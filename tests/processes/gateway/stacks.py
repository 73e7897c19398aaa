"""Third-party gRPC and HTTP implementations, used as clients of food or etcd, and as proxies in front of them."""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import subprocess
from pathlib import Path
from typing import NamedTuple

from lab import packages
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

NODE_MODULES = ROOT / ".venv" / "node_modules"  # tests/run --release installs grpc-js there
WAIT_S = int(HANG_TIMEOUT_S)


class Route(NamedTuple):
    """The endpoints and TLS settings for reaching a server."""

    http1: str  # HOST:PORT
    http2: str
    certificates: Path | None = None  # with them, it is TLS
    padding: int = 20  # bytes that nghttp adds to its frames

    def url(self, endpoint, path):
        return f"{'https' if self.certificates else 'http'}://{endpoint}{path}"

    def files(self):
        """Return the paths of the CA certificate, the client key and the client certificate, or [] without TLS."""
        return [f"{self.certificates}/{name}" for name in ("ca.pem", "client.key", "client.pem") if self.certificates]


def run(*argv, check=True, **options):
    done = subprocess.run([*map(str, argv)], capture_output=True, timeout=600, check=False, **options)
    assert not (check and done.returncode), done
    return done


@contextlib.contextmanager
def server(argv, directory, *endpoints):
    """Run a server in `directory`, and yield its process once it listens on all endpoints."""
    with (directory / f"{Path(argv[0]).name}.log").open("a") as log:
        process = subprocess.Popen([*map(str, argv)], cwd=directory, stdout=log, stderr=log)

    def listens(host, port):
        assert process.poll() is None, Path(log.name).read_text()
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    try:
        eventually(f"{argv[0]} listens", lambda: all(listens(*one.split(":")) for one in endpoints))
        yield process
    finally:
        process.kill()
        process.wait()


# --- Proxies ---

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
http {{
    access_log off; client_max_body_size 0; proxy_buffering off; client_body_buffer_size 8m;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{ listen {route.http1}; location / {{ proxy_pass http://{behind}; }} }}
    server {{
        listen {route.http2} http2;
        location / {{ proxy_pass http://{behind}; proxy_http_version 1.1; }}
        location ~ ^/[a-z0-9.]+\\.[A-Z] {{ grpc_pass {behind}; }}
    }}
}}
"""
HAPROXY = """
global
    nbthread 1
    maxconn 200
    stats socket unix@haproxy.sock
defaults
    mode http
    timeout connect 60s
    timeout check 60s
    timeout client 60s
    timeout server 60s
"""


@contextlib.contextmanager
def nginx(directory, host, behind):
    """Run nginx as a proxy, and yield its Route.

    gRPC is forwarded as gRPC. JSON is forwarded as HTTP/1.0, nginx's default, or as 1.1 if it arrived over HTTP/2.
    """
    route = Route(f"{host}:23801", f"{host}:23802")
    (directory / "nginx.conf").write_text(NGINX.format(route=route, behind=behind.http1))
    with server(["/usr/sbin/nginx", "-e", "stderr", "-p", directory, "-c", "nginx.conf"], directory, *route[:2]):
        yield route


@contextlib.contextmanager
def haproxy(directory, host, behind, checks=None):
    """Run haproxy as a proxy that offers both HTTP versions to the server by ALPN, and yield its Route.

    `checks` maps the names of additional backends to their option and server.
    """
    route = Route(f"{host}:23803", f"{host}:23803", padding=0)  # haproxy 2.6 refuses nghttp's padding
    ca, *both = behind.files()
    (directory / "both.pem").write_text("".join(Path(path).read_text() for path in both))
    tls = f"{behind.http2} ssl ca-file {ca} crt both.pem verify required alpn h2,http/1.1"
    sections = [f"listen etcd\n bind {route.http1}\n server one {tls}\n"]
    for name, (option, where) in (checks or {}).items():
        sections.append(f"backend {name}\n {option}\n server one {where.replace('TLS', tls)} check inter 1000 fall 1\n")
    (directory / "haproxy.cfg").write_text(HAPROXY + "".join(sections))
    with server(["/usr/sbin/haproxy", "-db", "-f", "haproxy.cfg"], directory, route.http1):
        yield route


def haproxy_checks(directory):
    """Return the HTTP status of each backend's last health check."""
    with socket.socket(socket.AF_UNIX) as control, contextlib.chdir(directory):
        control.connect("haproxy.sock")
        control.sendall(b"show stat\n")
        with control.makefile() as lines:
            names, *rows = (line.removeprefix("# ").split(",") for line in lines if line.strip())
    return {row[0]: row[names.index("check_code")] for row in rows if row[1] == "one" and row[0] != "etcd"}


# --- Clients of HTTP. Each returns the status, the headers with the trailers, and the body ---


def curl(route, directory, verb, path, body, headers, version="--http1.1"):
    argv = ["curl", "-sS", "--noproxy", "*", "-m", WAIT_S, "-o", "body", "-D", "-"]
    argv += ["--http2" if route.certificates and "http2" in version else version]
    argv += [word for pair in zip(("--cacert", "--key", "--cert"), route.files(), strict=False) for word in pair]
    argv += ["-I"] if verb == "HEAD" else ["-X", verb]
    argv += [word for name, value in headers.items() for word in ("-H", f"{name}: {value}")]
    argv += ["--data-binary", "@-"] if body is not None else []
    (directory / "body").write_bytes(b"")
    url = route.url(route.http2 if "http2" in version else route.http1, path)
    output = run(*argv, url, input=body, cwd=directory, check=False).stdout.decode()
    status = [0, *map(int, re.findall(r"^HTTP/\S+ (\d+)", output, re.M))][-1]
    found = {name.lower(): value for name, value in re.findall(r"^([\w-]+): (.*?)\r", output, re.M)}
    return status, found, b"" if verb == "HEAD" else (directory / "body").read_bytes()


def curl_http2(*request):
    return curl(*request, version="--http2-prior-knowledge")


def nghttp(route, directory, verb, path, body, headers):
    """Send a request with nghttp, using padding, priorities, small windows and no table for response headers."""
    argv = ["nghttp", "-t", WAIT_S, f"--padding={route.padding}", "--window-bits=10", "--header-table-size=0"]
    argv += [word for pair in zip(("--key", "--cert"), route.files()[1:], strict=False) for word in pair]
    argv += [word for name, value in ({":method": verb} | headers).items() for word in ("-H", f"{name}: {value}")]
    if body is not None:
        (directory / "sent").write_bytes(body)
        argv += ["-d", "sent"]
    if "grpc" in headers.get("content-type", ""):  # only its log has the trailers
        output = run(*argv, "-vn", route.url(route.http2, path), cwd=directory, check=False).stdout.decode()
        found = dict(re.findall(r"recv \(stream_id=\d+\) (\S+): (.*)", output))
        return int(found.get(":status", 0)), found, b""
    got = run(*argv, "--har=har", route.url(route.http2, path), cwd=directory, check=False).stdout
    entries = json.loads((directory / "har").read_text())["log"]["entries"]
    response = entries[0]["response"] if entries else {"status": 0, "headers": []}
    return response["status"], {one["name"]: one["value"] for one in response["headers"]}, got


# --- Clients of gRPC. Each makes all calls in one process, and returns the code, the text and the messages of each ---

GRPCIO = """
import json, sys, grpc
endpoint, *files = sys.argv[1:]
pems, options = [open(path, "rb").read() for path in files], [("grpc.enable_http_proxy", 0)]
options.append(("grpc.service_config", '{"healthCheckConfig": {"serviceName": ""}}'))
options.append(("grpc.lb_policy_name", "round_robin"))  # which sends calls only while Health/Watch says SERVING
if pems:
    channel = grpc.secure_channel(endpoint, grpc.ssl_channel_credentials(*pems), options)
else:
    channel = grpc.insecure_channel(endpoint, options)
found = []
for call in json.load(sys.stdin):
    sent, got = [bytes.fromhex(message) for message in call["messages"]], []
    given = {"timeout": call["timeout_s"], "compression": getattr(grpc.Compression, call["compression"].title(), None)}
    try:
        if call["take"] is None:
            got.append(channel.unary_unary(call["path"])(*sent, **given))
        else:
            responses = channel.stream_stream(call["path"])(iter(sent), **given)
            got += [response for _, response in zip(range(call["take"]), responses)]
            responses.cancel()
        found.append([0, "", [message.hex() for message in got]])
    except grpc.RpcError as error:
        found.append([error.code().value[0], error.details(), []])
json.dump(found, sys.stdout)
"""
GRPC_JS_CLIENT = """
const grpc = require("@grpc/grpc-js"), fs = require("fs");
const [endpoint, ...files] = process.argv.slice(1), same = (bytes) => bytes;
const credentials = files.length
  ? grpc.credentials.createSsl(...files.map((path) => fs.readFileSync(path))) : grpc.credentials.createInsecure();
const client = (number) => new grpc.Client(endpoint, credentials, {
  "grpc.enable_http_proxy": 0, "grpc.default_compression_algorithm": number, "grpc.ssl_target_name_override": "node" });
const clients = { "": client(0), deflate: client(1), gzip: client(2) };
const make = (call) => new Promise((done) => {
  const sent = call.messages.map((message) => Buffer.from(message, "hex")), got = [];
  const options = { deadline: Date.now() + 1000 * call.timeout_s }, by = clients[call.compression];
  const end = (error) => done(error ? [error.code, error.details, []] : [0, "", got]);
  const take = (message) => got.push(message.toString("hex"));
  if (call.take === null)
    return by.makeUnaryRequest(call.path, same, same, sent[0], options, (error, one) => end(error, one && take(one)));
  const stream = by.makeBidiStreamRequest(call.path, same, same, options).on("error", end);
  stream.on("status", (status) => status.code || stream.on("end", end));
  stream.on("data", (one) => got.length < call.take && take(one) === call.take && (end(), stream.cancel()));
  sent.forEach((message) => stream.write(message));
  stream.end();
});
(async () => {
  const found = [];
  for (const call of JSON.parse(fs.readFileSync(0, "utf8"))) found.push(await make(call));
  process.stdout.write(JSON.stringify(found), () => process.exit());
})();
"""


def grpcio(route, calls):
    return json.loads(run(packages.PYTHON, "-c", GRPCIO, route.http2, *route.files(), input=calls).stdout)


def grpc_js(route, calls):
    argv = "node", "-e", GRPC_JS_CLIENT, route.http2, *route.files()
    return json.loads(run(*argv, input=calls, env=os.environ | {"NODE_PATH": str(NODE_MODULES)}).stdout)
