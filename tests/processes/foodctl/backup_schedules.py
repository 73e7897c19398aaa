"""Generate nights of backups against a real agent, guardian and daemon, on real file systems.

Run it as `python -m processes.foodctl.backup_schedules [--tour] SEED...`, as root and in private namespaces: it mounts
over /etc, /run, /var/lib and /mnt. It prints one line for each seed that breaks an invariant, and then a summary. With
--tour, each seed goes through all EVENTS in order.

A seed chooses the node's clones, the directory, the free space, and what goes wrong each night. Invariants:
- After a scheduled run, either a new verified backup is where the operator expects it, or `foodctl check` warns.
- If nothing stands in its way, the run succeeds, and the warning ends.
- No command takes the store's disk into its reserve, and writes to the store always succeed.
- The rotation keeps as many backups as the operator asked for, and a failed run deletes none.
- An error names no raw errno.

The oracle uses only foodctl's commands and the documented file formats.
"""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from support.daemons import database_bytes
from support.real_node import PORT, RealNode
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.errors import FoodError
from food.foodctl.backups import etcd_save, rotation  # noqa: F401  # loaded once, instead of in every forked command
from food.foodctl.backups.save import check
from food.foodctl.command_line import main as foodctl
from food.shared.files.backup_status import read_backup_status

MIB = 1024 * 1024
STORE_DISK, SHARE, LINK, SCRATCH = Path("/mnt/var"), Path("/mnt/a share"), Path("/mnt/link"), Path("/mnt/scratch")
DISK_BYTES = 48 * MIB
RESERVE_BYTES = DISK_BYTES // 8
BACKUP_BYTES_MAX = 3 * MIB
LAYOUTS = (("food",), ("db",), ("db", "food"), ("a", "b"))  # the clones of a node; the first one is backed up
NIGHTS = 5
EVENTS = ("nothing", "unmount", "overlap", "name", "usage", "move", "export", "kill", "read-only", "squeeze", "one-off")
# A failed backup's export stays open for 10 s. Nights follow each other so fast here that they would wait for that.
DAEMON_CONSTANTS = {"food.core.state.exports.EXPORTS_MAX": 1000}


class Violation(AssertionError):
    """An invariant is broken. The text begins with its kind."""


def require(condition, kind, detail):
    if not condition:
        raise Violation(f"{kind}: {detail}")


def mount(path, options):
    path.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "-n", "-t", "tmpfs", "-o", options, "tmpfs", path], check=True)


def unmount(path):
    subprocess.run(["umount", "-n", path], check=True)


def free_bytes(path):
    disk = os.statvfs(path)
    return disk.f_bavail * disk.f_frsize


def store_bytes(clone):
    return database_bytes(STORE_DISK / clone)


class Result(NamedTuple):
    code: int
    text: str


class Command:
    """foodctl in a forked process, which saves the interpreter's start."""

    def __init__(self, *arguments, stdin=None, stdout=None):
        self.output = tempfile.TemporaryFile(dir=SCRATCH)  # noqa: SIM115  # `poll` closes it
        self.result = None
        self.pid = os.fork()
        if not self.pid:
            code = 99
            try:
                os.chdir(SCRATCH)
                os.dup2(os.open(stdout, os.O_WRONLY | os.O_CREAT) if stdout else self.output.fileno(), 1)
                os.dup2(self.output.fileno(), 2)
                if stdin is not None:
                    os.dup2(stdin, 0)
                    sys.stdin = open(0)  # noqa: SIM115  # the inherited object has cached whether it is seekable
                code = foodctl([*map(str, ("--timeout", HANG_TIMEOUT_S, *arguments))])
            except SystemExit as error:
                code = error.code
            except BaseException:  # the forked child must never return into pytest
                traceback.print_exc()
            finally:
                os._exit(code)

    def poll(self):
        if not self.result and (status := os.waitpid(self.pid, os.WNOHANG))[0]:
            with self.output:
                self.output.seek(0)
                self.result = Result(os.waitstatus_to_exitcode(status[1]), self.output.read().decode())
        return self.result

    def wait(self):
        return eventually("foodctl", self.poll)


class Node:
    """Running clones whose stores share one small file system."""

    def __init__(self, clones, stack):
        self.clones, self.clone = clones, clones[0]
        for path, options in ((STORE_DISK, f"size={DISK_BYTES}"), (Path("/run/food"), "mode=755")):
            mount(path, options)
            stack.callback(subprocess.run, ["umount", "-nl", path], check=True)
        shutil.rmtree("/etc/food", ignore_errors=True)
        for number, clone in enumerate(clones):
            node = stack.enter_context(closing(RealNode(Path(tempfile.mkdtemp(dir=SCRATCH)))))
            node.run_dir = Path("/run/food", clone)
            node.cli.list_resources(*clones)  # a clone does not bootstrap beside the store of an unlisted one
            node.set_constants({"startup.start_check.EVERY_S": 0.05})
            node.set_daemon_constants(DAEMON_CONSTANTS)
            node.environment |= {
                "FOOD_RUN_DIR": "/run/food",
                "OCF_RESOURCE_INSTANCE": clone,
                "OCF_RESKEY_data_dir": str(STORE_DISK / clone),
                "OCF_RESKEY_port": str(PORT + 10 * number),
            }
            node.up()
            if clone == self.clone:
                self.client = stack.enter_context(node.client())
        for number in range(8):  # JSON needs six bytes for each of these, so the backup outgrows the store
            self.client.put(f"data/{number}", b"\x01" * 50_000)
        self.client.put("night", "")

    def write(self):
        try:
            self.client.put("night", "x")
        except FoodError as error:
            raise Violation(f"store harmed: {error}") from None

    def run(self, *commands):
        """Wait for the commands while writing to the store and watching its disk."""
        least = free_bytes(STORE_DISK)
        for sample in itertools.count():
            least = min(least, free_bytes(STORE_DISK))
            if sample % 16 == 0:
                self.write()
            if all(command.poll() for command in commands):
                break
            time.sleep(0.002)
        least = min(least, free_bytes(STORE_DISK))
        require(least >= RESERVE_BYTES, "store harmed", f"{least:,} bytes were free")
        self.write()
        for command in commands:
            text = command.result.text
            require("[Errno" not in text and "Traceback" not in text, "raw error", text)
        return [command.result for command in commands]

    def require_alarm(self, is_expected, why):
        """Compare the clone's status file with the expectation, and then wait until `foodctl check` agrees with it."""
        record = read_backup_status(f"/etc/food/{self.clone}.backup-note")
        require(record, "no alarm" if is_expected else "no status file", why)
        require(
            (record[1] <= time.time()) == is_expected, "no alarm" if is_expected else "false alarm", f"{why}; {record}"
        )

        def agrees():
            code, text = Command("--id", self.clone, "check").wait()
            return (code == 1 and record[0] in text) if is_expected else "scheduled backup" not in text

        eventually(f"foodctl check agrees with {record}", agrees)


class Schedule:
    """One seed's operator, who runs a backup every night."""

    def __init__(self, seed, node, stack):
        self.random, self.node, self.history = random.Random(seed), node, []
        self.keep = self.random.randint(1, 3)
        place = self.random.choice(("store's disk", "store's disk", "share", "below share", "link"))
        self.on_share = place != "store's disk"
        self.in_fstab = self.on_share and self.random.random() < 0.3
        self.local = STORE_DISK / "backups"
        self.directory = {"share": SHARE, "below share": SHARE / "food", "link": LINK}.get(place, self.local)
        self.settings = Path(f"/etc/default/food-backup@{node.clone}")
        self.address = ["--id", node.clone]
        addresses = [self.address, ["--endpoints", f"/run/food/{node.clone}/client.sock"]]
        self.address = self.random.choice(addresses + [[]] * 2 * (len(node.clones) == 1))
        self.history.append(f"{place}, keep {self.keep}, {self.address}")
        self.has_run = False

        stack.callback(self.clean_up)
        Path("/etc/fstab").write_text("none /mnt/a\\040share tmpfs defaults\n" * self.in_fstab)
        self.local.mkdir()
        (SHARE / "food").mkdir(parents=True)  # hidden by the mount, and a trap once that is gone
        mount(SHARE, "size=40m")
        (SHARE / "food").mkdir()
        LINK.symlink_to(SHARE / "food")

    def clean_up(self):
        if os.path.ismount(SHARE):
            unmount(SHARE)
        for directory in (SHARE, self.local):
            shutil.rmtree(directory)
        for path in (LINK, STORE_DISK / "filler", self.settings, *Path("/etc/food").glob("*.backup-*")):
            path.unlink(missing_ok=True)

    def start(self, *, address=None, keep=None, hours=26, directory=None):
        arguments = ["backup", "--keep", self.keep if keep is None else keep, "--overdue-h", hours]
        where = self.directory if directory is None else directory
        return Command(*(self.address if address is None else address), *arguments, where)

    def files(self):
        return {*self.directory.glob("*.backup")}

    def night(self, event=None):
        event = event or self.random.choice(EVENTS)
        self.history.append(event)
        self.node.write()  # so that this night's file has a new name
        getattr(self, event.replace("-", "_"))()
        return event

    def back_up(self, runs=1, may_fail=False, may_rotate=True, **how):
        """Run the schedule's command, and check the invariants."""
        before = self.files()
        needed_bytes = 2 * RESERVE_BYTES + 3 * max(map(store_bytes, self.node.clones)) + runs * BACKUP_BYTES_MAX
        may_fail |= not self.on_share and free_bytes(STORE_DISK) < needed_bytes
        results = self.node.run(*[self.start(**how) for _ in range(runs)])
        after, succeeded = self.files(), sum(result.code == 0 for result in results)
        require(may_fail or succeeded == runs, "needless failure", results)
        require(bool(after - before) == bool(succeeded), "wrong exit code", results)
        for path in after - before:
            with path.open("rb") as file:
                require(check(file, path.name).keys == 9, "incomplete", path)
        if succeeded and may_rotate:
            require(min(self.keep, len(before) + 1) <= len(after) <= self.keep, "rotation", f"{len(after)} are left")
        else:
            require(before <= after, "rotation", "wanted backups were deleted")
        if succeeded:
            require(not [*self.directory.glob(".*")], "leftovers", [*self.directory.glob(".*")])
        if succeeded in (0, runs):
            self.node.require_alarm(not (succeeded and may_rotate), results)
        self.has_run |= bool(succeeded)

    def refuse(self, kind, **how):
        """Run a command that cannot make a backup where the operator expects it."""
        (result,) = self.node.run(self.start(**how))
        require(result.code, kind, result)
        self.node.require_alarm(True, result)

    def leave_free(self, path, size_bytes):
        (path / "filler").unlink(missing_ok=True)
        with (path / "filler").open("wb") as filler:
            os.posix_fallocate(filler.fileno(), 0, max(1, free_bytes(path) - size_bytes))

    def squeeze_store(self):
        """Fill the store's disk to a level at which it still takes writes."""
        # The daemon counts its pending checkpoint as used space.
        pending = 2 * store_bytes(self.node.clone)
        self.leave_free(STORE_DISK, RESERVE_BYTES + pending + self.random.randint(1, 8) * MIB)

    # --- Events ---

    def nothing(self):
        self.back_up()

    def overlap(self):
        self.back_up(runs=self.random.randint(2, 3))

    def squeeze(self):
        self.squeeze_store()
        if self.on_share:  # which holds no store, and so may be filled to the brim
            size_bytes = self.random.choice((MIB, BACKUP_BYTES_MAX))
            self.leave_free(SHARE, size_bytes)
            self.back_up(may_fail=size_bytes < BACKUP_BYTES_MAX)
            (SHARE / "filler").unlink()
        else:
            self.back_up()
        (STORE_DISK / "filler").unlink()

    def unmount(self):
        if not self.on_share or not (self.has_run or self.in_fstab):  # nothing shows that a share belongs there
            self.back_up()
            return
        unmount(SHARE)
        self.refuse("unmounted")
        require(not [*SHARE.rglob("*.backup")], "unmounted", "a file is below the mount point")
        mount(SHARE, "size=40m")  # a replacement, which needs no confirmation
        (SHARE / "food").mkdir()

    def move(self):
        """Deliberately change the directory, after the share has gone for good."""
        if self.on_share:
            unmount(SHARE)
            self.on_share = False
        if self.directory == LINK:
            LINK.unlink()
            LINK.symlink_to(self.local)
        else:
            self.directory = self.local
        self.back_up()

    def read_only(self):
        mount(SCRATCH / "read-only", "ro")
        try:
            self.refuse("wrong exit code", directory=SCRATCH / "read-only")
        finally:
            unmount(SCRATCH / "read-only")

    def name(self):
        """Name a clone that does not exist, or none among several."""
        wrong = [["--id", name] for name in ("food", "fod", "../food") if name not in self.node.clones]
        self.refuse("wrong exit code", address=self.random.choice(wrong + [[]] * (len(self.node.clones) > 1)))

    def usage(self):
        """Pass what the unit makes of an invalid or empty variable."""
        wrong = ({"keep": "90 # days"}, {"keep": ""}, {"hours": "26h"}, {"directory": ""}, {"directory": "/mnt/absent"})
        self.refuse("wrong exit code", **self.random.choice(wrong))

    def export(self):
        self.settings.write_text(self.random.choice(("export KEEP=90\n", "\ufeffKEEP=90\n", "keep=90\n")))
        self.back_up(may_rotate=False)
        self.settings.unlink()

    def kill(self):
        """Kill a run once it has begun to write. The next one must neither wait for it nor keep its files."""
        command = self.start()
        while not command.poll() and not [*self.directory.glob(".*unchecked*")]:
            time.sleep(0.001)
        if not command.result:
            os.kill(command.pid, signal.SIGKILL)
        command.wait()
        self.node.write()
        self.back_up()

    def one_off(self):
        """Write another large file to the store's disk, which is nearly full."""
        self.squeeze_store()
        file, arguments = self.local / "one-off", ["--id", self.node.clone]
        kind = self.random.choice(("file", "redirect", "etcd", "etcd redirect", "pipe"))
        self.history.append(kind)
        if kind == "pipe":  # a restore copies it to TMPDIR, before it finds that the cluster is not empty
            Command(*arguments, "backup", SCRATCH / "piped").wait()
            with subprocess.Popen(["cat", SCRATCH / "piped"], stdout=subprocess.PIPE) as cat:
                self.node.run(Command(*arguments, "restore", "-", stdin=cat.stdout.fileno()))
            (SCRATCH / "piped").unlink()
        else:
            arguments += ["backup", "--format", "etcd" if "etcd" in kind else "food"]
            for number in range(4):  # enough of them to fill the disk
                path = f"{file}{number}"
                self.node.run(
                    Command(*arguments, "-", stdout=path) if "redirect" in kind else Command(*arguments, path)
                )
        for path in (STORE_DISK / "filler", *self.local.glob("one-off*")):
            path.unlink()


def isolate():
    """Hide this machine's food and Pacemaker."""
    mount(Path("/mnt"), "mode=755")
    for directory in (SCRATCH / "upper", SCRATCH / "work"):
        directory.mkdir(parents=True)
    layers = f"lowerdir=/etc,upperdir={SCRATCH}/upper,workdir={SCRATCH}/work"
    subprocess.run(["mount", "-n", "-t", "overlay", "-o", layers, "overlay", "/etc"], check=True)
    for path in ("/run", "/var/lib"):
        mount(Path(path), "mode=755")
    for name in [name for name in os.environ if name.startswith("FOOD_")]:
        del os.environ[name]
    os.environ |= {"XDG_RUNTIME_DIR": "/run/user", "TMPDIR": str(STORE_DISK)}


def main(seeds, is_tour):
    assert os.getpid() == 1, "run this in private namespaces, as test_backup_schedules.py does"
    isolate()
    events, failures = Counter(), Counter()
    for number, clones in enumerate(LAYOUTS):
        if not (chosen := [seed for seed in seeds if seed % len(LAYOUTS) == number]):
            continue
        with ExitStack() as running:
            node = Node(clones, running)
            for seed in chosen:
                with ExitStack() as stack:
                    schedule = Schedule(seed, node, stack)
                    try:
                        events.update([*map(schedule.night, EVENTS if is_tour else [None] * NIGHTS)])
                    except Violation as violation:
                        failures[str(violation).partition(":")[0]] += 1
                        print(f"seed {seed}, clones {clones}, {schedule.history}: {violation}", flush=True)
                eventually("the store has space again", lambda node=node: not node.client.status().primary.no_space)
    print(f"{len(seeds)} seeds; violations: {dict(failures)}; events: {dict(events)}", flush=True)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main([int(word) for word in sys.argv[1:] if word != "--tour"], "--tour" in sys.argv))
