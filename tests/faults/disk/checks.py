"""Check the store on disks that lose power, fail system calls or flip bits.

Each check runs random workloads with the shim preloaded, builds the disk images that a fault may leave, and opens a
store on them. The invariants are:

- Nothing is lost once its save has returned.
- Nothing is present unless a save had started to write it.
- Transactions are atomic.
- A store is reported as corrupt, or as having lost saves, only if synced bytes are wrong.
"""

from __future__ import annotations

import os
import pickle
import shutil
import traceback
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from faults.disk import workload
from faults.disk.recorded_disk import PAGE_BYTES, SURVIVORS, RecordedDisk, Tree, read_tree, write_tree
from faults.disk.shim import ALL, CHANGING, FAILING, FULL, NO_FAULT, READ, SHORT, WRITE, Call, Shim, read
from faults.disk.workload import BLANK, NODE, SAVE_BEGAN, SAVE_RETURNED, Contents, Run, recovered_contents, run

from food.core.raft.local_metadata import LocalMetadata
from food.daemon.storage.errors import StoreCorrupt
from food.daemon.storage.store import Store

OPENED_MAX = 100
DISKS_OF_NEXT_RUN = 1.0
FURTHER_RUNS = 0.2  # fraction of the stores with an undetected bit flip that get another run
REMEDIES = ("free disk space", "replace the disk", "must exist")  # a daemon's exit reason must contain one of these


def image_hash(tree: Tree) -> int:
    return hash(frozenset(tree.items()))


class Violation(Exception):
    """An invariant was violated. The message says how."""


class Window(NamedTuple):
    """The range of saves that recovery may find: from the last one that returned to the last one that began."""

    returned: int
    began: int

    def of(self, saved: list[Contents]) -> list[Contents]:
        return saved[self.returned : self.began + 1]


class Fault(NamedTuple):
    """Fail call number `at` of the given kinds, and also every later one if `lasting` is set."""

    kinds: int = ALL
    at: int = 0
    what: int = NO_FAULT
    lasting: bool = False


NONE = Fault()
FAULTS = (
    Fault(ALL, 0, FAILING),
    Fault(ALL, 0, FAILING, lasting=True),
    Fault(READ, 0, FAILING, lasting=True),
    Fault(CHANGING, 0, FULL),
    Fault(CHANGING, 0, FULL, lasting=True),
    Fault(WRITE, 0, SHORT),
)


class DiskCheck:
    def __init__(self, seed: int, directory: Path, shim: Shim) -> None:
        self.seed, self.directory, self._shim = seed, directory, shim
        self.counts: Counter[str] = Counter()
        self._root, self._copy = directory / "data", directory / "copy"
        self._opened: dict[int, Contents] = {}  # by the hash of a disk image: many faults leave the same one
        self._recording, self._result = directory / "recording", directory / "result"

    # --- Power losses ---

    def power_losses(self, runs: int = 3) -> None:
        """Check recovery from a power loss after each call. Each run starts from an image left by the previous one."""
        rng, tree, begin = Random(self.seed), Tree(), BLANK
        for number in range(runs):
            self._fill(tree)
            result = self._run(Random(rng.random()), begin, NONE)
            self._expect(not result.error, f"run {number} failed although no fault was injected: {result.error}")
            disk = RecordedDisk(self._root, tree)
            tree, begin = self._check_power_losses(disk, result, rng, f"seed {self.seed}, run {number}")

    def power_losses_of_one_run(self) -> None:
        self.power_losses(runs=1)

    def set_aside(self) -> None:
        """Check power losses during the quarantine of a killed store, some of whose saves are only in the WAL."""
        rng = Random(self.seed)
        self._fill(Tree())
        with patch.object(workload, "ENDINGS", ("killed",)):
            first = self._run(Random(rng.random()), BLANK, NONE)
        tree = read_tree(self._root)
        self._fill(tree)
        with patch.object(workload, "QUARANTINE_FIRST", 1.0), patch.object(workload, "STEPS_MAX", 3):
            second = self._run(Random(rng.random()), first.saved[-1], NONE)
        self._expect(
            not first.error and not second.error,
            f"a run failed although no fault was injected: {first.error or second.error}",
        )
        self._check_power_losses(RecordedDisk(self._root, tree), second, rng, f"seed {self.seed}")

    def _check_power_losses(self, disk: RecordedDisk, result: Run, rng: Random, what: str) -> tuple[Tree, Contents]:
        """Check the disk images that a power loss may leave after each call. Return a random one and its contents."""
        seen: set[tuple[int, Window]] = set()
        last, begin = disk.visible, result.saved[0]
        for number, (call, window) in enumerate(self._play(disk)):
            for survivors in ("none", "all", *rng.sample(SURVIVORS[2:], 2)):
                tree = disk.after_power_loss(survivors, rng)
                key = image_hash(tree), window
                if key in seen:
                    continue
                seen.add(key)
                self.counts["disks"] += 1
                where = f"{what}, call {number} ({call.op}), {survivors} kept"
                found = self._check_start(tree, window.of(result.saved), where)
                if rng.random() < 2 / len(seen):
                    last, begin = tree, found
        return last, begin

    # --- Calls that fail ---

    def all_faults(self) -> None:
        """Repeat two runs with every kind of fault at each of their calls."""
        self._check_faults((0, 1), FAULTS)

    def one_fault_per_call(self) -> None:
        """Repeat a store's first run (even seeds) or second run (odd seeds) with one kind of fault at each call."""
        self._check_faults((self.seed % 2,), ())

    def one_fault_per_call_of_short_runs(self) -> None:
        """Repeat a store's first two runs, each of the fewest steps, with one kind of fault at each call."""
        with patch.object(workload, "STEPS_MAX", 3):
            self._check_faults((0, 1), ())

    def one_fault_per_fifth_call_of_short_runs(self) -> None:
        """Repeat a store's first two runs, each of the fewest steps, with one kind of fault at every fifth call.

        The stride has no factor in common with the number of FAULTS, so every kind gets its turn.
        """
        with patch.object(workload, "STEPS_MAX", 3):
            self._check_faults((0, 1), (), stride=5)

    def _check_faults(self, runs: tuple[int, ...], faults: tuple[Fault, ...], stride: int = 1) -> None:
        rng, tree, begin = Random(self.seed), Tree(), BLANK
        for run_number in range(max(runs) + 1):
            seed = rng.random()
            self._fill(tree)
            result = self._run(Random(seed), begin, NONE)
            self._expect(not result.error, f"run {run_number} failed although no fault was injected: {result.error}")
            next_tree, next_begin = read_tree(self._root), result.saved[-1]
            exhausted: set[int] = set()  # kinds of calls, of which the run has no further one
            for number in range(1, result.calls + 1, stride) if run_number in runs else ():
                for kind in faults or [FAULTS[(number + self.seed) % len(FAULTS)]]:
                    fault = kind._replace(at=number)
                    if fault.kinds in exhausted or not self._check_fault(seed, tree, begin, fault, rng, run_number):
                        exhausted.add(fault.kinds)
            tree, begin = next_tree, next_begin

    def _check_fault(
        self, seed: float, tree: Tree, begin: Contents, fault: Fault, rng: Random, run_number: int
    ) -> bool:
        """Repeat a run with this fault, and check what it leaves. Return False if the run ends before that call."""
        what = f"seed {self.seed}, run {run_number}, {fault}"
        self._fill(tree)
        result = self._run(Random(seed), begin, fault)
        if result.calls < fault.at:
            return False
        self.counts["faults"] += 1
        self.counts["failed runs"] += bool(result.error)
        self._expect(not result.corrupt, f"{what}: an intact store was refused: {result.error}")
        if result.error:
            named = str(self._root) in result.error and any(remedy in result.error for remedy in REMEDIES)
            self._expect(named, f"{what}: no file or no remedy is named: {result.error}")
        disk = RecordedDisk(self._root, tree)
        window = list(self._play(disk))[-1][1]
        begin = self._check_start(read_tree(self._root), window.of(result.saved), f"{what}, started again")
        for survivors in SURVIVORS:
            where = f"{what}, then a power loss, {survivors} kept"
            self._check_start(disk.after_power_loss(survivors, rng), window.of(result.saved), where)
        self._check_next_run(disk, window.of(result.saved), begin, rng, what)
        return True

    def _check_next_run(
        self, disk: RecordedDisk, left: list[Contents], begin: Contents, rng: Random, what: str
    ) -> None:
        """Run another workload on the disk that failed, and check power losses during it.

        Pages that the kernel marked clean after a failed sync are still readable, but not durable. Until this run has
        opened the store, a save that did not return in the previous run may still be lost.
        """
        disk.end_process()
        forgot = any(call.op == "f" for call in read(self._recording))
        result = self._run(Random(rng.random()), begin, NONE)
        self._expect(not result.error, f"{what}: the next run failed although no fault was injected: {result.error}")
        for number, (call, window) in enumerate(self._play(disk)):
            # Check every call while the store opens after a failed sync; otherwise a few, mostly early ones.
            if (forgot and not window.returned) or rng.random() < DISKS_OF_NEXT_RUN / (number + 10):
                survivors = rng.choice(SURVIVORS)
                where = f"{what}, then power lost in the next run at call {number} ({call.op}), {survivors} kept"
                allowed = window.of(result.saved) if window.returned else left + window.of(result.saved)
                self._check_start(disk.after_power_loss(survivors, rng), allowed, where)

    # --- Flipped bits ---

    def flipped_bits(self, count: int = 150) -> None:
        """Flip bits in a closed store. Opening it must report corruption or recover everything.

        Opening does not detect damage to free pages or to an index. A later save or start may detect it.
        """
        rng = Random(self.seed)
        self._fill(Tree())
        result = self._run(Random(rng.random()), BLANK, NONE)
        self._expect(not result.error, f"a run failed although no fault was injected: {result.error}")
        tree = read_tree(self._root)
        for _ in range(count):
            self._check_flip(tree, result.saved, rng)

    def _check_flip(self, tree: Tree, saved: list[Contents], rng: Random) -> None:
        name = rng.choice(sorted(path for path in tree if path in ("food.db", "food.db-wal")))
        content = bytearray(tree[name])
        at, bit = random_offset(content, rng), rng.randrange(8)
        if at >= len(content):
            return
        region = region_of(name, content, at)
        content[at] ^= 1 << bit
        what = f"seed {self.seed}, bit {bit} of byte {at} of {name} flipped ({region})"
        flipped = {**tree, name: bytes(content)}
        allowed = saved[-2:] if region == LAST_TRANSACTION else saved[-1:]
        try:
            found = self._start(flipped)
        except StoreCorrupt:
            self.counts[f"refused, {region}"] += 1
            return
        begin = self._match(found, allowed, what)
        self.counts[f"{'lost' if begin is not saved[-1] else 'harmless so far'}, {region}"] += 1
        if rng.random() < FURTHER_RUNS and begin is saved[-1]:
            self._fill(flipped)
            result = self._run(Random(rng.random()), begin, NONE)
            noticed = result.corrupt or not result.error
            self._expect(noticed, f"{what}: a later run failed without reporting corruption: {result.error}")
            self._check_after_run(result, region, what)

    def _check_after_run(self, result: Run, region: str, what: str) -> None:
        try:
            found = None if result.corrupt else self._start(read_tree(self._root))
        except StoreCorrupt:
            found = None
        if found:
            self._match(found, result.saved[-1:], f"{what}, and a run after it")
        else:
            self.counts[f"noticed later, {region}"] += 1

    # --- Shared helpers ---

    def _fill(self, tree: Tree) -> None:
        shutil.rmtree(self._root, ignore_errors=True)
        self._root.mkdir()
        write_tree(self._root, tree)

    def _run(self, rng: Random, begin: Contents, fault: Fault) -> Run:
        """Run a workload in a child process that exits without closing anything, as a daemon does."""
        pid = os.fork()
        if pid == 0:
            status = 1
            try:
                self._shim.arm(self._root, self._recording, *fault)
                result = run(self._root, self._shim, rng, begin)
                self._shim.arm(Path("/nowhere"), Path(os.devnull))
                self._result.write_bytes(pickle.dumps(result))
                status = 0
            except BaseException:  # in the child process: the parent sees the status, and fails
                traceback.print_exc()
            finally:
                os._exit(status)
        _, status = os.waitpid(pid, 0)
        self._expect(not status, "a run crashed, see above")
        found: Run = pickle.loads(self._result.read_bytes())
        return found

    def _play(self, disk: RecordedDisk) -> Iterator[tuple[Call, Window]]:
        """Replay the recording, and yield each call that affects a power loss, with its window of recoverable saves."""
        returned = began = 0
        for call in read(self._recording):
            if call.op == SAVE_BEGAN:
                began = call.offset
            elif call.op == SAVE_RETURNED:
                returned = call.offset
            elif disk.play(call):
                yield call, Window(returned, began)
        self._expect(disk.visible == read_tree(self._root), "the shim missed a call")
        yield Call("end", 0, 0, b""), Window(returned, began)

    def _start(self, tree: Tree) -> Contents:
        """Open a store on this disk image and return its contents.

        Raise StoreCorrupt for corruption or lost saves, and Violation for any other failure.
        """
        if (key := image_hash(tree)) not in self._opened:
            if len(self._opened) >= OPENED_MAX:
                self._opened.clear()
            self._opened[key] = self._open(tree)
        return self._opened[key]

    def _open(self, tree: Tree) -> Contents:
        shutil.rmtree(self._copy, ignore_errors=True)
        self._copy.mkdir()
        write_tree(self._copy, tree)
        self.counts["starts"] += 1
        try:
            store = Store(self._copy, NODE)
        except StoreCorrupt:
            raise
        except Exception as error:
            raise Violation(f"a start failed: {type(error).__name__}: {error}") from error
        store.close()
        if LocalMetadata.from_rows(store.recovered.member.store, store.recovered.metadata_rows).lost_saves:
            raise StoreCorrupt("the store is below its watermark")
        return recovered_contents(store.recovered)

    def _match(self, found: Contents, allowed: list[Contents], what: str) -> Contents:
        """Return the newest of the allowed contents that matches `found`, or raise Violation."""
        fitting = [contents for contents in reversed(allowed) if contents.matches(found)]
        expected = [contents.brief for contents in allowed]
        self._expect(bool(fitting), f"{what}: a start found {found.brief}, not {expected}")
        return fitting[0]

    def _check_start(self, tree: Tree, allowed: list[Contents], what: str) -> Contents:
        """Open a disk image that has all synced data, and return the matching contents. Corruption is a violation."""
        try:
            return self._match(self._start(tree), allowed, what)
        except StoreCorrupt as error:
            raise Violation(f"{what}: refused: {error}") from error

    @staticmethod
    def _expect(holds: bool, text: str) -> None:
        if not holds:
            raise Violation(text)


# --- Where a bit flips ---

LAST_TRANSACTION = "the write-ahead log's last transaction"


def random_offset(content: bytearray, rng: Random) -> int:
    """Pick a byte to damage. Half of the picks are in a page header, where SQLite keeps most row metadata."""
    if rng.random() < 0.5:
        return rng.randrange(len(content))
    return rng.randrange(0, len(content), PAGE_BYTES) + rng.randrange(60)


def region_of(name: str, content: bytearray, at: int) -> str:
    if name == "food.db":
        return "the database's header" if at < 100 else "a page header" if at % PAGE_BYTES < 60 else "a page"
    if at < 32:
        return "the write-ahead log's header"
    frames = [
        begin for begin in range(32, len(content), PAGE_BYTES + 24) if content[begin + 8 : begin + 16] == content[16:24]
    ]
    commits = [at for at in frames if content[at + 4 : at + 8] != bytes(4)]
    if not commits or at >= commits[-1] + PAGE_BYTES + 24:
        return "beyond the end of the write-ahead log"
    return LAST_TRANSACTION if len(commits) < 2 or at >= commits[-2] + PAGE_BYTES + 24 else "a frame"
