"""The init process of a node: it mounts private directories, waits for the network, and runs Corosync and Pacemaker.

Runs alone inside the namespaces (standard library only, nothing of the package): `init.py SPEC.json`, where SPEC
is what nodes.py wrote. On standard output it prints `ready`, or `error` and the reason; on standard input it waits for
`go MEMBERS`, which the supervisor sends when the network is ready. Pacemaker starts once Corosync has that many
members. SIGTERM is an orderly shutdown, SIGKILL a power failure.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import stat
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NoReturn

COROSYNC_READY_S = 30.0
SHUTDOWN_S = 60.0
POLL_S = 0.02
MEMBERS_POLL_S = 0.1
DEVICES = ("null", "zero", "full", "random", "urandom", "tty")
SYSRQ_TRIGGER = "/proc/sysrq-trigger"
BOOT_SCRIPT = "/etc/food-lab.boot"  # if a test has installed it, it runs before the cluster starts
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "PCMK_logfacility": "none",
}


class PowerOff(Exception):
    """Raised on SIGTERM to start a clean shutdown."""


def mount(*arguments: str) -> None:
    """Run mount(8) with -n, because the mount table is in the host machine's /run."""
    done = subprocess.run(["mount", "-n", *arguments], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise OSError(f"mount {' '.join(arguments)}: {done.stderr.strip()}")


def make_directory(path: str, mode: int, owner: str | None = None, group: str | None = None) -> None:
    os.makedirs(path, exist_ok=True)
    os.chmod(path, mode)
    if owner is not None:
        shutil.chown(path, owner, group)


def mask_sysrq(path: str = SYSRQ_TRIGGER) -> None:
    """Mount /dev/null over the kernel's SysRq trigger, which only a kernel with CONFIG_MAGIC_SYSRQ has.

    Pacemaker and sbd write to it when they panic. That would reset the machine whose kernel all nodes share.
    """
    if os.path.exists(path):
        mount("--bind", os.devnull, path)


def private_dev() -> None:
    """Mount a /dev without the machine's log socket and disks.

    Call this last, because it may hide the lab's directory.
    """
    numbers = {name: os.stat(f"/dev/{name}").st_rdev for name in DEVICES}
    mount("-t", "tmpfs", "-o", "mode=0755,nosuid", "dev", "/dev")
    for name, number in numbers.items():
        os.mknod(f"/dev/{name}", stat.S_IFCHR | 0o666, number)
        os.chmod(f"/dev/{name}", 0o666)
    for name, target in (("fd", "/proc/self/fd"), ("stdin", "fd/0"), ("stdout", "fd/1"), ("stderr", "fd/2")):
        os.symlink(target if name == "fd" else f"/proc/self/{target}", f"/dev/{name}")
    for name in ("shm", "pts"):
        os.mkdir(f"/dev/{name}")
    mount("-t", "tmpfs", "-o", "mode=1777", "shm", "/dev/shm")
    mount("-t", "devpts", "-o", "newinstance,ptmxmode=0666,mode=0620", "devpts", "/dev/pts")
    os.symlink("pts/ptmx", "/dev/ptmx")


def prepare(spec: dict[str, Any]) -> None:
    """Mount the node's private directories. /run is empty at every boot, as on a real machine."""
    mask_sysrq()
    for overlay in spec["overlays"]:
        options = f"lowerdir={':'.join(overlay['lower'])},upperdir={overlay['upper']},workdir={overlay['work']}"
        mount("-t", "overlay", "-o", options, "overlay", overlay["target"])
    socket.sethostname(Path("/etc/hostname").read_text().strip())
    for source, target in spec["binds"]:
        os.makedirs(target, exist_ok=True)
        mount("--bind", source, target)
    fence_socket = os.open(spec["fence_socket"], os.O_PATH) if spec["fence_socket"] else None
    mount("-t", "tmpfs", "-o", "mode=0755,nosuid,nodev", "run", "/run")
    if fence_socket is not None:
        Path("/run/food-lab.sock").touch()
        mount("--bind", f"/proc/{os.getpid()}/fd/{fence_socket}", "/run/food-lab.sock")
        os.close(fence_socket)
    make_directory("/run/lock", 0o1777)
    make_directory("/run/resource-agents", 0o1755)
    if spec["cluster"]:
        make_directory("/run/crm", 0o750, "hacluster", "haclient")
    private_dev()


def corosync_is_ready() -> bool:
    """Return whether Corosync accepts clients.

    It refuses them briefly at startup, and a refused Pacemaker sleeps for a second.
    """
    quiet = subprocess.DEVNULL
    return subprocess.call(["corosync-cfgtool", "-s"], env=ENVIRONMENT, stdout=quiet, stderr=quiet) == 0


def count_members() -> int:
    argv = ["corosync-cmapctl", "runtime.members."]
    output = subprocess.run(argv, env=ENVIRONMENT, capture_output=True, text=True, check=False).stdout
    return output.count(".status (str) = joined")


def wait_for_members(members: int, limit_s: float) -> None:
    """Wait until Corosync has `members` members, or for `limit_s`.

    The first partition with quorum fences every node that it has not seen. A real cluster gives those the 20 s of
    dc-deadtime, which the lab shortens to 1 s. But knet needs half a token timeout to bring a link up, and a first
    membership whose token is lost costs a whole one more.
    """
    deadline = time.monotonic() + limit_s
    while members > 1 and (present := count_members()) < members:
        if time.monotonic() > deadline:
            log_line(f"corosync has only {present} of {members} members after {limit_s:.0f} s")
            return
        time.sleep(MEMBERS_POLL_S)


def log_line(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def start(argv: list[str]) -> subprocess.Popen[bytes]:
    process = subprocess.Popen(argv, env=ENVIRONMENT, stdin=subprocess.DEVNULL, start_new_session=True, cwd="/")
    log_line(f"started {argv[0]}, pid {process.pid}")
    return process


def run_cluster(services: dict[int, str], members: int, membership_s: float) -> None:
    services[start(["corosync", "-f"]).pid] = "corosync"
    deadline = time.monotonic() + COROSYNC_READY_S
    while not corosync_is_ready():
        if reap(os.WNOHANG, services) == "corosync":
            log_line("corosync exited before it was ready; see /var/log/corosync/corosync.log")
            return
        if time.monotonic() > deadline:
            log_line(f"corosync is not ready after {COROSYNC_READY_S:.0f} s")
            return
        time.sleep(POLL_S)
    wait_for_members(members, membership_s)
    services[start(["pacemakerd"]).pid] = "pacemakerd"


def reap(flags: int, services: dict[int, str]) -> str | None:
    """Reap one exited child, if any, and return its service name. Services are not restarted."""
    try:
        pid, status = os.waitpid(-1, flags)
    except ChildProcessError:
        if not flags:
            signal.pause()
        return None
    name = services.pop(pid, None)
    if name is not None:
        log_line(f"{name} exited with code {os.waitstatus_to_exitcode(status)}")
    return name


def shut_down(services: dict[int, str]) -> None:
    """Stop Pacemaker, which stops the resources, and then Corosync."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    deadline = time.monotonic() + SHUTDOWN_S
    # A test may have started Pacemaker again, whose process has then become a child of this one.
    found = subprocess.run(["pgrep", "--parent=1", "--exact", "pacemakerd"], capture_output=True, check=False)
    services.update(dict.fromkeys(map(int, found.stdout.split()), "pacemakerd"))
    for name in ("pacemakerd", "corosync"):
        for pid in [pid for pid, service in services.items() if service == name]:
            log_line(f"stopping {name}")
            os.kill(pid, signal.SIGTERM)
        while name in services.values() and time.monotonic() < deadline:
            reap(os.WNOHANG, services)
            time.sleep(POLL_S)


def on_terminate(_number: int, _frame: object) -> NoReturn:
    raise PowerOff


def main() -> int:
    spec = json.loads(Path(sys.argv[1]).read_text())
    try:
        prepare(spec)
    except OSError as error:
        print(f"error {error}", flush=True)
        return 1
    signal.signal(signal.SIGTERM, on_terminate)
    print("ready", flush=True)
    word, _, members = sys.stdin.readline().partition(" ")
    if word != "go":
        return 1
    log = os.open("/var/log/init.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    nothing = os.open(os.devnull, os.O_RDONLY)
    for target, source in ((0, nothing), (1, log), (2, log)):
        os.dup2(source, target)
    services: dict[int, str] = {}
    try:
        if os.path.exists(BOOT_SCRIPT):
            start([BOOT_SCRIPT]).wait()
        if spec["cluster"]:
            run_cluster(services, int(members), spec["membership_s"])
        while True:
            reap(0, services)
    except PowerOff:
        shut_down(services)
    return 0


if __name__ == "__main__":
    sys.exit(main())
