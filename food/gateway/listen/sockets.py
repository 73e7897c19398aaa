"""Helpers for listening sockets."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import socket

from food.aio.channels import resolve_future

IP_FREEBIND, IPV6_FREEBIND = 15, 78  # to listen on an address that this machine may get later; Python lacks the names
BACKLOG = 1_000


async def wait_readable(waiting: socket.socket) -> None:
    loop, descriptor = asyncio.get_running_loop(), waiting.fileno()
    is_readable: asyncio.Future[None] = loop.create_future()
    loop.add_reader(descriptor, resolve_future, is_readable, None)
    try:
        await is_readable
    finally:
        loop.remove_reader(descriptor)


def canonical_address(address: str) -> str:
    """Return an address as `getsockname` spells it."""
    with contextlib.suppress(OSError):
        return str(socket.getaddrinfo(address, None, flags=socket.AI_NUMERICHOST)[0][4][0])
    return address


def bound(address: str, port: int) -> socket.socket:
    """Return a non-blocking TCP socket that listens on the address and port. Raises OSError."""
    is_ipv6 = ":" in address
    # Nagle's algorithm delays responses by 40 ms. asyncio disables it only if the socket names its protocol.
    listener = socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    with contextlib.ExitStack() as stack:
        stack.callback(listener.close)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # If a client's machine dies, its idle connections end after 25 s. Each connection inherits this.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in ((socket.TCP_KEEPIDLE, 10), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 3)):
            listener.setsockopt(socket.IPPROTO_TCP, option, value)
        listener.setsockopt(*((socket.IPPROTO_IPV6, IPV6_FREEBIND) if is_ipv6 else (socket.IPPROTO_IP, IP_FREEBIND)), 1)
        try:
            listener.bind((address, port))
            listener.listen(BACKLOG)
        except OSError as error:
            remedy = "; free that port, or choose another" if error.errno == errno.EADDRINUSE else ""
            raise OSError(f"cannot listen on {address} port {port}: {error.strerror}{remedy}") from None
        listener.setblocking(False)
        stack.pop_all()
    return listener
