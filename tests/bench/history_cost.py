"""What a full history costs one node, in processor time: at a start, and in the longest step of each kind of work.

python tests/bench/history_cost.py [--value-bytes N] [--keys N] [--history-mib N]
"""

import argparse
import gc
import sys
import tempfile
import time
from pathlib import Path
from random import Random

sys.path[:0] = [str(Path(__file__).resolve().parents[2]), str(Path(__file__).resolve().parents[1])]

from support.commands import command

from food.core.durable import Durable, blank
from food.core.environment import Environment
from food.core.messages import Member
from food.core.recent_changes import RecentChanges
from food.core.room import LARGE, MIB
from food.core.state_machine import State
from food.core.watches import Watches
from food.daemon.history_files import HistoryFiles

STORE = "0" * 32


def timed(work, *args):
    began = time.process_time()
    result = work(*args)
    return result, (time.process_time() - began) * 1e3


def filled(files, options):
    state, rng, value = State(), Random(1), b"v" * options.value_bytes
    state.recent.resize(options.history_mib * MIB)
    state.raise_log_version(1, 3)
    while not state.recent.since:
        for _ in range(2_000):
            state.apply(state.applied + 1, command("put", b"key/%012d" % rng.randrange(options.keys), value))
        state.take_changes()
        files.save(state.recent.take_unsaved(state.revision, 16 * MIB), state.recent.bytes_max)
    return state


def longest_read(state, op, *args):
    """Asks until it is answered, with a tick in between."""
    steps = []
    while True:
        result, took = timed(state.query, op, [*args, state.recent.since])
        steps += took, timed(state.recent.tick)[1]
        if result.status != "busy":
            assert result.status == 0, result
            return max(steps)


def longest_search(state):
    """A watch of a key that never changed, from the oldest revision."""
    durable = Durable(blank(Member("n1", STORE)), "", Environment(("n1",), 1_000))
    durable.state = state
    watches, steps = Watches(durable), []
    watches.add("request", ["", b"none", b"none\0", state.recent.since], 0)
    while watches._new:
        steps.append(timed(watches.answer_due, 0, 0)[1])
    return max(steps)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--history-mib", type=int, default=LARGE.history // MIB)
    options = parser.parse_args()
    gc.disable()  # as good as the daemon's setting
    with tempfile.TemporaryDirectory() as directory:
        state = filled(HistoryFiles(Path(directory), STORE), options)
        state.recent = RecentChanges(state.revision, state.recent.bytes_max)
        files = HistoryFiles(Path(directory), STORE)
        _, start_ms = timed(files.recover, state)
    recent = state.recent
    print(f"{state.revision - recent.since} changes, {recent.size // MIB} MiB, {files.size // MIB} MiB on the disk")
    print(f"a start takes longer by          {start_ms:6.0f} ms")
    print(f"first page at the oldest revision {longest_read(state, 'rows', b'', None, 10_000, False):5.0f} ms")
    print(f"later page                       {longest_read(state, 'rows', b'key/000000005', None, 501, False):6.0f} ms")
    print(f"count                            {longest_read(state, 'count', b'', None):6.0f} ms")
    print(f"watch from there                 {longest_search(state):6.0f} ms")
    recent.forget(state.revision)
    print(f"compaction of all                {max(timed(recent.tick)[1] for _ in range(1_000)):6.0f} ms")


if __name__ == "__main__":
    main()
