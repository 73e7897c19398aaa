"""The client at the other end of a connection, and the checks that block requests from web pages.

A browser sends a page's POST to any port without a preflight, but names the page in the Origin header. A page whose
host name was pointed at loopback (DNS rebinding) can also read the responses, and its GET has no Origin. Its name
appears in the Host header, though.

With TLS, the server's certificate prevents rebinding. But a browser adds its client certificate to any page's POST, and
to its WebSocket, whose responses the page can read.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass

from food.gateway.memory.budget import Account
from food.gateway.proto.errors import PERMISSION_DENIED, RESOURCE_EXHAUSTED, EtcdError
from food.gateway.proto.headers import RequestHeaders
from food.shared.net.addresses import is_numeric_address

SHOWN_CHARS_MAX = 100  # of a header value quoted in an error
HOST = re.compile(r"(?:\[(.*)\]|(.*?)\.?)(?::\d*)?", re.S)
PORT = re.compile(r":\d+\Z")


@dataclass(slots=True)
class Peer:
    loopback: bool = False  # the client connected to a loopback address
    tls: bool = False  # if true, the client's certificate was verified
    common_name: str | None = None  # in that certificate
    key_hash: bytes = b""  # of its public key, if the cluster's own CA has issued it. Its name then means nothing
    rejection_reason: str = ""  # if set, all requests are refused for this reason
    over_capacity: bool = False  # the rejection is due to the connection limit
    hosts: Collection[str] = ()  # accepted Host names on loopback, in lowercase
    on_refusal: Callable[[str, str], None] = lambda reason, text: None
    account: Account | None = None
    address: str = ""  # the client's
    _good_host: str = ""  # the last Host value that passed the check

    def check_request(self, headers: RequestHeaders, *, allows_any_host: bool = False) -> EtcdError | None:
        """Return the error that refuses a request with these headers, or None if it is allowed.

        A request is refused if its connection was not admitted, or if it may come from a web page. With TLS, that is
        one with a foreign Origin. Without TLS, it is one with any Origin or, on loopback, a foreign Host. Both HTTP
        servers call this before they handle a request.
        """
        host, origin = headers.host, headers.origin
        if self.over_capacity:
            self.on_refusal("connections", self.rejection_reason)
            return EtcdError(RESOURCE_EXHAUSTED, f"food: {self.rejection_reason}")
        if self.rejection_reason:
            return self._refused("user", self.rejection_reason)
        if self.tls:
            if origin is None or _is_own_origin(origin, host):
                return None
            text = (
                f"the Origin header {origin[:SHOWN_CHARS_MAX]!a} is not this port's address, and web pages may not use"
                f" this port: leave it out, or send {'https://' + host[:SHOWN_CHARS_MAX]!a}"
            )
            return self._refused("origin", text)
        if origin is not None:
            return self._refused("origin", "the request has the header Origin: web pages may not use this port")
        if host != self._good_host and self.loopback and not allows_any_host:
            if not is_local_host(host, self.hosts):
                text = (
                    f"the Host header {host[:SHOWN_CHARS_MAX]!a} is not a name of this node: "
                    "use 127.0.0.1, or add it to etcd_hosts"
                )
                return self._refused("host", text)
            self._good_host = host
        return None

    def _refused(self, reason: str, text: str) -> EtcdError:
        self.on_refusal(reason, text)
        return EtcdError(PERMISSION_DENIED, f"food: {text}")


def _is_own_origin(origin: str, host: str) -> bool:
    """Return whether an Origin header names the host and the port that a TLS request was sent to.

    WebSocket libraries send that, with various schemes. No web page can, because this port serves none.
    """
    scheme, _, authority = origin.lower().removesuffix("/").rpartition("://")
    default_port = 80 if scheme in ("http", "ws") else 443
    return bool(host) and _with_port(authority, default_port) == _with_port(host.lower(), 443)


def _with_port(authority: str, default_port: int) -> str:
    return authority if PORT.search(authority) else f"{authority}:{default_port}"


def is_local_host(host: str, names: Collection[str]) -> bool:
    """Return whether a Host header is safe from DNS rebinding: empty, one of `names`, or an IP address."""
    found = HOST.fullmatch(host.lower())
    assert found, "HOST matches any string"
    name = found[1] or found[2]
    if not name or name in names:
        return True
    return is_numeric_address(name.partition("%")[0] if ":" in name else name) or is_numeric_address(host)
