"""Tests that clients lose access when etcd_crl lists one of their CAs, or when one is removed from etcd_ca."""

import asyncio
import contextlib
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.certificates import revoke
from support.marks import only_long, plain_cases
from support.waiting import HANG_TIMEOUT_S, eventually
from unit.gateway.listen.listening import visit

from food.gateway.listen import listeners

ADDRESSES = "127.0.0.1", "127.0.0.2"
TLS12, TLS13 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
CERTIFICATES = [  # name, issuer, subject, whose key it has
    ("ca", "", "root", "ca"),
    ("node", "ca", "node", "node"),
    ("upper", "ca", "upper", "upper"),
    ("middle", "upper", "middle", "middle"),
    ("issuing", "middle", "issuing", "issuing"),
    ("renewed", "middle", "issuing", "issuing"),
    ("rekeyed", "middle", "issuing", "rekeyed"),
    ("app", "issuing", "app", "app"),
    ("other", "", "other", "other"),
    ("bystander", "other", "bystander", "bystander"),
]
PUT = b'POST /v3/kv/put HTTP/1.1\r\nContent-Length: 14\r\n\r\n{"key":"YQ=="}'
WATCH = b'POST /v3/watch HTTP/1.1\r\nContent-Length: 33\r\n\r\n{"create_request":{"key":"dw=="}}'


@pytest.fixture(scope="module")
def pki(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pki")
    for name, issuer, subject, key in CERTIFICATES:
        is_authority = name not in ("node", "app", "bystander")
        words = f"openssl req -x509 -config /dev/null -nodes -days 2 -subj /CN={subject} -out {name}.pem"
        words += f" -addext basicConstraints=critical,CA:{str(is_authority).upper()}"
        words += f" -newkey ed25519 -keyout {key}.key" if key == name else f" -key {key}.key"
        words += f" -CA {issuer}.pem -CAkey {issuer}.key" * bool(issuer)
        subprocess.run(words.split(), cwd=directory, check=True, capture_output=True)
    return directory


class Site:
    """A helper that writes a gateway's TLS files, runs the gateway, and creates client contexts."""

    def __init__(self, pki, directory):
        self.pki, self.directory, self.loads = pki, directory, 0

    def write(self, file, names, tail=""):
        (self.directory / "new").write_text("".join((self.pki / f"{n}.pem").read_text() for n in names.split()) + tail)
        return (self.directory / "new").replace(self.directory / file)

    def visit(self, client, authorities, **options):
        files = {"cert": self.write("cert", "node"), "key": self.pki / "node.key", "ca": self.write("ca", authorities)}
        options = {name: str(path) for name, path in (files | options).items()}
        return visit(client, local="certificate", addresses=",".join(ADDRESSES), tls12=True, **options)

    def client(self, chain, version=TLS13):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.maximum_version = False, version
        context.load_verify_locations(self.pki / "ca.pem")
        context.load_cert_chain(self.write("chain", chain), self.pki / f"{chain.split()[0]}.key")
        return context

    def reload(self):
        """Make the gateway load its files now, and wait until it has."""
        self.loads += 1
        eventually("the files are loaded", lambda: self.loads == 0)


@pytest.fixture(params=["uvloop", pytest.param("asyncio", marks=only_long)])
def site(request, pki, tmp_path, monkeypatch):
    if request.param == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    made, load = Site(pki, tmp_path), listeners.Listeners._load_certificates

    async def load_on_request(self, services):
        # Each load ends all TLS sessions, so a test of resumption must control when one happens.
        if requested := made.loads or not self._tls:
            await load(self, services)
            made.loads = max(0, made.loads - requested)

    async def renew_and_serve_watches(self, services):
        await asyncio.gather(renew(self, services), services.watches.run())

    renew = listeners.Listeners.renew_certificates
    monkeypatch.setattr(listeners.Listeners, "renew_certificates", renew_and_serve_watches)
    monkeypatch.setattr(listeners, "LOAD_EVERY_S", 0.005)
    monkeypatch.setattr(listeners.Listeners, "_load_certificates", load_on_request)
    return made


def connect(port, context, address=ADDRESSES[0], **options):
    return context.wrap_socket(socket.create_connection((address, port), HANG_TIMEOUT_S), **options)


def exchange(connection, request, until):
    """Return whether the reply reaches `until` before the connection ends."""

    def run():
        reply = b""
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            connection.sendall(request)
            while until not in reply and (chunk := connection.recv(4096)):
                reply += chunk
        return until in reply

    # Python 3.13 blames a thread's last broken pipe on its next read of any TLS socket (CPython #148594).
    with ThreadPoolExecutor() as thread:
        return thread.submit(run).result()


def writes(connection):
    return exchange(connection, PUT, b'"revision"')


def is_admitted(port, context, **options):
    with contextlib.suppress(ConnectionError, ssl.SSLError), connect(port, context, **options) as connection:
        return writes(connection)
    return False


def has_access_after(change, site, port, chain):
    """Apply `change`, and return whether the client with this certificate chain keeps its access.

    Assert that all kinds of its connections agree, and that another client is unaffected.
    """
    modern, old = site.client(chain), site.client(chain, TLS12)
    with contextlib.ExitStack() as stack:

        def opened(*args, **options):
            return stack.enter_context(connect(port, *args, **options))

        bystander = opened(site.client("bystander"))
        idle = [opened(context, address) for context in (old, modern) for address in ADDRESSES]
        assert all(map(writes, idle))
        session = idle[0].session
        idle.append(opened(old, session=session))
        assert idle[-1].session_reused and writes(idle[-1])
        unfinished = [opened(context, do_handshake_on_connect=False) for context in (old, modern)]
        unfinished.append(opened(old, session=session, do_handshake_on_connect=False))
        watch = opened(modern)  # accepted after those, so their handshakes have begun with the present files
        assert exchange(watch, WATCH, b'"created"')

        change()
        site.reload()

        assert exchange(bystander, PUT.replace(b"YQ==", b"dw=="), b'"revision"')
        found = [exchange(watch, b"", b'"events"'), *map(writes, idle + unfinished)]
        found += [is_admitted(port, modern), is_admitted(port, old, session=session)]
    assert len({*found}) == 1, found
    return found[0]


@pytest.mark.parametrize(
    ("chain", "before", "after", "revoked", "keeps_access"),
    [
        ("app issuing middle", "issuing", "issuing", "middle", False),
        pytest.param("app issuing middle upper ca", "issuing", "issuing", "upper", False, marks=only_long),
        pytest.param("app middle", "issuing upper", "issuing upper", "upper", False, marks=only_long),
        ("app", "issuing", "issuing middle", "middle", False),
        pytest.param("app issuing middle upper ca", "issuing", "issuing", "rekeyed", True, marks=only_long),
        ("app issuing middle upper ca", "issuing", "issuing", "ca", True),  # a root's serial may be another's, too
    ],
)
def test_a_revoked_authority_ends_all_access(site, chain, before, after, revoked, keeps_access):
    def change():
        site.write("ca", f"{after} other")
        revoke(site.pki, site.directory, revoked)

    crl = revoke(site.pki, site.directory)
    assert (
        site.visit(lambda port: has_access_after(change, site, port, chain), f"{before} other", crl=crl) == keeps_access
    )


@plain_cases(1)
@pytest.mark.parametrize(
    ("chain", "before", "after", "keeps_access"),
    [
        ("app", "issuing", "", False),
        ("app other", "issuing", "", False),  # sending a trusted certificate proves nothing
        ("app", "issuing", "rekeyed", False),
        pytest.param("app", "issuing middle upper ca", "middle upper ca", False, marks=only_long),
        pytest.param("app issuing middle upper", "ca", "", False, marks=only_long),
        pytest.param("app", "app", "", False, marks=only_long),
        ("app", "app", "app", True),
        ("app", "issuing", "renewed", True),
        pytest.param("app issuing middle upper", "ca", "issuing", True, marks=only_long),
    ],
)
def test_a_removed_authority_ends_all_access(site, capfd, chain, before, after, keeps_access):
    def client(port):
        return has_access_after(lambda: site.write("ca", f"{after} other"), site, port, chain)

    assert site.visit(client, f"{before} other") == keeps_access
    assert ("'app'" in capfd.readouterr().err) != keeps_access


@pytest.mark.parametrize(
    "fault", ["cut off", "wrong key", *(pytest.param(one, marks=only_long) for one in ("missing", "empty"))]
)
def test_a_file_that_fails_to_load_disconnects_nobody(site, fault):
    def change():
        cut = (site.pki / "issuing.pem").read_text()[:100]
        path = site.write("ca", "" if fault == "empty" else "other", cut if fault == "cut off" else "")
        if fault == "missing":
            path.unlink()
        if fault == "wrong key":
            site.write("cert", "app")

    assert site.visit(lambda port: has_access_after(change, site, port, "app"), "issuing other")
