"""Clients of Kubernetes, each in threads of its own: a writer of objects, a watcher, and a user of a Service."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

from support.kubernetes_api import NO_ANSWER, Api, Refused, named, versions

EVERY_S = 0.25  # a writer starts another object, whether or not its earlier writes have finished
OBJECTS_MAX = 200  # in flight per writer
RETRY_S = 0.5
SERVICE_CONNECT_S = 1.0  # the kernel accepts a connection, however busy the pod is
SERVICE_REPLY_S = 20.0
# The kernel remembers for two minutes which pod a failed connection went to. If it chose that source port again, a
# new connection would go to the same dead pod, although the Service is correct.
SOURCE_PORTS = itertools.cycle(range(20_000, 30_000))
GONE = 410
ABSENT = "absent"


class Write(NamedTuple):
    """One write request. Times are wall-clock times, as in Pacemaker's log."""

    began: float
    ended: float
    acknowledged: bool


@contextlib.contextmanager
def repeated(step: Callable[[], object], every_s: float, interrupt: Callable[[], object] = bool) -> Iterator[None]:
    """Run `step` repeatedly in a thread while the body runs. Re-raise its exception at the end."""
    ended = threading.Event()

    def repeat() -> None:
        step()
        while not ended.wait(every_s):
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
            while not running.done():
                interrupt()
                time.sleep(0.05)
        running.result()


class Writer:
    """Creates ConfigMaps, changes each one once, and deletes every other one."""

    def __init__(self, name: str, api: Api, path: str):
        self.writes: list[Write] = []
        self.allowed: dict[str, set[str]] = {}  # by object: its acknowledged state, and that of a failed write
        self._api, self._path = api, path
        self._names = (f"{name}-{number}" for number in itertools.count())

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Write while the body runs, and wait for all writes to finish afterwards."""
        begun: list[Future[None]] = []
        with (
            ThreadPoolExecutor(OBJECTS_MAX) as pool,
            repeated(lambda: begun.append(pool.submit(self._write, next(self._names), len(begun) % 2 == 1)), EVERY_S),
        ):
            yield
        for one in begun:
            one.result()

    def _write(self, name: str, deleted: bool) -> None:
        steps = [("POST", self._path, "created"), ("PUT", f"{self._path}/{name}", "changed")]
        self.allowed[name] = {ABSENT}
        for verb, path, state in [*steps, ("DELETE", f"{self._path}/{name}", ABSENT)] if deleted else steps:
            self.allowed[name].add(state)
            began = time.time()
            try:
                self._api.text(verb, path, None if state == ABSENT else named(name, data={"state": state}))
            except (Refused, *NO_ANSWER) as error:
                self.writes.append(Write(began, time.time(), False))
                # "Not found" would deny an acknowledged create; "exists" would mean that one was executed twice.
                assert getattr(error, "status", 500) not in (404, 409), f"{verb} {name}: {error}"
                return
            self.writes.append(Write(began, time.time(), True))
            self.allowed[name] = {state}

    def acknowledged(self, since: float) -> list[float]:
        return sorted(write.ended for write in self.writes if write.acknowledged and write.ended >= since)

    def wrong(self, objects: list[Any]) -> dict[str, str]:
        """Return the objects whose state contradicts the acknowledged writes."""
        found = {one["metadata"]["name"]: one.get("data", {}).get("state") for one in objects}
        return {
            name: state for name, allowed in self.allowed.items() if (state := found.get(name, ABSENT)) not in allowed
        }


class Watcher:
    """Caches objects like a Kubernetes informer: it lists once, and again only after "410 Gone"."""

    def __init__(self, api: Api, path: str):
        self.cache: dict[str, int] = {}  # each object's resourceVersion
        self.lists = self.streams = 0
        self._api, self._path = api, path
        self._after = ""
        self._socket: socket.socket | None = None

    def running(self) -> contextlib.AbstractContextManager[None]:
        return repeated(self._follow, RETRY_S, self._interrupt)

    def _follow(self) -> None:
        try:
            if not self._after:
                listed = self._api.get(self._path)
                self.cache, self._after = versions(listed["items"]), listed["metadata"]["resourceVersion"]
                self.lists += 1
            for event in self._api.watch(self._path, self._after, self._opened):
                self._on_event(event["type"], event["object"])
        except Refused as refused:
            if refused.status == GONE:
                self._after = ""
        except NO_ANSWER:
            pass

    def _on_event(self, kind: str, one: Any) -> None:
        if kind == "ERROR":
            raise Refused(one["code"], one["message"])
        name, version = one["metadata"]["name"], one["metadata"]["resourceVersion"]
        assert int(version) > int(self._after), f"{name} at {version} came after {self._after}"
        assert (kind == "ADDED") == (name not in self.cache), f"{kind} {name} at {version}: an event is missing"
        if kind == "DELETED":
            del self.cache[name]
        else:
            self.cache[name] = int(version)
        self._after = version

    def _opened(self, opened: socket.socket) -> None:
        self._socket = opened
        self.streams += 1

    def _interrupt(self) -> None:
        with contextlib.suppress(OSError):
            if self._socket:
                socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # below TLS, which the other thread is using


class ServiceUser:
    """Asks the Service of the guide's Deployment for a pod's name, on a new connection each time."""

    def __init__(self, address: str, new_socket: Callable[[], socket.socket]):
        self.last_failure = 0.0  # the wall-clock time at which that request began
        self._address, self._new_socket = address, new_socket

    def running(self) -> contextlib.AbstractContextManager[None]:
        return repeated(self.ask, EVERY_S)

    def ask(self) -> str:
        """Return the name of the pod that has answered, or "" if none has."""
        began, connection = time.time(), http.client.HTTPConnection(self._address)
        with self._new_socket() as connection.sock:
            connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            connection.sock.bind(("", next(SOURCE_PORTS)))
            try:
                connection.sock.settimeout(SERVICE_CONNECT_S)
                connection.sock.connect((self._address, connection.port))
                connection.sock.settimeout(SERVICE_REPLY_S)
                connection.request("GET", "/hostname")
                with connection.getresponse() as response:
                    return response.read().decode().strip()
            except NO_ANSWER:
                self.last_failure = began
                return ""
