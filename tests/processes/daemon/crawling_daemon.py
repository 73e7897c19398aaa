"""The real daemon, whose every iteration makes slow progress for 2 s while its data directory has the file `crawl`.

Each such iteration adds one byte to that file.
"""

import sys
import time

from food.daemon.__main__ import main
from food.daemon.clock import Clock
from food.daemon.daemon import Daemon

_run, _read = Daemon.run, Clock.read


def _crawling_run(daemon):
    path = daemon._store.path.parent / "crawl"

    def read(clock):
        now_ms, until_s = _read(clock), time.monotonic() + 2
        if path.exists():
            path.write_text(path.read_text() + ".")
            while time.monotonic() < until_s:
                time.sleep(0.01)
                daemon.replica.local.feed_watchdog()
        return now_ms

    Clock.read = read
    _run(daemon)


Daemon.run = _crawling_run
sys.exit(main())
