"""Count the Python objects of a running process, and shrink its bounded tables so that a short run fills them."""

import _thread
import contextlib
import functools
import gc
import importlib
import json
import os
import socket
import sys
from collections import Counter, deque
from types import FunctionType, ModuleType

KIB = 1024
CACHED_MAX = 16
QUERY_S_MAX = 60
WITHOUT_FULL_COLLECTIONS = {"food.daemon", "food.gateway"}  # there, a reference cycle that has grown old is a leak
# Even a full table grows once more when its numbers pass those that Python shares, so it must be well below 100 rows.
SMALL_BOUNDS = {
    "food.guardian": {"food.shared.logger.FILE_BYTES_MAX": 16 * KIB},
    "food.gateway": {
        "food.gateway.proto.key_values.FIELDS_KEPT": 16,
        "food.gateway.transport.http2_streams.DROPPED_KEPT": 8,
    },
    "food.daemon": {
        "food.core.memory_budget.HISTORY_BYTES_MAX": 12 * KIB,
        "food.core.memory_budget.KEPT_LOG_BYTES_MAX": 8 * KIB,
        "food.core.raft.log.EPOCH_STARTS_MAX": 20,
        "food.core.raft.peers.ROUNDS_KEPT_MAX": 32,
        "food.core.raft.promotions.ROWS_MAX": 10,
        "food.core.raft.replica_state.FLUSH_ENTRIES": 30,
        "food.core.raft.replica_state.HASH_EVERY_ENTRIES": 2,
        "food.core.raft.replica_state.HASHES_KEPT_MAX": 16,
        "food.core.raft.replica_state.RECENT_HASHES_MAX": 4,
        "food.core.state.audit.ACTS_MAX": 10,
        "food.core.state.machine.SESSIONS_MAX": 20,
        "food.daemon.clients.identities.KNOWN_MAX": 20,
        "food.daemon.memory.reply_backlog.CLIENTS_MAX": 4,
        "food.daemon.storage.database.CHECKPOINT_BYTES": 128 * KIB,
        "food.daemon.storage.database.WAL_KEPT_BYTES_MAX": 128 * KIB,
        "food.daemon.storage.history_files.FILE_BYTES": 4 * KIB,
        "food.daemon.storage.segments.SLACK_BYTES": 2 * KIB,
        "food.shared.logger.FILE_BYTES_MAX": 16 * KIB,
    },
    "food.witness": {"food.witness.server.HISTORY_MIB_MIN": None},  # the daemon then uses HISTORY_BYTES_MAX
}


def install(package):
    """Shrink the bounds of one of food's programs, and begin to answer `query`. Call this before it starts."""
    functools.lru_cache = _small_cache
    for path, value in SMALL_BOUNDS[package].items():
        module, _, name = path.rpartition(".")
        getattr(importlib.import_module(module), name)  # it must exist
        setattr(sys.modules[module], name, value)
    if package in WITHOUT_FULL_COLLECTIONS:
        gc.set_debug(gc.DEBUG_SAVEALL)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(_address(os.getpid()))
    listener.listen()
    _thread.start_new_thread(_serve, (listener,))


def _small_cache(maxsize=128, typed=False, lru_cache=functools.lru_cache):
    return lru_cache(min(maxsize, CACHED_MAX) if type(maxsize) is int else maxsize, typed)


def _address(pid):
    return f"\0food-growth-probe-{pid}"


def query(pid, question):
    """Ask a process for its "totals", or for a "census" of its objects."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(QUERY_S_MAX)
        connection.connect(_address(pid))
        connection.sendall(question.encode())
        with connection.makefile() as answer:
            return json.loads(answer.readline())


def _serve(listener):
    garbage = Counter()
    while True:
        with listener.accept()[0] as connection:
            question = connection.recv(100)
            garbage.update(_collect_garbage())
            if question == b"totals":
                _answer(connection, {"objects": _count_blocks(), "objects in cycles": garbage.total()})
            elif child := os.fork():  # a census takes memory and time, which the measured process must not
                with contextlib.suppress(ChildProcessError):  # the process may wait for any child
                    os.waitpid(child, 0)
            else:
                try:
                    _answer(connection, {"objects": _census(), "objects in cycles": garbage})
                finally:
                    os._exit(0)


def _answer(connection, answer):
    connection.sendall(json.dumps(answer).encode() + b"\n")


def _collect_garbage():
    """Free all reference cycles. If the process saves them, return the types of their objects."""
    gc.collect()
    types = [type(one).__qualname__ for one in gc.garbage]
    flags = gc.get_debug()
    gc.set_debug(0)
    gc.garbage.clear()
    gc.collect()
    gc.set_debug(flags)
    return types


def _count_blocks():
    """Return how many blocks of memory Python has allocated: about one for each object."""
    # Python's cache of attribute lookups keeps up to 4,096 strings alive.
    (sys._clear_internal_caches if sys.version_info >= (3, 13) else sys._clear_type_cache)()
    return sys.getallocatedblocks()


def _census():
    """Count the objects by their type and by the nearest attribute or global variable that refers to them."""
    gc.unfreeze()
    tracked = gc.get_objects()
    attributes = deque()
    for one in tracked:
        if type(one).__dictoffset__ and not isinstance(one, type | FunctionType):
            owner = one.__name__ if type(one) is ModuleType else type(one).__qualname__
            attributes.extend((f"{owner}.{name}", value) for name, value in getattr(one, "__dict__", {}).items())
    counts = Counter()
    seen = set()
    seen.add(id(seen))  # or the census would count its own numbers
    for queue in attributes, deque(("?", one) for one in tracked):
        while queue:
            holder, one = queue.popleft()
            if id(one) not in seen:
                seen.add(id(one))
                counts[f"{type(one).__qualname__} in {holder}"] += 1
                referents = [*one, *one.values()] if type(one) is dict else gc.get_referents(one)
                queue.extend((holder, referent) for referent in referents if id(referent) not in seen)
    return counts
