"""Steps and checks for the tests that give one real node bad parameters, files, disks or stores."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.real_node import RealNode
from support.waiting import eventually

OK, GENERIC, ARGUMENTS, UNIMPLEMENTED, PERMISSION, INSTALLED, NOT_RUNNING, PROMOTED = 0, 1, 2, 3, 4, 5, 7, 8


def refused(node: RealNode, action: str, code: int, words: str, **environment: str) -> None:
    assert node(action, **environment) == code, f"{action}: {node.errors}"
    assert words in node.reason, f"{action}: {node.reason}"


def left_nothing(node: RealNode) -> None:
    eventually("no process is left", lambda: not node.processes())
    assert node("monitor") == NOT_RUNNING
    assert not any((node.run_dir / name).exists() for name in ("client.sock", "gateway.sock"))


def write_keys(node: RealNode) -> None:
    """Start the node, and write the keys that `is_whole` expects."""
    node.up()
    with node.client() as client:
        for number in range(20):
            client.put(b"key %d" % number, b"%d" % number * 500)


def is_whole(node: RealNode) -> None:
    with node.client() as client:
        assert len(client.range(b"key ", limit=100)) == 20
        assert client.put(b"after", b"the fault")


@contextlib.contextmanager
def mounted(path: Path, options: str) -> Iterator[None]:
    """Mount a tmpfs with these options over a directory, and copy the directory's files into it."""
    if os.geteuid():
        pytest.skip("needs root, to mount")
    path.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as kept:
        shutil.copytree(path, kept, dirs_exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "food-test", path], check=True)
        try:
            shutil.copytree(kept, path, dirs_exist_ok=True)
            subprocess.run(["mount", "-o", f"remount,{options}", path], check=True)
            yield
        finally:
            subprocess.run(["umount", "--lazy", path], check=True)


def fill(directory: Path) -> None:
    with contextlib.suppress(OSError), (directory / "filler").open("ab", 0) as file:
        while True:
            file.write(bytes(4096))
