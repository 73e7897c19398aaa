"""Operations that tests need on a node and foodctl lacks. Tests run it there as `on_node.py COMMAND ARGUMENT…`."""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import zmq

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))  # for food

from food.client import retry
from food.client.client import Client
from food.client.errors import OutcomeUnknown
from food.client.retry import VALUE_BYTES_MAX
from food.core.messages import Member, Poll, incarnation
from food.daemon.net import wire
from food.shared.curve import encrypt_connection, public_key_of
from food.shared.encryption_keys import ClientKeys, derive, read_secret

CHANGE_TIMEOUT_S = 1.0
FLOOD_S = 10.0
SEND_MS = 10_000


def wait_for_the_test() -> None:
    print("ready", flush=True)
    sys.stdin.readline()


def change(number: str, op: str, node: str, store: str) -> None:
    """Request a membership change, which is expected to block.

    The primary refuses a change 1.5 s after a link was cut, and foodctl may need longer than that to start.
    """
    with Client(timeout_s=CHANGE_TIMEOUT_S) as client:
        client.status()
        wait_for_the_test()
        try:
            client.change_members(int(number), op, node, store)
        except OutcomeUnknown:
            return
    sys.exit("the membership change did not block")


def flood(count: str) -> None:
    """Let `count` clients each write a value of the maximum size at once. The writes are expected to block."""
    retry.LARGE_BYTES = sys.maxsize  # like 0.2.0 clients, do not reserve capacity first: most would get none
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(int(count)) as threads:
        clients = [stack.enter_context(Client(timeout_s=FLOOD_S)) for _ in range(int(count))]
        for client in clients:
            client.put("flood", "")  # opens its session, which is a write itself
        wait_for_the_test()
        writes = [threads.submit(client.put, "flood", bytes(VALUE_BYTES_MAX)) for client in clients]
        assert all(isinstance(write.exception(), OutcomeUnknown) for write in writes)


def send_poll(endpoint: str, resource: str, cluster: str, node: str, store: str, start: str) -> None:
    """Send a daemon a poll in the name of another node's process.

    TCP can deliver a poll late, but a test cannot make it do so.
    """
    secret, source = read_secret(None)
    key = derive(secret, resource, source).node
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.IMMEDIATE, 1)  # so that the send fails if no connection is accepted
        dealer.setsockopt(zmq.SNDTIMEO, SEND_MS)
        encrypt_connection(dealer, ClientKeys(public_key_of(key), key))
        dealer.connect(f"tcp://{endpoint}")
        dealer.send(wire.encode(cluster, Member(node, store), Poll(incarnation(int(start), "late"), 1)))


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
