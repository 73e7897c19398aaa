"""A real systemd for food's unit: a user's manager, which works on a machine that systemd has not booted. Needs root.

It has its own mounts, control group and directory, and knows only the given units and the targets that they depend on.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from support.waiting import HANG_TIMEOUT_S, eventually

PROGRAM = "/lib/systemd/systemd"
TARGETS = ("basic.target", "shutdown.target", "exit.target", "systemd-exit.service")
CGROUPS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")  # not all may exist
READY_PROBE = ("show", "--property=Version")  # a socket alone shows nothing: a killed manager leaves its own behind
# /run/systemd/system says that systemd has booted the machine: without it no manager starts.
BOOT = f"""
mkdir -p /run/systemd "$XDG_RUNTIME_DIR" && cd "$XDG_RUNTIME_DIR" || exit
for target in {" ".join(TARGETS)}; do
    ln -sf /usr/lib/systemd/user/$target . || exit
done
mount -t tmpfs tmpfs /run/systemd && mkdir /run/systemd/system || exit
for root in {" ".join(CGROUPS)}; do
    [ ! -e $root/cgroup.procs ] || {{ mkdir -p $root/$0 && echo $$ >$root/$0/cgroup.procs; }} || exit
done
exec {PROGRAM} --user --unit=basic.target --log-target=console
"""


def boot(cgroup: str) -> list[str]:
    """Return the command line that starts a systemd user manager. It needs the environment from `lives_in`."""
    return ["unshare", "--mount", "sh", "-c", BOOT, cgroup]


def lives_in(directory: str, *units: str) -> dict[str, str]:
    """Return the environment for a manager with its sockets in `directory`, and units there and in `units`."""
    return {"XDG_RUNTIME_DIR": directory, "SYSTEMD_UNIT_PATH": ":".join([*units, directory])}


def clear(cgroup: str) -> None:
    """Remove a killed manager's control groups, waiting for dead processes to leave them."""
    for root in CGROUPS:
        for directory, _, _ in os.walk(f"{root}/{cgroup}", topdown=False):
            eventually(f"{directory} is empty", lambda path=directory: _removed(path))


def _removed(directory: str) -> bool:
    with contextlib.suppress(OSError):
        os.rmdir(directory)
    return not os.path.exists(directory)


class Manager:
    """A systemd user manager. `unit` is the text of food@.service; `environment` is added to its instances'."""

    def __init__(self, unit: str, environment: Mapping[str, str]) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="food-", dir="/tmp"))
        (self.directory / "food@.service").write_text(unit)
        lines = [f'Environment="{name}={value}"\n' for name, value in environment.items()]
        (self.directory / "food@.service.d").mkdir()
        (self.directory / "food@.service.d" / "test.conf").write_text("".join(["[Service]\n", *lines]))
        self.environment = {**os.environ, **lives_in(str(self.directory))}
        with (self.directory / "log").open("w") as log:
            self.process = subprocess.Popen(boot(self.directory.name), env=self.environment, stdout=log, stderr=log)
        eventually("systemd", lambda: self._systemctl(*READY_PROBE).stdout)

    def _systemctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        argv = ["systemctl", "--user", *arguments]
        return subprocess.run(argv, env=self.environment, capture_output=True, text=True, timeout=2 * HANG_TIMEOUT_S)

    def __call__(self, *arguments: str) -> None:
        done = self._systemctl(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.stderr}{(self.directory / 'log').read_text()}"

    def kill(self) -> None:
        """Kill the manager, so that nothing is restarted, as in a power failure."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Remove the manager's cgroups and directory. Everything that it started must have exited."""
        clear(self.directory.name)
        shutil.rmtree(self.directory)
