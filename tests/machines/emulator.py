"""Controls one emulated machine: its power, its journal and its shell."""

from __future__ import annotations

import json
import os
import queue
import re
import shlex
import socket
import subprocess
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lab import LabError, layout, packages
from machines import image
from support.waiting import HANG_TIMEOUT_S, eventually

STORE_SIZE = "320M"  # XFS needs at least 300M
FENCE_PORTS_FROM = 4440  # as in guest/usr/sbin/fence_hypervisor
# The emulator translates code for each address anew, so random addresses double the time of a boot.
KERNEL_OPTIONS = "console=ttyS0 quiet nokaslr norandmaps mitigations=off cryptomgr.notests systemd.show_status=false"

# The machines' clocks, timers and watchdogs run this many times slower than the host's, so their CPUs seem faster.
SLOWDOWN = float(os.environ.get("FOOD_MACHINES_SLOWDOWN", "1"))
SLOW_CLOCKS = ("env", "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1", f"FAKETIME=+0 x{1 / SLOWDOWN}")


class Line(NamedTuple):
    at: float  # the host's monotonic clock
    node: str
    text: str


class Machine:
    """One QEMU machine.

    `enter` is the command prefix that runs a program in the machines' network, and terminates it with this process.

    Every line of the journal and of the kernel goes to `lines` and to NODE.log, and so do the emulator's events.
    """

    def __init__(self, node: str, directory: Path, enter: Sequence[str], lines: list[Line]) -> None:
        self.node, self._number = node, layout.number_of(node)
        self._stem, self._enter, self._lines = directory / node, enter, lines
        self._boot_files = image.boot_files()
        self._replies: queue.Queue[dict[str, Any]] = queue.Queue()
        self._login: subprocess.Popen[bytes] | None = None
        self._login_lock = threading.Lock()
        self._sshd_listening = False
        self._is_running = True

    def launch(self, root_disk: Path, file_system: str, processors: int, memory_mib: int, shared_disk: Path) -> None:
        """Create the disks and start QEMU. A reset loses the page cache, but nothing that was written to a disk."""
        stem, number = self._stem, self._number
        if SLOWDOWN != 1:
            packages.ensure(("libfaketime",))
        image.run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", root_disk, f"{stem}.root")
        image.run("truncate", f"--size={STORE_SIZE}", f"{stem}.store")
        image.run(f"mkfs.{file_system}", "-q", f"{stem}.store")
        kernel = f"{KERNEL_OPTIONS} systemd.hostname={self.node} systemd.machine_id={number:032}"
        kernel += f" address={layout.address_of(self.node)}/{layout.PREFIX_LENGTH} store={file_system}"
        argv = f"""
            qemu-system-x86_64 -nodefaults -display none -no-shutdown -accel tcg,tb-size=1024 -cpu Nehalem,+rdrand
            -smp {processors} -m {memory_mib}
            -kernel {self._boot_files}/vmlinuz -initrd {self._boot_files}/initrd -append '{kernel}'
            -drive file={stem}.root,format=qcow2,if=virtio,cache=unsafe
            -drive file={stem}.store,format=raw,if=virtio,cache=unsafe
            -drive file={shared_disk},format=raw,if=virtio,cache=unsafe,file.locking=off
            -netdev tap,id=net,ifname={self.node},script=no,downscript=no
            -device virtio-net-pci,netdev=net,mac=02:00:00:00:00:{number:02x},romfile=
            -device i6300esb -serial file:/dev/stdout
            -device virtio-serial-pci -chardev file,id=journal,path=/dev/stdout -device virtconsole,chardev=journal
            -qmp unix:{stem}.qmp,server=on,wait=off
            -qmp tcp:{layout.CLIENT_ADDRESS}:{FENCE_PORTS_FROM + number},server=on,wait=off
        """
        self._process = subprocess.Popen(
            [*self._enter, *(SLOW_CLOCKS if SLOWDOWN != 1 else ()), *shlex.split(argv)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._monitor = socket.socket(socket.AF_UNIX)
        self._readers = [
            threading.Thread(target=read, daemon=True) for read in (self._read_console, self._read_monitor)
        ]
        self._readers[0].start()
        eventually(f"{self.node}'s emulator, see {stem}.log", lambda: not self._monitor.connect_ex(f"{stem}.qmp"))
        self._readers[1].start()
        self.qmp("qmp_capabilities")

    def destroy(self) -> None:
        self._process.kill()
        self._process.wait()
        for reader in self._readers:
            reader.join()
        self._monitor.close()
        self._log_out()
        for disk in ("root", "store"):
            Path(f"{self._stem}.{disk}").unlink()
        for name in ("faketime_shm", "sem.faketime_sem"):  # libfaketime removes these only at a normal exit
            Path(f"/dev/shm/{name}_{self._process.pid}").unlink(missing_ok=True)

    def qmp(self, *commands: str) -> Any:
        """Send commands to QEMU's monitor, and return the last one's result."""
        for command in commands:
            self._monitor.sendall(json.dumps({"execute": command}).encode())
            reply = self._replies.get(timeout=HANG_TIMEOUT_S)
            if "error" in reply:
                raise LabError(f"{self.node}: {command}: {reply['error']}")
        return reply["return"]

    @property
    def is_reachable(self) -> bool:
        """Return whether `shell` would work now. All commands share one login, because a new one takes a second."""
        with self._login_lock:
            if self._is_running and self._sshd_listening and (self._login is None or self._login.poll() is not None):
                options = "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "KexAlgorithms=curve25519-sha256"
                argv = [*self._enter, *self._ssh(*options), "-MN", "-i", f"{self._boot_files}/key", self._account]
                self._login = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            return self._is_running and self._sshd_listening and Path(f"{self._stem}.ssh").exists()

    def shell(self, argv: Sequence[str]) -> list[str]:
        """Return the command line that runs `argv` on the machine. It fails at once if the machine is unreachable."""
        return [*self._ssh("ProxyCommand=false"), self._account, shlex.join(argv)]

    @property
    def _account(self) -> str:
        return f"root@{layout.address_of(self.node)}"

    def _ssh(self, *options: str) -> list[str]:
        options = (f"ControlPath={self._stem}.ssh", "BatchMode=yes", "LogLevel=error", *options)
        return ["ssh", "-F/dev/null", *(f"-o{option}" for option in options)]

    def _log_out(self) -> None:
        """Close the ssh connection. A dead machine does not close it, so commands would hang."""
        with self._login_lock:
            self._sshd_listening = False
            if self._login:
                self._login.kill()
                self._login.wait()
            Path(f"{self._stem}.ssh").unlink(missing_ok=True)

    def _record(self, text: str) -> None:
        self._lines.append(Line(time.monotonic(), self.node, text))
        with open(f"{self._stem}.log", "a") as log:
            print(time.strftime("%T"), text, file=log)

    def _read_console(self) -> None:
        with self._process.stdout as console:
            for data in console:
                text = re.sub(r"^\[ *[\d.]+\] |\x1b\[[\d;:]*m", "", data.decode(errors="replace").strip())
                if "Server listening on 0.0.0.0" in text:
                    self._sshd_listening = True
                elif "Kernel panic" in text or "Stopping ssh.service" in text:
                    self._log_out()
                self._record(text)

    def _read_monitor(self) -> None:
        with self._monitor.makefile() as monitor:
            for message in map(json.loads, monitor):
                if event := message.get("event"):
                    if event in ("STOP", "RESUME"):
                        self._is_running = event == "RESUME"
                    elif event == "RESET":
                        self._log_out()
                    self._record(f"emulator: {event} {message.get('data', {}).get('reason', '')}")
                elif "QMP" not in message:
                    self._replies.put(message)
