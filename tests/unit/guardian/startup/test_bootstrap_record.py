"""Tests for the record that a node had a store (food/guardian/startup/bootstrap_record.py)."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from food.conditions.catalog import Code
from food.guardian.startup.bootstrap_record import WRITE_RETRY_S, BootstrapRecord
from food.guardian.startup.store_location import record_location


class Machine:
    def __init__(self, root: Path) -> None:
        self.etc, self.run, self.data = root / "etc", root / "run", root / "data"
        self.place, self.note = str(self.etc / "food.place"), self.etc / "food.founded"
        self.run.mkdir()
        self.data.mkdir()

    def start(self) -> BootstrapRecord:
        """Perform the startup steps in the guardian's order, and return the loaded record."""
        memory = BootstrapRecord(self.place, str(self.run))
        memory.load(str(self.data))
        self.start_older_food()
        return memory

    def start_older_food(self) -> None:
        record_location(self.place, str(self.data))
        (self.data / "food.db").write_text("a store")

    def lose_store_and_reboot(self) -> None:
        for directory in (self.data, self.run):
            shutil.rmtree(directory)
            directory.mkdir()


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def found(memory: BootstrapRecord, now: float = 0.0) -> None:
    """Act as if the daemon had reported a store with a log, and wait until the record is written."""
    memory.had_store = True
    memory.persist_if_due(now)
    pid = memory._writer._pid
    assert pid and not memory.on_child_exit(pid + 1, now)
    os.waitpid(pid, 0)
    assert memory.on_child_exit(pid, now)


def test_only_a_bootstrapped_store_is_recorded(machine: Machine) -> None:
    assert not machine.start().had_store
    machine.lose_store_and_reboot()
    memory = machine.start()
    assert not memory.had_store
    found(memory)
    assert not memory.condition
    machine.lose_store_and_reboot()
    assert machine.start().had_store


def test_record_survives_a_downgrade_and_removal_of_the_location_file(machine: Machine) -> None:
    found(machine.start())
    os.unlink(machine.place)
    machine.start_older_food()
    machine.lose_store_and_reboot()
    assert machine.start().had_store


@pytest.mark.parametrize("lost", ["deleted", "cut to nothing", ""])
def test_a_location_file_alone_counts_if_its_store_is_gone(machine: Machine, lost: str) -> None:
    machine.start_older_food()
    if lost == "deleted":
        machine.lose_store_and_reboot()
    elif lost:
        (machine.data / "food.db").write_text("")
    assert machine.start().had_store == bool(lost)
    assert machine.start().had_store == bool(lost), "also once there is a new store"


def test_a_damaged_record_counts(machine: Machine) -> None:
    machine.start()
    machine.note.write_text("")
    assert machine.start().had_store


def test_a_record_that_cannot_be_written_is_reported_kept_elsewhere_and_written_later(machine: Machine) -> None:
    machine.etc.touch()
    memory = machine.start()
    assert not memory.condition
    found(memory)
    assert memory.condition == Code.BOOTSTRAP_RECORD_UNWRITABLE(file=machine.note, error="Not a directory")
    memory.persist_if_due(WRITE_RETRY_S - 1)
    assert not memory._writer.is_running
    assert machine.start().had_store, "until the next boot"
    machine.etc.unlink()
    found(memory, WRITE_RETRY_S)
    assert not memory.condition
    machine.lose_store_and_reboot()
    assert machine.start().had_store


def test_a_trial_keeps_its_record_in_its_run_directory(machine: Machine) -> None:
    machine.place = ""
    assert not machine.start().had_store and not os.listdir(machine.run)
    found(machine.start())
    assert machine.start().had_store and os.listdir(machine.run) == ["founded"]
    assert not machine.etc.exists()
