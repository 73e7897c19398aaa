"""deploy/bundle and a bundle's shell header. test_bundle_installer.py installs real bundles."""

from __future__ import annotations

import os
import platform
import re
import runpy
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from support import bundle
from support.marks import plain_cases
from support.paths import ROOT

BUILDER = ROOT / "deploy/bundle"
ARCH = platform.machine()
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


def pack_stub(directory: Path, python_version: str = bundle.SYSTEM_VERSION, arch: str = ARCH) -> bytes:
    """Return a bundle whose installer only prints `reached`."""
    with zipfile.ZipFile(directory / "food-1-py3-none-any.whl", "w") as wheel:
        for name in ("food/__init__.py", "food/install/__init__.py"):
            wheel.writestr(name, "")
        wheel.writestr("food/install/offline.py", "def main(wheels): print('reached')")
    return runpy.run_path(str(BUILDER))["pack"]([Path(wheel.filename)], "1", python_version, arch)


def run_bundle(directory: Path, content: bytes, *arguments: str) -> subprocess.CompletedProcess[str]:
    path = directory / "a bundle"
    path.write_bytes(content)
    return subprocess.run(["sh", path, *arguments], capture_output=True, text=True, errors="replace", check=False)


@as_root
def test_damaged_bundle_never_reaches_the_installer(tmp_path: Path) -> None:
    whole = pack_stub(tmp_path)
    assert run_bundle(tmp_path, whole).stdout == "reached\n"
    archive_start = whole.index(b"PK\3\4")
    for offset in range(archive_start, len(whole), 97):
        for damaged in (whole[:offset], whole[:offset] + bytes([whole[offset] ^ 1]) + whole[offset + 1 :]):
            done = run_bundle(tmp_path, damaged)
            assert (done.returncode, done.stdout) == (1, "") and "damaged" in done.stderr
    for line_end in [*re.finditer(b"\n", whole[:archive_start])][1:]:
        done = run_bundle(tmp_path, whole[: line_end.end()])
        assert done.returncode != 0 and not done.stdout


@as_root
@pytest.mark.parametrize(
    ("built_for", "arguments", "code", "message"),
    [
        ({"arch": "s390x"}, [], 1, "s390x"),
        ({"python_version": "3.99"}, [], 1, "python3.99"),
        ({"python_version": "3.99"}, ["--python", "/usr/bin/python3"], 1, bundle.SYSTEM_VERSION),
        ({}, ["--python=/nowhere/python"], 1, "/nowhere/python"),
        ({}, ["--python", "/bin/true"], 1, "/bin/true"),
        ({}, ["--python", ""], 2, "--python"),
        ({}, ["--remove"], 2, "--remove"),
    ],
)
def test_wrong_node_never_reaches_the_installer(tmp_path: Path, built_for, arguments, code, message) -> None:
    done = run_bundle(tmp_path, pack_stub(tmp_path, **built_for), *arguments)
    assert (done.returncode, done.stdout) == (code, "") and message in done.stderr


@plain_cases(1)
@pytest.mark.parametrize("version", ["3.9", "3.10", "3.11.2", "311"])
def test_builder_refuses_an_unusable_python_version(tmp_path: Path, version: str) -> None:
    argv = [sys.executable, BUILDER, "--python-version", version, tmp_path / "out"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "3.11 or newer" in done.stderr and not (tmp_path / "out").exists()
