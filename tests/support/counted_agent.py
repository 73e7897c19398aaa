"""counted_agent.py FILE ACTION: the agent on a clock that only its own waits advance. Their sum is written to FILE.

So the agent's deadlines can be checked on a machine of any speed.
"""

import runpy
import select
import sys
import time
from pathlib import Path

import zmq

_began_s, waited_s = time.monotonic(), 0.0
_sleep, _socket_poll, _poller = time.sleep, zmq.Socket.poll, select.poll


def counted(found, limit_ms):
    """Advance the virtual clock if the wait timed out, and return `found`.

    A wait that ends early does not count, because its duration depends on the machine.
    """
    global waited_s
    if not found:
        waited_s += max(limit_ms, 1) / 1000
    return found


class Poller:
    def __init__(self):
        self._real = _poller()
        self.register = self._real.register

    def poll(self, limit_ms):
        return counted(self._real.poll(limit_ms), limit_ms)


time.monotonic = lambda: _began_s + waited_s
time.sleep = lambda seconds: counted(_sleep(seconds), 1000 * seconds)
zmq.Socket.poll = lambda socket, limit_ms: counted(_socket_poll(socket, limit_ms), limit_ms)
time.clock_gettime = lambda _: 0.0  # so the process has no age
select.poll = Poller

result = Path(sys.argv.pop(1))
try:
    sys.exit(runpy.run_path(str(Path(__file__).resolve().parents[2] / "agent" / "food"))["main"]())
finally:
    result.write_text(str(waited_s))
