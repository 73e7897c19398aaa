"""What is known of the client at the other end of a connection, and the refusal of what a web page could send.

A browser sends a page's POST to any port without asking, but names the page in the header Origin. A page whose own name
was pointed at loopback (DNS rebinding) may read the answers, too, and its GET has no Origin. But its name is in Host.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass

from food.gateway.memory.budget import Account
from food.gateway.proto.errors import PERMISSION_DENIED, RESOURCE_EXHAUSTED, EtcdError
from food.shared.addresses import is_numeric_address

SHOWN_CHARS_MAX = 100  # of a header, in a refusal
HOST = re.compile(r"(?:\[(.*)\]|(.*?)\.?)(?::\d*)?", re.S)


@dataclass(slots=True)
class Peer:
    loopback: bool = False  # it has connected to a loopback address
    tls: bool = False  # if so, its certificate was verified
    common_name: str | None = None  # in that certificate
    uid: int | None = None  # of its socket; known only with etcd_local=group
    rejection_reason: str = ""  # why none of its requests is served
    over_capacity: bool = False  # that is for want of memory
    hosts: Collection[str] = ()  # the names that it may call this node by on loopback, in lower case
    on_refusal: Callable[[str, str], None] = lambda reason, text: None
    account: Account | None = None
    _good_host: str = ""  # of its last request

    def check_request(self, host: str, has_origin: bool) -> EtcdError | None:
        """Of a request with these headers. Both servers ask before they look at anything else."""
        if self.over_capacity:
            self.on_refusal("connections", self.rejection_reason)
            return EtcdError(RESOURCE_EXHAUSTED, f"food: {self.rejection_reason}")
        if self.rejection_reason:
            return self._refused("user", self.rejection_reason)
        if self.tls:
            return None
        if has_origin:
            return self._refused("origin", "the request has the header Origin: web pages may not use this port")
        if host != self._good_host and self.loopback:
            if not is_local_host(host, self.hosts):
                text = f"{host[:SHOWN_CHARS_MAX]!a} is not a name of this node: use 127.0.0.1, or add it to etcd_hosts"
                return self._refused("host", text)
            self._good_host = host
        return None

    def _refused(self, reason: str, text: str) -> EtcdError:
        self.on_refusal(reason, text)
        return EtcdError(PERMISSION_DENIED, f"food: {text}")


def is_local_host(host: str, names: Collection[str]) -> bool:
    """Whether no web page from elsewhere can have this Host."""
    found = HOST.fullmatch(host.lower())
    assert found, "it matches any text"
    name = found[1] or found[2]
    if not name or name in names:
        return True
    return is_numeric_address(name.partition("%")[0] if ":" in name else name) or is_numeric_address(host)
