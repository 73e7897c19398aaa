"""A small client of Kubernetes' API server. Threads may share it. It never repeats a request."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

TIMEOUT_S = 90.0  # the API server gives up after 60 s
CONNECT_S = 5.0
NO_ANSWER = (OSError, http.client.HTTPException)


class Refused(Exception):
    def __init__(self, status: int, text: str):
        super().__init__(f"{status}: {text[:500]}")
        self.status = status


def collection(resource: str, namespace: str = "default", group: str = "") -> str:
    """Return the URL path of a namespace's objects. `group` includes the version, as in apps/v1."""
    return f"{f'/apis/{group}' if group else '/api/v1'}/namespaces/{namespace}/{resource}"


def named(name: str, **fields: Any) -> dict[str, Any]:
    return {"metadata": {"name": name}, **fields}


def versions(objects: list[Any]) -> dict[str, int]:
    """Return each object's resourceVersion, which is the mod_revision of its key."""
    return {one["metadata"]["name"]: int(one["metadata"]["resourceVersion"]) for one in objects}


class Api:
    def __init__(
        self,
        address: tuple[str, int],
        ca: Path,
        cert: Path,
        key: Path,
        new_socket: Callable[[], socket.socket] = socket.socket,
    ):
        self._address, self._new_socket = address, new_socket
        self._tls = ssl.create_default_context(cafile=ca)
        self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 wants extensions that kubeadm leaves out
        self._tls.load_cert_chain(cert, key)
        self._idle: list[http.client.HTTPConnection] = []

    def close(self) -> None:
        """Close the idle connections. The next request opens a new one."""
        with contextlib.suppress(IndexError):
            while True:
                self._idle.pop().close()

    def text(self, verb: str, path: str, body: Any = None) -> str:
        """Send a request and return the response body; raise Refused or one of NO_ANSWER on failure."""
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._connect()
        try:
            connection.request(verb, path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        except BaseException:
            connection.close()
            self.close()  # they lead to the same server
            raise
        if not response.will_close:
            self._idle.append(connection)
        if response.status >= 300:
            raise Refused(response.status, text)
        return text

    def call(self, verb: str, path: str, body: Any = None) -> Any:
        return json.loads(self.text(verb, path, body))

    def get(self, path: str, **query: Any) -> Any:
        return self.call("GET", f"{path}?{urlencode(query)}")

    def has(self, path: str) -> bool:
        with contextlib.suppress(Refused, *NO_ANSWER):
            self.text("GET", path)
            return True
        return False

    def pages(self, path: str, limit: int) -> Iterator[list[Any]]:
        """Yield the pages of a list, requesting each one lazily."""
        query: dict[str, Any] = {"limit": limit}
        while query.get("continue") != "":
            page = self.get(path, **query)
            query["continue"] = page["metadata"].get("continue", "")
            yield page["items"]

    def watch(self, path: str, after: str, opened: Callable[[socket.socket], None]) -> Iterator[Any]:
        """Yield events until the stream ends. `opened` gets the socket, so that another thread can shut it down."""
        with contextlib.closing(self._connect()) as connection:
            connection.sock.settimeout(None)
            opened(connection.sock)
            connection.request("GET", f"{path}?watch=true&resourceVersion={after}")
            with connection.getresponse() as response:
                if response.status != 200:
                    raise Refused(response.status, response.read().decode())
                while (line := response.readline()).endswith(b"\n"):
                    yield json.loads(line)

    def _connect(self) -> http.client.HTTPConnection:
        with self._new_socket() as plain:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # A server that loses its power closes nothing.
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL):
                plain.setsockopt(socket.IPPROTO_TCP, option, 1)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, round(CONNECT_S * 1000))
            plain.settimeout(TIMEOUT_S)
            plain.connect(self._address)
            connection = http.client.HTTPConnection(*self._address)
            connection.sock = self._tls.wrap_socket(plain, server_hostname=self._address[0])
        return connection
