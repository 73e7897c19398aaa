"""Check that a Python interpreter can run food, before the installation changes anything."""

from __future__ import annotations

import os
import pwd
import shutil
import subprocess
from pathlib import Path
from typing import Any

from food.install import Refused
from food.shared.host import blake2b_check, fapolicyd

SYSTEM_PYTHON = "/usr/bin/python3"
# module: its name for pip
NEEDED = {"zmq": "pyzmq", "msgpack": "msgpack", "sortedcontainers": "sortedcontainers", "cryptography": "cryptography"}
FOR_ETCD = {"hpack": "hpack", "prometheus_client": "prometheus-client", "wsproto": "wsproto"}
STDLIB_MODULES = ("sqlite3", "ctypes")  # a Python may be built or packaged without them
FIRST_LINE_BYTES_MAX = 127  # of a script, in kernels before 5.1
NOBODY = 65534
TIMEOUT_S = 120.0
IMPORTS = """
import sys
for name in sys.argv[1:]:
    try:
        print(name, __import__(name).__file__ or 1 / 0)  # without a file, it is a folder that cannot be read
    except Exception:  # whatever the cause, a module that is not printed counts as missing
        pass
"""
PRINT_HASH_REFUSAL = "import runpy, sys; print(runpy.run_path(sys.argv[1])['blake2b_error']())"


def find(name: str) -> str:
    """Return the interpreter's path for a shebang line. Raises Refused if the interpreter is unsuitable.

    Symbolic links are not resolved, because a virtual environment's Python is one.
    """
    python = shutil.which(name)
    if not python:
        raise Refused(f"no such Python: {name}; give its path with --python")
    if not os.path.isabs(python):
        raise Refused("--python must be an absolute path")
    if any(letter.isspace() for letter in python) or len(os.fsencode(f"#!{python} -Es")) > FIRST_LINE_BYTES_MAX:
        raise Refused(
            f"{python} cannot be used in a script's first line, which allows no space in the path and only"
            f" {FIRST_LINE_BYTES_MAX} bytes: create the virtual environment in /opt/food"
        )
    if _run(python, "import sys; sys.exit(sys.version_info < (3, 11))").returncode:
        raise Refused(f"{python} is older than 3.11: use --python to choose a newer Python")
    return python


def check(python: str, user: str) -> list[str]:
    """Raise Refused unless `python` has BLAKE2b, and root and `user` can import what food needs. Return warnings."""
    if refusal := _run(python, PRINT_HASH_REFUSAL, blake2b_check.__file__).stdout.strip():  # as in FIPS mode
        raise Refused(refusal)
    found = _imported(python, [*STDLIB_MODULES, *NEEDED, *FOR_ETCD])
    if missing := [name for name in STDLIB_MODULES if name not in found]:
        raise Refused(f"{python} lacks {' and '.join(missing)} of the standard library: install a complete Python")
    if missing := [name for name in NEEDED if name not in found]:
        raise Refused(_how_to_install(python, missing))
    _check_readable(python, found, user)
    warnings = []
    if missing := [project for name, project in FOR_ETCD.items() if name not in found]:
        packages = " ".join(f"python3-{project}" for project in missing)
        remedy = f"install {packages}" if python == SYSTEM_PYTHON else f"{python} -m pip install {' '.join(missing)}"
        warnings.append(f"the parameter etcd_port needs more packages: {remedy}")
    home = Path(python).parent.parent
    if home.stat().st_uid != 0:
        warnings.append(f"{home} belongs to a user who could change what food runs as root: chown -R root: {home}")
    return warnings


def has_other_food(python: str, package: Path) -> bool:
    """Return whether this interpreter has a complete, installable copy of food other than the one in `package`."""
    program = "import food.install.files as files; files.check_complete(files.LOCAL); print(files.PACKAGE)"
    return _run(python, program).stdout.strip() not in ("", str(package))


def _how_to_install(python: str, modules: list[str]) -> str:
    packages = " ".join(f"python3-{name}" for name in modules)
    lines = [
        f"{python} cannot import what food needs. Install: {packages}",
        f"  Debian, Ubuntu:  apt-get install {packages}",
        f"  Fedora, RHEL:    dnf install {packages}",
    ]
    if python != SYSTEM_PYTHON:
        lines.append(f"  or: {python} -m pip install {' '.join(NEEDED[name] for name in modules)}")
    real = os.path.realpath(python)
    lines.append(f"If they are installed, they belong to another Python than {real}: name that one with --python")
    return "\n".join(lines)


def _check_readable(python: str, found: dict[str, str], user: str) -> None:
    try:
        entry = pwd.getpwnam(user)
        uid, gid = entry.pw_uid, entry.pw_gid
    except KeyError:  # it will be a new user, who may read what anybody may
        uid = gid = NOBODY
    try:
        if _imported(python, [*found], user=uid, group=gid, extra_groups=[]).keys() == found.keys():
            return
    except PermissionError:
        pass
    text = f"the daemon runs as the user {user}, who cannot use {python}"
    paths = [Path(path) for path in (python, os.path.realpath(python), *found.values())]
    steps = (step for path in paths for step in (*reversed(path.parents), path))
    closed = next((step for step in steps if not step.stat().st_mode & (0o001 if step.is_dir() else 0o004)), None)
    home = Path(python).parent.parent
    if closed and closed.is_relative_to(home) and (home / "pyvenv.cfg").exists():  # created with a strict umask
        raise Refused(f"{text}, because {closed} is not accessible to other users: chmod -R a+rX {home}")
    if not closed and fapolicyd.is_running():
        command = fapolicyd.command_to_trust(python)
        raise Refused(f"{text} while fapolicyd does not trust its files. Trust them, and install again: {command}")
    because = f", because {closed} is not accessible to other users" if closed else ""
    raise Refused(f"{text}{because}: create the virtual environment in /opt/food, from a Python that everybody can run")


def _imported(python: str, modules: list[str], **credentials: Any) -> dict[str, str]:
    """Map each of the modules that the interpreter can import to its file."""
    lines = _run(python, IMPORTS, *modules, **credentials).stdout.splitlines()
    return {name: path for name, _, path in (line.partition(" ") for line in lines) if name in modules}


def _run(python: str, program: str, *arguments: str, **credentials: Any) -> subprocess.CompletedProcess[str]:
    argv = [python, "-I", "-c", program, *arguments]  # -I: as the scripts run it, without PYTHONPATH and ~/.local
    return subprocess.run(
        argv,
        capture_output=True,
        text=True,
        errors="surrogateescape",
        cwd="/",
        timeout=TIMEOUT_S,
        check=False,
        **credentials,
    )
