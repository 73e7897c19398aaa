"""Builds and caches the machines' kernel and root disk outside the emulator: Debian 13 with food's package.

Remove CACHE to get Debian's newer packages.
"""

from __future__ import annotations

import hashlib
import lzma
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path

from lab import LabError, layout, packages
from support.older_versions import checkout
from support.paths import ROOT

CACHE = Path("/var/cache/food-machines")
HERE = Path(__file__).parent
TOOLS = ("debian-archive-keyring", "mmdebstrap", "openssh-client", "qemu-system-x86", "qemu-utils", "xfsprogs")
SYSTEM = ("systemd-sysv", "dbus", "kmod", "busybox-static", "openssh-server", "iproute2", "procps", "util-linux-extra")
CLUSTER = ("corosync", "corosync-qdevice", "pacemaker", "pacemaker-cli-utils", "pcs", "sbd", "fence-agents-sbd")
HARDENING = ("fapolicyd", "firewalld")  # disabled, except in test_platforms.py
KERNEL = "linux-image-cloud-amd64"
MODULES = ("virtio_pci", "virtio_blk", "virtio_net", "virtio_console", "ext4", "xfs", "i6300esb")
SPARE_MODULES = "/usr/lib/spare-modules"  # all of them, where no boot looks; firewalld needs netfilter's
BOOT_NEEDS = ("systemd-journald", "systemd-tmpfiles-setup.service", "dbus")  # of all that a boot would start
PACKAGED = ("LICENSE", "agent", "deploy", "food")
LONG_AGO_S = 1_700_000_000  # a package's version has the time of its build, and a release's must be the lower one


def run(*argv: object, **keywords: object) -> str:
    done = subprocess.run([str(word) for word in argv], capture_output=True, text=True, **keywords)
    if done.returncode:
        raise LabError(f"{' '.join(done.args)}: exit code {done.returncode}: {(done.stdout + done.stderr)[-2000:]}")
    return done.stdout


def inside(root: Path, *argv: str) -> str:
    environment = {"PATH": "/usr/sbin:/usr/bin", "LANG": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
    return run("unshare", "--pid", "--fork", "--mount-proc", f"--root={root}", *argv, env=environment)


def cached(kind: str, sources: Iterable[bytes], build: Callable[[Path], None]) -> Path:
    """Return the cache directory for these sources, calling `build` if it is missing. Remove outdated ones."""
    found = CACHE / f"{kind}.{hashlib.sha256(b'-'.join(sources)).hexdigest()[:12]}"
    if not found.exists():
        print(f"machines: building {found}", flush=True)
        for outdated in CACHE.glob(f"{kind}.*"):
            shutil.rmtree(outdated)
        (begun := found.with_suffix(".begun")).mkdir(parents=True)
        build(begun)
        begun.rename(found)
    return found


def contents(*paths: str) -> list[bytes]:
    files = sorted(file for path in paths for file in (ROOT / path, *(ROOT / path).rglob("*")) if file.is_file())
    return [bytes(file.relative_to(ROOT)) + file.read_bytes() for file in files if "__pycache__" not in file.parts]


def debian() -> Path:
    """Return a directory with `root`, a tree without food or a kernel, and `kernel`, the unpacked kernel package."""
    wanted = (*SYSTEM, *CLUSTER, *HARDENING, *packages.FOOD)

    def build(directory: Path) -> None:
        root = directory / "root"
        options = ["--variant=apt", "--skip=cleanup/apt/lists", "--dpkgopt=force-unsafe-io"]
        run("mmdebstrap", *options, f"--include={','.join(wanted)}", "trixie", root)
        # Only unpacked: installing it would build an initrd with udev.
        name = inside(root, "apt-cache", "depends", KERNEL).partition("Depends: ")[2].split()[0]
        inside(root, "sh", "-c", f"cd /tmp && apt-get download {name} && dpkg -x {name}_*.deb /kernel && rm *.deb")
        (root / "kernel").rename(directory / "kernel")
        (directory / "kernel/lib").symlink_to("usr/lib")
        [modules] = (directory / "kernel/lib/modules").iterdir()
        run("depmod", "--basedir", directory / "kernel", modules.name)
        shutil.rmtree(root / "var/lib/apt/lists")

    packages.ensure((*TOOLS, "kmod"))
    return cached("debian", [name.encode() for name in (*wanted, KERNEL)], build)


def boot_files() -> Path:
    """Return a directory with `vmlinuz`, `initrd`, and the ssh key `key`."""
    base = debian()

    def build(directory: Path) -> None:
        [kernel] = (base / "kernel/boot").glob("vmlinuz-*")
        shutil.copy(kernel, directory / "vmlinuz")
        (modules := directory / "tree/modules").mkdir(parents=True)
        version = kernel.name.removeprefix("vmlinuz-")
        lines = run("modprobe", "-d", base / "kernel", "-S", version, "--all", "--show-depends", *MODULES).splitlines()
        paths = dict.fromkeys(Path(line.split()[1]) for line in lines if line.startswith("insmod"))
        for number, path in enumerate(paths):
            (modules / f"{number:02}-{path.stem}").write_bytes(lzma.decompress(path.read_bytes()))
        shutil.copy(base / "root/usr/bin/busybox", modules.parent)
        shutil.copy(HERE / "first-process", modules.parent / "init")
        run("sh", "-c", "find . | ./busybox cpio -o -H newc >../initrd", cwd=modules.parent)
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / "key")

    return cached("boot", [base.name.encode(), repr(MODULES).encode(), (HERE / "first-process").read_bytes()], build)


def package(commit: str = "") -> Path:
    """Return food's Debian package, built from this checkout or from a commit."""

    def build(directory: Path) -> None:
        if not commit:
            run(ROOT / "deploy/package", directory)
            return
        with tempfile.TemporaryDirectory() as tree:
            checkout(commit, Path(tree))
            run(f"{tree}/deploy/package", directory, env=os.environ | {"SOURCE_DATE_EPOCH": str(LONG_AGO_S)})

    built = cached(f"package-{commit or 'checkout'}", [] if commit else contents(*PACKAGED), build)
    [found] = built.glob("food_*.deb")
    return found


def root_disk(commit: str = "") -> Path:
    """Return a root disk image with food's package installed, and no cluster set up."""
    base, key, deb = debian(), (boot_files() / "key.pub").read_text(), package(commit)

    def build(directory: Path) -> None:
        root = directory / "root"
        run("cp", "--archive", base / "root", root)
        run("cp", "--archive", base / "kernel/usr/lib/modules", root / SPARE_MODULES[1:])
        shutil.copy(deb, root / "tmp/food.deb")
        inside(root, "sh", "-c", "dpkg --install /tmp/food.deb && rm /tmp/food.deb")
        shutil.copytree(HERE / "guest", root, dirs_exist_ok=True)
        layout.write(root / "root/.ssh/authorized_keys", key, 0o600)
        hosts = [f"{layout.address_of(node)} {node}\n" for node in ("n1", "n2", "n3")]
        layout.write(
            root / "etc/hosts", "".join(["127.0.0.1 localhost\n", f"{layout.CLIENT_ADDRESS} client\n", *hosts])
        )
        for name in ("resolv.conf", "machine-id", "hostname"):  # the kernel's command line has the last two
            layout.write(root / "etc" / name, "")
        shorten_the_boot(root)
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", "-d", root, directory / "root.raw", "3G")
        shutil.rmtree(root)

    sources = [key.encode(), deb.name.encode(), *contents("tests/machines/guest", "tests/machines/image.py")]
    return cached(f"disk-{commit or 'checkout'}", sources, build) / "root.raw"


def shorten_the_boot(root: Path) -> None:
    """Disable unneeded services, each of which costs seconds. The cluster's are enabled when it is set up."""
    for top in ("etc/systemd/system", "usr/lib/systemd/system"):
        for target in ("sysinit", "sockets", "timers", "getty", "multi-user"):
            for wanted in (root / top / f"{target}.target.wants").glob("*"):
                if not wanted.name.startswith(BOOT_NEEDS):
                    wanted.unlink()
    for generator in (root / "usr/lib/systemd/system-generators").iterdir():
        generator.unlink()
    inside(root, "systemctl", "disable", "sbd")
    inside(root, "systemctl", "mask", "systemd-udevd.service")
    inside(root, "systemctl", "enable", "ssh")
