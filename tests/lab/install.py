"""Runs food's own installer where it cannot change the machine. The result is a read-only layer for all nodes.

The scratch namespace has overlays over /usr and /etc, whose upper directories become the nodes' lower ones, an empty
/run (no way to the machine's systemd or D-Bus), an empty /var/log and no network.
"""

from __future__ import annotations

import atexit
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from lab import layers, layout
from lab.errors import LabError
from lab.nodes import SPAWN

INSTALL_TIMEOUT_S = 300.0


def script(lab: Path, installer: Path) -> str:
    """Return the shell script that runs the installer inside the scratch namespace."""
    upper = lab / "install"
    lines = ["set -e"]
    for top in ("usr", "etc"):
        options = f"lowerdir={lab}/layer/{top}:/{top},upperdir={upper}/{top},workdir={upper}/work-{top}"
        lines.append(f"mount -n -t overlay -o {shlex.quote(options)} overlay /{top}")
    lines.append("mkdir -p /var/lib/food")
    lines += [
        f"mount -n --bind {shlex.quote(str(upper / 'food'))} /var/lib/food",
        f"mount -n --bind {shlex.quote(str(upper / 'log'))} /var/log",
        "mount -n -t tmpfs -o mode=0755 run /run",
        f"exec {shlex.quote(str(installer))}",
    ]
    return "\n".join(lines)


def new_cache() -> str:
    """Create a directory for `run_or_copy`, which is removed when this process exits.

    It lies beside the labs, because another file system may lose the overlay's extended attributes.
    """
    cache = tempfile.mkdtemp(prefix=".install-", dir=layers.choose_base())
    atexit.register(shutil.rmtree, cache, ignore_errors=True)
    return cache


def run_or_copy(lab: Path, cache: str, print_progress: Callable[[str], object]) -> None:
    """Fill the lab's `install/` directory from `cache`, or run the installer and leave a copy there, if it is set."""
    saved = Path(cache, "install")
    if cache and saved.is_dir():
        _copy(saved, lab / "install")
        return
    run(lab, print_progress)
    if cache:
        partial = Path(cache, f"partial-{os.getpid()}")
        _copy(lab / "install", partial)
        partial.rename(saved)


def _copy(source: Path, target: Path) -> None:
    done = subprocess.run(["cp", "--archive", source, target], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LabError(f"cannot copy {source} to {target}: {done.stderr.strip()}")


def run(lab: Path, print_progress: Callable[[str], object]) -> None:
    """Run the installer into the lab's `install/` directory; raise LabError with its output if it fails."""
    installer = layout.REPOSITORY / "deploy" / "install"
    if not installer.is_file():
        raise LabError(f"{installer} is missing: use Lab(install=False) for a cluster without food")
    for name in ("usr", "etc", "work-usr", "work-etc", "food", "log"):
        (lab / "install" / name).mkdir(parents=True)
    print_progress("running deploy/install in a scratch namespace")
    done = subprocess.run(
        [*SPAWN, "sh", "-c", script(lab, installer)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=INSTALL_TIMEOUT_S,
    )
    if done.returncode != 0:
        raise LabError(f"deploy/install failed with exit code {done.returncode}: {done.stdout.strip()}")
    if branch_map := os.environ.get("FOOD_BRANCH_MAP"):
        from support.branches import compile_with_probes  # the Debian source package has the lab, but not this

        compile_with_probes(lab / "install/usr/local/lib/food", branch_map)
