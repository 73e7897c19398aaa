"""A program that deletes 10,000 keys in one revision while 1,000 clients watch them, and checks every client's events.

Its argument is the primary's client.sock.
"""

import contextlib
import resource
import sys
import time

import msgpack
import zmq

KEYS, WATCHERS, TIMEOUT_S = 10_000, 1_000, 120
RANGE = [b"/watched/", b"/watched0"]


def main(path):
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with zmq.Context() as context, contextlib.ExitStack() as stack:
        context.linger, context.rcvtimeo = 0, TIMEOUT_S * 1000
        writer, *watchers = sockets = [stack.enter_context(context.socket(zmq.DEALER)) for _ in range(1 + WATCHERS)]
        for socket in sockets:
            socket.connect(f"ipc://{path}")

        def call(kind, body):
            writer.send(msgpack.packb([1, kind, body]))
            _, status, value = msgpack.unpackb(writer.recv())
            assert status == 0, value
            return value

        def transact(ops):
            return call("w", msgpack.packb([0, 0, 0, "txn", [], ops, []]))[0]

        keys = [b"/watched/%05d" % number for number in range(KEYS)]
        for first in range(0, KEYS, 100):
            transact([["put", key, b"v", 0] for key in keys[first : first + 100]])
        cluster, revision, _ = call("e", RANGE)
        request, poller = msgpack.packb([1, "e", [cluster, *RANGE, revision]]), zmq.Poller()
        for watcher in watchers:
            poller.register(watcher, zmq.POLLIN)
            watcher.send(request)
        time.sleep(0.3)  # so that most of them wait by now
        deleted_at = transact([["del", *RANGE]])
        events, deadline_s = msgpack.packb([[key, None, deleted_at] for key in keys]), time.monotonic() + TIMEOUT_S
        while poller.sockets:
            assert time.monotonic() < deadline_s, f"{len(poller.sockets)} clients have not got their events"
            for watcher, _ in poller.poll(1_000):
                if (reply := watcher.recv()).endswith(events):
                    poller.unregister(watcher)
                    continue
                _, status, value = msgpack.unpackb(reply)
                assert status == "busy" or (status == 0 and value[1] < deleted_at and not value[2]), (status, value)
                watcher.send(request)
            time.sleep(0.02)


if __name__ == "__main__":
    main(*sys.argv[1:])
