"""Well-behaved clients that must not notice the load that others put on their gateway."""

import contextlib
import http.client
import json
import threading
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor

from processes.gateway.call_kinds import LARGEST_VALUE
from processes.gateway.stream_kinds import open_streams
from support.gateways import to_json
from support.processor_time import ProcessorTime, is_overdue
from support.waiting import eventually

from food.gateway.memory.streams import UNREAD_S_MAX

LEASE_S = 5
LOAD_S = UNREAD_S_MAX + 2  # longer than LEASE_S, and long enough for unread streams to be ended


@contextlib.contextmanager
def bystanders(gateway):
    """Write, watch, and renew a lease during the body, and assert that none of that fails."""
    is_over, written, seen = threading.Event(), [], []
    lease = gateway.ok("lease/grant", TTL=2 * LEASE_S)["ID"]  # `renew` allows that much only on a busy machine
    # etcd's clients keep their connection. A new one can wait for seconds if the load fills the listener's backlog.
    renewals = http.client.HTTPConnection(gateway.endpoint, timeout=gateway.timeout_s)
    renewals.connect()
    watch = gateway.watch(key=b"count")
    assert next(watch)["result"]["created"]

    def write():
        while not is_over.wait(0.02):
            gateway.ok("kv/put", key=b"count", value=b"%d" % len(written))
            written.append(b"%d" % len(written))

    def renew():
        while not is_over.is_set():
            machine = ProcessorTime()
            is_over.wait(LEASE_S / 3)  # as etcd's clients do
            renewals.request("POST", "/v3/lease/keepalive", to_json({"ID": lease}), {"Authorization": gateway.token})
            reply = json.loads(renewals.getresponse().read())
            assert int(reply.get("result", {}).get("TTL", 0)) > 0, reply
            assert not is_overdue(machine.passed_s, LEASE_S, machine), f"a lease of {LEASE_S} s would expire: {machine}"

    def follow():
        while b"end" not in seen[-1:]:
            seen.extend(b64decode(event["kv"]["value"]) for event in next(watch)["result"]["events"])

    with ThreadPoolExecutor(3) as threads, contextlib.closing(watch), contextlib.closing(renewals):
        writer, renewer, follower = map(threads.submit, (write, renew, follow))
        try:
            yield
            goal = len(written) + 10  # the end of the calls causes work, too
            eventually("further writes", lambda: writer.done() or len(written) >= goal)
        finally:
            is_over.set()
            writer.exception()
            renewer.exception()  # before its connection is closed
            gateway.call("kv/put", key=b"count", value=b"end")
            follower.exception()
    assert [writer.result(), renewer.result(), follower.result(), seen] == [None, None, None, [*written, b"end"]]
    assert int(gateway.ok("lease/timetolive", ID=lease)["TTL"]) >= 0


def check_new_watch(gateway):
    """Assert that another client can begin a watch, and gets the largest value."""
    with contextlib.closing(gateway.watch(key=b"new")) as watch:
        assert next(watch)["result"]["created"]
        gateway.ok("kv/put", key=b"new", value=LARGEST_VALUE)
        assert b64decode(next(watch)["result"]["events"][0]["kv"]["value"]) == LARGEST_VALUE


def check_resumed_watch(gateway):
    """Assert that another client can resume a watch that has missed one small change."""
    revision = gateway.ok("kv/put", key=b"resumed", value=b"missed")["header"]["revision"]
    with contextlib.closing(gateway.watch(key=b"resumed", start_revision=revision)) as watch:
        assert next(watch)["result"]["created"]
        assert b64decode(next(watch)["result"]["events"][0]["kv"]["value"]) == b"missed"


def apply_load(gateway, load, protocol):
    """Open the streams of a load and make its changes, and assert that bystanders and all readers are served."""
    load.before(gateway)
    with bystanders(gateway), contextlib.ExitStack() as stack:
        streams = open_streams(gateway, load, protocol, stack)
        if load.read_bytes is None:
            time.sleep(1)  # these clients cannot tell when their streams have begun
            load.change(gateway)
            time.sleep(LOAD_S)
        else:
            eventually("the first responses", lambda: streams.least_bytes() >= 0)
            load.change(gateway)
            eventually("all responses", lambda: streams.least_bytes() >= load.read_bytes)
        check_new_watch(gateway)
        check_resumed_watch(gateway)
