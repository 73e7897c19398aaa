"""Tests the drill's journal and lock, and its handling of processes, with files and children of the test's own."""

import os
import shutil
import signal
import subprocess
import threading

import pytest
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.errors import Refused
from food.foodctl.drill import journal, processes
from food.foodctl.drill.procedure import Group
from food.foodctl.drill.verdict import Journal, Setting
from food.pacemaker.facts.drill_result import Verdict

SETTING = Setting("n1", "food", 7, 5, "c0de", True, 6.0, 5.0, 0.0, fences_itself=False, has_watchdog=False)


@pytest.fixture(autouse=True)
def own_files(tmp_path, monkeypatch):
    monkeypatch.setattr(journal, "JOURNAL_FILE", str(tmp_path / "drill"))
    monkeypatch.setattr(journal, "LOCK_FILE", str(tmp_path / "lock"))
    monkeypatch.setattr(processes, "RUN_DIR", str(tmp_path))


def test_a_command_waits_while_food_stores_the_result():
    is_held, may_end = threading.Event(), threading.Event()

    def hold():
        with journal.locked():
            is_held.set()
            may_end.wait()

    threading.Thread(target=hold).start()
    is_held.wait()
    threading.Timer(0.2, may_end.set).start()
    with journal.locked(wait_s=HANG_TIMEOUT_S):
        assert may_end.is_set()


def test_the_journal_shows_that_its_writer_has_ended_and_the_lock_that_the_machine_has_rebooted():
    assert journal.read_journal() is None
    with journal.locked() as lock:
        with pytest.raises(Refused), journal.locked():
            pass
        writer = journal.JournalWriter(SETTING, lock)
        assert journal.read_journal() == Journal(SETTING)
        writer.record(Verdict.LIED)
        writer._witness.communicate()  # as when the worker dies
        os.close(writer._descriptor)
    assert journal.read_journal() == Journal(SETTING, None, Verdict.LIED, has_ended=True)
    with journal.locked() as lock:
        assert not journal.has_rebooted(lock, SETTING)
    os.unlink(journal.LOCK_FILE)
    with journal.locked() as lock:
        assert journal.has_rebooted(lock, SETTING)


@pytest.mark.parametrize("text", [b"", b"\0" * 512, b'{"alive_s": 1, "verdict": null}\n{"node": "n1"}\n', b"1\n2\n"])
def test_a_damaged_journal_is_none(tmp_path, text):
    (tmp_path / "drill").write_bytes(text)
    assert journal.read_journal() is None


def test_only_a_guardian_that_has_its_lock_open_is_found_and_a_reused_pid_is_not_signaled(tmp_path):
    (tmp_path / "food").mkdir()
    lock = tmp_path / "food/guardian.lock"
    with lock.open("w") as file, subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file) as guardian:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as stranger:
            lock.write_text(f"{stranger.pid}\n")
            assert not processes.find_processes()[Group.FOOD]
        lock.write_text(f"{guardian.pid} external\n")
        [found] = processes.find_processes()[Group.FOOD]
        assert found.pid == guardian.pid
        processes.send_signal([found._replace(started=found.started - 1)], signal.SIGSTOP)
        assert processes.is_running(found)
        processes.send_signal([found], signal.SIGSTOP)
        try:
            eventually("the stop", lambda: found.reread().state == "T")
            assert not processes.is_running(found) and not processes.is_terminating(found)
        finally:
            processes.send_signal([found], signal.SIGCONT)


@pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace needs root")
@pytest.mark.parametrize(("prefix", "is_own"), [((), True), (("unshare", "--net"), False)])
def test_a_corosync_in_another_namespace_is_not_this_nodes(tmp_path, prefix, is_own):
    program = shutil.copy(shutil.which("cat"), tmp_path / "corosync")
    with subprocess.Popen([*prefix, program], stdin=subprocess.PIPE) as process:
        eventually("the exec", lambda: os.readlink(f"/proc/{process.pid}/exe") == str(program))
        assert (process.pid in [one.pid for one in processes.find_processes()[Group.COROSYNC]]) == is_own
