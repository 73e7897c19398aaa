"""Waits for the next process of food's agent that carries out an action, and kills it midway. Runs inside a node.

    strike.py ACTION DELAY_MS LIMIT_S

It prints `ready` when it has begun to poll, and `struck` when it has killed one.
"""

from __future__ import annotations

import os
import signal
import sys
import time

AGENT = b"/usr/lib/ocf/resource.d/food/food"
POLL_S = 0.003


def running(action: bytes) -> int | None:
    for entry in os.listdir("/proc"):
        if entry.isdigit():
            try:
                with open(f"/proc/{entry}/cmdline", "rb") as file:
                    argv = file.read().split(b"\0")
            except OSError:
                continue
            if AGENT in argv and action in argv:
                return int(entry)
    return None


def main() -> None:
    action, delay_s, limit_s = sys.argv[1].encode(), float(sys.argv[2]) / 1000, float(sys.argv[3])
    print("ready", flush=True)
    deadline = time.monotonic() + limit_s
    while time.monotonic() < deadline:
        pid = running(action)
        if pid is not None:
            time.sleep(delay_s)
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                continue  # it has already exited: wait for the next one
            print("struck", flush=True)
            return
        time.sleep(POLL_S)


if __name__ == "__main__":
    main()
