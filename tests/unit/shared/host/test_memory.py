"""Tests for detecting the daemon's memory limit and usage."""

import gc
import mmap
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from food.core.memory_budget import MIB
from food.shared.host import memory
from food.shared.host.memory import UNLIMITED, Limits, MemoryUsage

MACHINE = int(Path("/proc/meminfo").read_text().split()[1]) * 1024


@pytest.fixture
def limit_with(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "PROC", tmp_path)

    def limit_with(cgroup, root, file_system, files):
        (tmp_path / "cgroup").write_text(cgroup)
        mounts = f"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n30 22 0:26 {root} {tmp_path}/fs rw shared:4 - {file_system}\n"
        (tmp_path / "mountinfo").write_text(mounts)
        for name, content in files.items():
            (tmp_path / "fs" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "fs" / name).write_text(f"{content}\n")
        return memory.limits().resident

    return limit_with


def test_lowest_limit_of_enclosing_cgroups_applies(limit_with):
    files = {"a/b/memory.max": "max", "a/b/memory.high": 300 * MIB, "a/memory.max": 200 * MIB, "c/memory.max": MIB}
    assert limit_with("0::/a/b\n", "/", "cgroup2 cgroup2 rw", files) == 200 * MIB
    assert limit_with("0::/a/b\n", "/", "cgroup2 cgroup2 rw", {"a/memory.max": "max"}) == 300 * MIB


def test_a_container_sees_its_cgroup_of_version_1_as_the_root(limit_with):
    cgroup, files = "5:cpu:/other\n4:memory:/docker/1\n0::/\n", {"memory.limit_in_bytes": 150 * MIB}
    assert limit_with(cgroup, "/docker/1", "cgroup cgroup rw,memory", files) == 150 * MIB
    assert limit_with(cgroup, "/docker/2", "cgroup cgroup rw,memory", files) == MACHINE
    assert limit_with(cgroup, "/docker/1", "cgroup cgroup rw,cpu", files) == MACHINE


def test_without_cgroups_the_machine_is_the_limit(limit_with):
    assert memory.limits().resident == MACHINE


@pytest.mark.parametrize(("total_kib", "found"), [(200 * 1024, 200 * MIB), (0, MACHINE), (2**40, MACHINE)])
def test_a_container_may_show_its_limit_only_in_meminfo(limit_with, tmp_path, monkeypatch, total_kib, found):
    (tmp_path / "meminfo").write_text(f"MemTotal: {total_kib} kB\nMemFree: 1 kB\n")
    monkeypatch.setattr(memory, "MEMINFO", tmp_path / "meminfo")
    assert memory.limits().resident == found


def test_resource_limits_count(monkeypatch):
    found = {resource.RLIMIT_DATA: (90 * MIB, -1), resource.RLIMIT_AS: (resource.RLIM_INFINITY, -1)}
    monkeypatch.setattr(resource, "getrlimit", found.get)
    assert (memory.limits().memory, memory.limits().addresses) == (90 * MIB, UNLIMITED)
    found[resource.RLIMIT_AS] = (200 * MIB, -1)
    assert memory.limits().memory == 40 * MIB


def test_headroom_follows_nearest_limit():
    assert Limits(1000, 500, UNLIMITED).headroom(MemoryUsage(resident=300, data=450, addresses=900)) == 50


def test_the_use_grows_with_what_is_allocated():
    gc.collect()
    before = memory.current_usage()
    with mmap.mmap(-1, 40 * MIB, mmap.MAP_PRIVATE) as held:  # use mmap, because the heap may have this much free
        held[::4096] = bytes(len(held) // 4096)
        assert all(after - was > len(held) // 2 for after, was in zip(memory.current_usage(), before, strict=True))


def test_other_processes_count_against_the_machine_but_not_against_the_rlimits():
    hold = "held = b'x' * 64 * 1024 * 1024; print(flush=True); input()"
    argv = ["sh", "-c", '"$@"; exit', "parent", sys.executable, "-c", hold]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        used = memory.used_by_process_tree(parent.pid)
        parent.communicate(b"\n")
    assert 64 * MIB < used < 96 * MIB
    assert memory.used_by_process_tree(parent.pid) == memory.used_by_process_tree(os.getpid()) == 0
    assert Limits(100, UNLIMITED, UNLIMITED).headroom(MemoryUsage(10, 10, 10), 30) == 60
    assert Limits(UNLIMITED, 100, 100).headroom(MemoryUsage(10, 10, 10), 30) == 90


def test_a_usage_that_cannot_be_read_is_the_last_one(monkeypatch, tmp_path):
    usage = memory.current_usage()
    monkeypatch.setattr(memory, "PROC", tmp_path)
    assert memory.current_usage() == usage and usage.resident
