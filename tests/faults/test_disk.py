"""The store survives power losses, failing disks and bit flips, and these checks detect seeded defects.

tests/faults/disk-faults runs more seeds, and every kind of fault at every call.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from random import Random

import pytest
from faults.disk.defects import DEFECTS
from faults.disk.recorded_disk import SURVIVORS, RecordedDisk
from faults.disk.shim import Call
from faults.disk.workers import run
from support.long import size
from support.marks import only_long

# A check, its seed, and the least counts that show that it had enough to do.
PLAIN = (
    ("power_losses_of_one_run", 0, {"disks": 300}),
    ("one_fault_per_fifth_call_of_short_runs", 0, {"faults": 15, "failed runs": 10}),
    ("flipped_bits", 0, {"refused": 3}),
)
LONG = (
    ("set_aside", 0, {"disks": 1}),
    ("one_fault_per_call_of_short_runs", 0, {"faults": 150, "failed runs": 100}),
    ("power_losses", 0, {"disks": 1_000}),
    *(("power_losses", seed, {"disks": 1}) for seed in range(1, size(2, 2, 4))),
    ("one_fault_per_call", 0, {"faults": 150, "failed runs": 100}),
)
SEEDS_MAX = 6
# The first seed at which the check detected the defect. Changes to food alter the workloads; one of the following seeds
# then detects it.
NOTICED_BY = {
    "saves_are_not_synced": 0,
    "only_checkpoints_are_synced": 0,
    "checkpoints_are_not_synced": 0,
    "a_save_is_two_transactions": 0,
    "the_write_ahead_log_is_quarantined_first": 0,
    "a_torn_tail_is_called_damage": 0,
    "the_watermark_is_written_before_the_save": 0,
    "a_failed_save_is_ignored": 0,
    "data_that_was_not_synced_is_trusted": 2,
    "a_failed_sync_of_the_directory_is_ignored": 0,
    "a_failed_read_is_called_corruption": 1,
    "checksums_are_not_compared": 3,
    "the_write_ahead_log_is_not_checked": 0,
}


@pytest.mark.parametrize(("check", "seed", "least"), [*PLAIN, *(pytest.param(*row, marks=only_long) for row in LONG)])
def test_the_store_survives_every_fault(shim: Path, check: str, seed: int, least: dict[str, int]) -> None:
    """Changes to food alter the workloads. If this seed's has become too short, the next one's is checked as well."""
    counts: Counter[str] = Counter()
    for one in (seed, seed + 1):
        outcome = run(shim, check, one)
        assert not outcome.violation, f"tests/faults/disk-faults --check {check} --seeds 1 --from {one} shows it"
        counts += outcome.counts
        if all(sum(counts[name] for name in counts if text in name) >= count for text, count in least.items()):
            return
    pytest.fail(f"the check had too little to do: {counts}")


@only_long
@pytest.mark.parametrize("defect", DEFECTS)
def test_every_defect_is_noticed(shim: Path, defect: str) -> None:
    seeds = range(NOTICED_BY[defect], NOTICED_BY[defect] + SEEDS_MAX)
    violation = next(filter(None, (run(shim, DEFECTS[defect][0], seed, defect).violation for seed in seeds)), "")
    assert violation and not violation.startswith("the check itself failed"), violation


def test_a_check_without_the_shim_is_refused() -> None:
    """Without the shim, a check would pass whatever the store does."""
    assert "the shim is not preloaded" in run(Path("/dev/null"), "power_losses", 0).violation


# --- The recorded disk ---

ROOT = Path("/the/store")
OPEN_DIRECTORY = Call("o", 4, 0, b"/the/store")
SYNC_DIRECTORY = Call("s", 4, 0, b"")


def opened(name: str = "a", fd: int = 3) -> Call:
    return Call("o", fd, 0, f"{ROOT}/{name}".encode())


def wrote(data: bytes, offset: int = 0) -> Call:
    return Call("w", 3, offset, data)


SYNCED, SYNC_FAILED = Call("s", 3, 0, b""), Call("f", 3, 0, b"")


def left(disk: RecordedDisk, survivors: str, seeds: int = 200) -> set[tuple[tuple[str, bytes], ...]]:
    return {tuple(sorted(disk.after_power_loss(survivors, Random(seed)).items())) for seed in range(seeds)}


def played(*calls: Call) -> RecordedDisk:
    disk = RecordedDisk(ROOT, {})
    for call in calls:
        disk.play(call)
    return disk


def test_synced_data_survives_and_other_data_may() -> None:
    named = played(opened(), wrote(b"one"), SYNCED, OPEN_DIRECTORY, SYNC_DIRECTORY)
    assert all(left(named, survivors) == {(("a", b"one"),)} for survivors in SURVIVORS)
    named.play(wrote(b"two", 3))
    assert left(named, "none") == {(("a", b"one"),)} and left(named, "all") == {(("a", b"onetwo"),)}
    assert left(named, "some writes") == {(("a", b"one"),), (("a", b"onetwo"),)}


def test_a_write_may_be_torn_by_sectors() -> None:
    torn = played(opened(), SYNCED, OPEN_DIRECTORY, SYNC_DIRECTORY, wrote(b"x" * 1024, 256))
    found = {content[256:1280] for ((_, content),) in left(torn, "some sectors")}
    hole = bytes(512)
    assert {b"", b"x" * 256, bytes(256) + b"x" * 512, b"x" * 1024, bytes(256) + hole + b"x" * 256} <= found


def test_a_name_survives_once_its_directory_was_synced() -> None:
    unnamed = played(opened(), wrote(b"one"), SYNCED, OPEN_DIRECTORY)
    assert left(unnamed, "some writes") == {(), (("a", b"one"),)}
    unnamed.play(SYNC_DIRECTORY)
    unnamed.play(Call("r", 0, 0, b"/the/store/a\n/the/store/b"))
    assert left(unnamed, "some writes") == {(("a", b"one"),), (("b", b"one"),)}
    unnamed.play(Call("u", 0, 0, b"/the/store/b"))
    assert left(unnamed, "all") == {()} and left(unnamed, "none") == {(("a", b"one"),)}


def test_a_failed_sync_loses_a_page_until_it_is_written_again() -> None:
    failed = played(opened(), SYNCED, OPEN_DIRECTORY, SYNC_DIRECTORY, wrote(b"one"), SYNC_FAILED, SYNCED)
    assert failed.visible == {"a": b"one"}
    assert all(left(failed, survivors) == {(("a", b""),)} for survivors in SURVIVORS)
    failed.play(wrote(b"two", 3))
    failed.play(SYNCED)
    assert all(left(failed, survivors) == {(("a", b"onetwo"),)} for survivors in SURVIVORS)
