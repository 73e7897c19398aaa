"""A loopback relay that simulates a slow, distant link. All its connections share each direction's bandwidth."""

import asyncio
import contextlib
import socket
import threading
import time

from support.waiting import HANG_TIMEOUT_S

SEGMENT_BYTES = 4096
BUFFER_BYTES = 64 * 1024  # that the kernel takes from a sender before the link has carried them


class Direction:
    def __init__(self, bits_per_s, delay_s):
        self._s_per_byte, self._delay_s = 8 / bits_per_s, delay_s
        self._free_at = 0.0
        self.carried_bytes = 0

    async def carry(self, reader, writer):
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            while data := await reader.read(SEGMENT_BYTES):
                self._free_at = max(self._free_at, time.monotonic() - 0.005) + len(data) * self._s_per_byte
                self.carried_bytes += len(data)
                await asyncio.sleep(self._free_at - time.monotonic())
                loop.call_later(self._delay_s, lambda data=data: writer.is_closing() or writer.write(data))
        loop.call_later(self._delay_s, writer.close)


class ThrottledLink:
    """A throttled relay. `routes` maps each listening address to (target, whether it is at the link's far end)."""

    def __init__(self, routes, bits_per_s, delay_s):
        self._routes = routes
        self.outward, self.inward = Direction(bits_per_s, delay_s), Direction(bits_per_s, delay_s)
        self._listening, self._ending = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), daemon=True)

    def __enter__(self):
        self._thread.start()
        assert self._listening.wait(HANG_TIMEOUT_S)
        return self

    def __exit__(self, *_):
        self._ending.set()
        self._thread.join(HANG_TIMEOUT_S)

    async def _run(self):
        servers = []
        for address, route in self._routes.items():
            listener = socket.create_server(address)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
            servers.append(await asyncio.start_server(self._relay(*route), sock=listener, limit=SEGMENT_BYTES))
        self._listening.set()
        await asyncio.to_thread(self._ending.wait)
        for server in servers:
            server.close()

    def _relay(self, target, is_far):
        there, back = (self.outward, self.inward) if is_far else (self.inward, self.outward)

        async def relay(reader, writer):
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
                far_reader, far_writer = await asyncio.open_connection(*target, limit=SEGMENT_BYTES)
                with contextlib.closing(far_writer):
                    await asyncio.gather(there.carry(reader, far_writer), back.carry(far_reader, writer))

        return relay
