"""The memory for requests that have not arrived as a whole, or that wait to be taken. All connections share it."""

from __future__ import annotations

from collections.abc import Callable

BYTES_MAX = 256 * 1024 * 1024


class RequestBuffers:
    """If there is too much, the request that began first is refused, because it had the most time to arrive. So a
    client that sends thousands of halves does not keep the others from sending whole ones."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self.bytes = 0
        self._bytes_max = bytes_max
        self._requests: dict[object, tuple[int, Callable[[], None]]] = {}  # in the order in which they began

    def track(self, request: object, size: int, refuse: Callable[[], None]) -> None:
        """`size`: how many bytes of this request are in memory now. `refuse` must release them."""
        before, _ = self._requests.get(request, (0, None))
        self.bytes += size - before
        if size:
            self._requests[request] = size, refuse
        else:
            self._requests.pop(request, None)
        while self.bytes > self._bytes_max:
            first = next(iter(self._requests))
            size, refuse = self._requests.pop(first)
            self.bytes -= size
            refuse()
