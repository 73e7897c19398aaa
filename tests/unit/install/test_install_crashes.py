"""A crash at any step of an installation leaves whole files, and running the installer again repairs the rest."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from support.marks import only_long

from food.install import durable, files, offline

LIBRARY = Path(files.LOCAL.library[1:], "food")
MODULES = {"1": ("kept/both.py", "kept/old.py", "dropped/old.py"), "2": ("kept/both.py", "kept/new.py", "added/new.py")}


class Disk:
    """Records what has been synced, and calls `on_step` after each sync, rename and deletion."""

    def __init__(self, monkeypatch, on_step=lambda: None):
        self._synced = set()
        self._on_step = on_step
        for name in ("fsync", "rename", "replace", "unlink", "rmdir"):
            monkeypatch.setattr(os, name, self._observed(getattr(os, name)))

    def has_content(self, path):
        return not path.is_file() or path.is_symlink() or (path.stat().st_ino, path.read_bytes()) in self._synced

    def has_tree(self, root):
        """Return whether every name and every file's content below `root` would survive a power loss."""
        names = ((path.parent.stat().st_ino, path.name, path.lstat().st_ino) for path in root.rglob("*"))
        return all(map(self.has_content, root.rglob("*"))) and self._synced >= {*names}

    def _observed(self, function):
        def call(target, *arguments, **keywords):
            function(target, *arguments, **keywords)
            if function.__name__ == "fsync":
                path, inode = Path(f"/proc/self/fd/{target}"), os.fstat(target).st_ino
                if path.is_dir():
                    self._synced |= {(inode, entry.name, entry.inode()) for entry in os.scandir(path)}
                else:
                    self._synced.add((inode, path.read_bytes()))
            self._on_step()

        return call


@pytest.fixture(params=[True, False], ids=["exchange", "file by file"])
def can_exchange(request, monkeypatch):
    if not request.param:
        monkeypatch.setattr(durable, "RENAME_EXCHANGE", 1 << 30)  # fails with EINVAL, as the real flag does on NFS
    return request.param


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that installs version "1" or "2" of a small library, and all other files, below a root."""
    monkeypatch.setattr(files, "PACKAGE_DATA", ())
    for version, modules in MODULES.items():
        for name in ("__init__.py", "py.typed", *modules):
            path = tmp_path / version / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f'__version__ = "{version}"\n')

    def put(root, version):
        monkeypatch.setattr(files, "PACKAGE", tmp_path / version)
        files.put(root, files.LOCAL, sys.executable, version)

    return put


def contents(root):
    """Return the files below `root`. Bytecode counts as empty, because it contains a timestamp."""
    paths = (path for path in root.rglob("*") if path.is_file())
    return {path.relative_to(root): b"" if path.suffix == ".pyc" else path.read_bytes() for path in paths}


def test_installed_files_are_whole_and_synced_at_every_step(tmp_path, monkeypatch, install, can_exchange):
    root, states = tmp_path / "root", []

    def look():
        found = {name: content for name, content in contents(root).items() if ".new" not in str(name)}
        states.append((found, [name for name in found if not disk.has_content(root / name)]))

    disk = Disk(monkeypatch, look)
    install(root, "1")
    old, first_steps = contents(root), len(states)
    assert disk.has_tree(root)
    install(root, "2")
    new = contents(root)
    assert disk.has_tree(root)
    assert not [unsynced for _, unsynced in states if unsynced]

    def library(state):
        return {name: content for name, content in state.items() if name.is_relative_to(LIBRARY)}

    assert {name for name in new if name.suffix == ".py"} == {LIBRARY / name for name in ("__init__.py", *MODULES["2"])}
    for state, _ in states[:first_steps]:
        assert Path(files.AGENT[1:]) not in state or state == old, "the agent must come last"
    for state, _ in states[first_steps:]:
        assert all(state.get(name) in (old.get(name), new.get(name)) for name in (*old, *new))
        assert library(state) in (library(old), library(new)) or not can_exchange


@only_long
def test_a_second_run_completes_an_upgrade_that_was_killed_at_any_step(tmp_path, monkeypatch, install, can_exchange):
    root, copies = tmp_path / "root", {}

    def copy():
        state = frozenset(contents(root).items())
        if state not in copies:
            copies[state] = shutil.copytree(root, tmp_path / f"killed-{len(copies)}")

    install(root, "1")
    with monkeypatch.context() as patches:
        Disk(patches, copy)
        install(root, "2")
    assert len(copies) > len([*files.installed_paths(files.LOCAL)])
    for killed in copies.values():
        install(killed, "2")
        assert contents(killed) == contents(root)


def test_a_bundles_environment_is_reused_only_if_it_is_synced_and_undamaged(tmp_path, monkeypatch):
    libraries = {Path("library/__init__.py"): b"VALUE = 1\n" * 20, Path("library/data"): b"data"}
    monkeypatch.setattr(offline, "HOME", tmp_path)
    environment, early_uses = tmp_path / "bundle-1", []

    def look():
        marker = environment / offline.CREATION_MARKER
        needed = (path for path in environment.rglob("*") if path != marker)
        early_uses.append(offline._matches(environment, libraries) and not all(map(disk.has_content, needed)))

    disk = Disk(monkeypatch, look)
    assert offline._create_environment(libraries) == environment
    assert early_uses and not any(early_uses) and disk.has_tree(tmp_path)

    (bytecode,) = environment.rglob("*.pyc")
    others = (environment / offline.SITE_PACKAGES / name for name in libraries)
    for path in (bytecode, environment / "pyvenv.cfg", environment / offline.CREATION_MARKER, *others):
        whole = path.read_bytes()
        half = len(whole) // 2
        for damaged in (b"", whole[:half], whole[:half].ljust(len(whole), b"\0")):
            path.write_bytes(damaged)
            assert not offline._matches(environment, libraries), path
        path.unlink()
        assert not offline._matches(environment, libraries), path
        path.write_bytes(whole)
        assert offline._matches(environment, libraries)
