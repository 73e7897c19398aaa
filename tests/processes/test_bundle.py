"""deploy/bundle and its installer, in a mount namespace. tests/cluster/test_bundle.py runs a cluster from a bundle."""

from __future__ import annotations

import io
import os
import platform
import re
import runpy
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from support import built_package, bundle
from support.marks import only_long
from support.paths import ROOT
from support.scratch import in_scratch

BUILDER = ROOT / "deploy/bundle"
ARCH = platform.machine()
# `state` lists every file of an installation with its inode, change time and mode.
FUNCTIONS = r"""
state() { find /opt/food /usr/local/bin /usr/local/lib/food /usr/lib/ocf -type f -printf '%p %i %C@ %m\n' | sort; }
changes() { said=$(unshare --net sh "$2"); [ "${said##*$'\n'}" = "changed=$1" ]; }
refuses() { status=0; sh "$1" >/run/said 2>&1 || status=$?; cat /run/said; [ $status = 1 ]; grep -q "$2" /run/said; }
works() {
    [ "$(food --version)" = "food $1" ]
    food --id a --plaintext insecure-no-keys --check
    OCF_RESOURCE_INSTANCE=a OCF_RESKEY_plaintext=insecure-no-keys /usr/lib/ocf/resource.d/food/food validate-all
}
environments() { [ "$(cd /opt/food; echo *)" = "$*" ]; }
"""

# The workers of the stage `processes` have no route to a package index, from which a bundle is built.
pytestmark = pytest.mark.modules
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return bundle.build(tmp_path_factory.mktemp("old"), bundle.SYSTEM_VERSION, ARCH, "98.0")


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return bundle.build(tmp_path_factory.mktemp("new"), bundle.SYSTEM_VERSION, ARCH, "99.0")


def run_on_node(directory: Path, script: str) -> None:
    """Run a script that must reach its end. It stops at the first failing line, so no line may use `&&` or `!`."""
    lines = [bundle.PRIVATE_OPT, "PATH=/usr/local/bin:$PATH", FUNCTIONS, "set -x", script, "echo complete"]
    done = in_scratch(directory, "\n".join(lines))
    assert done.stdout.endswith("complete\n"), done.stdout + done.stderr[-3000:]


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
            assert (done.returncode, done.stdout) == (1, "") and "is damaged or incomplete" in done.stderr
    for line_end in [*re.finditer(b"\n", whole[:archive_start])][1:]:
        done = run_bundle(tmp_path, whole[: line_end.end()])
        assert done.returncode != 0 and not done.stdout


@as_root
@pytest.mark.parametrize(
    ("built_for", "arguments", "code", "message"),
    [
        ({"arch": "s390x"}, [], 1, f"is for s390x, and this node is {ARCH}"),
        ({"python_version": "3.99"}, [], 1, "this node has no python3.99"),
        ({"python_version": "3.99"}, ["--python", "/usr/bin/python3"], 1, f"python3 is {bundle.SYSTEM_VERSION}:"),
        ({}, ["--python=/nowhere/python"], 1, "cannot run /nowhere/python"),
        ({}, ["--python", "/bin/true"], 1, "/bin/true is not a Python"),
        ({}, ["--python", ""], 2, "--python needs a path"),
        ({}, ["--remove"], 2, "--remove is not an option"),
    ],
)
def test_wrong_node_never_reaches_the_installer(tmp_path: Path, built_for, arguments, code, message) -> None:
    done = run_bundle(tmp_path, pack_stub(tmp_path, **built_for), *arguments)
    assert (done.returncode, done.stdout) == (code, "") and message in done.stderr


@pytest.mark.parametrize("version", ["3.9", "3.10", "3.11.2", "311"])
def test_builder_refuses_an_unusable_python_version(tmp_path: Path, version: str) -> None:
    argv = [sys.executable, BUILDER, "--python-version", version, tmp_path / "out"]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and "give 3.11 or newer" in done.stderr and not (tmp_path / "out").exists()


@only_long
@pytest.mark.parametrize(("arch", "version", "elf_machine"), [("aarch64", "3.11", 183), ("x86_64", "3.12", 62)])
def test_wheels_suit_the_nodes_and_need_only_unpacking(tmp_path: Path, arch, version, elf_machine) -> None:
    compiled, projects = set(), set()
    with zipfile.ZipFile(bundle.build(tmp_path, version, arch, "98.0")) as archive:
        for name in archive.namelist():
            project, *_, python, abi, platforms = name.removesuffix(".whl").split("-")
            projects.add(project)
            if platforms != "any":
                minor = int(version.removeprefix("3."))
                assert abi == f"cp3{minor}" or (abi == "abi3" and int(python.removeprefix("cp3")) <= minor), name
                glibc_minors = re.findall(rf"manylinux_2_(\d+)_{arch}", platforms.replace("2014", "_2_17"))
                assert min(map(int, glibc_minors)) <= 28, name
            with zipfile.ZipFile(io.BytesIO(archive.read(name))) as wheel:
                for member in wheel.namelist():
                    assert not member.partition("/")[0].endswith(".data"), "only pip would put these files in place"
                    if (content := wheel.read(member)).startswith(b"\x7fELF"):
                        assert int.from_bytes(content[18:20], "little") == elf_machine, member
                        compiled.add(project)
    assert compiled == {"pyzmq", "msgpack", "uvloop"}
    assert projects >= {"food", "sortedcontainers", "hpack", "prometheus_client"}


@only_long
@as_root
def test_install_without_pip_is_idempotent_and_repairs_damage(tmp_path: Path, old: Path) -> None:
    run_on_node(
        tmp_path,
        f"""
        rm -rf /usr/lib/python3*/ensurepip /usr/lib/python3/dist-packages/pip
        umask 077
        changes true {old}
        works 98.0
        [ "$(sh {old} --version)" = "$(food --version)" ]
        [ -z "$(find /opt/food ! -perm -o=r)" ]
        before=$(state)
        changes false {old}
        [ "$(state)" = "$before" ]

        for damage in 'rm /usr/local/bin/foodctl' 'chmod a-x /usr/lib/ocf/resource.d/food/food' 'userdel food' \\
            'truncate -s 0 /usr/local/lib/food/food/daemon/daemon.py'; do
            $damage
            changes true {old}
        done
        environments bundle-1
        chmod 700 /opt/food/bundle-1
        refuses {old} 'chmod -R a+rX /opt/food/bundle-1'
        chmod 755 /opt/food/bundle-1
        echo 'del blake2b' >>/usr/lib/python{bundle.SYSTEM_VERSION}/hashlib.py  # as if FIPS mode was turned on later
        refuses {old} BLAKE2b
        sed -i '$d' /usr/lib/python{bundle.SYSTEM_VERSION}/hashlib.py
        rm /opt/food/bundle-1/lib/*/site-packages/zmq/error.py
        changes true {old}
        works 98.0
        food install --remove
        [ ! -e /usr/local/lib/food ]
        """,
    )


@only_long
@as_root
def test_same_bundle_repairs_damaged_bytecode(tmp_path: Path, old: Path) -> None:
    run_on_node(
        tmp_path,
        f"""
        changes true {old}
        for tree in /usr/local/lib/food /opt/food; do
            find $tree -name '*.pyc' -size +8k -exec truncate -s 4096 {{}} +
            changes true {old}
            works 98.0
            foodctl --help
        done
        environments bundle-1 bundle-2
        changes false {old}
        """,
    )


@only_long
@as_root
def test_failed_upgrade_leaves_the_old_installation_working(tmp_path: Path, old: Path, new: Path) -> None:
    run_on_node(
        tmp_path,
        f"""
        mkdir /opt/food /run/small
        mount -n -t tmpfs -o mode=755 tmpfs /opt/food
        changes true {old}
        before=$(state)

        mount -n -t tmpfs -o size=1m tmpfs /run/small
        TMPDIR=/run/small refuses {new} 'cannot unpack into /run/small'
        mount -n -o remount,size=$(($(du -sm /opt/food | cut -f1) + 5))m /opt/food
        refuses {new} 'cannot create /opt/food/bundle-2'
        mount -n -o remount,size=500m /opt/food
        exec 9</opt/food
        flock 9
        refuses {new} 'another installation is running'
        exec 9<&-
        [ "$(state)" = "$before" ]

        mount -n --bind -o ro /usr/lib/ocf /usr/lib/ocf
        refuses {new} 'will reuse /opt/food/bundle-2'
        umount -n /usr/lib/ocf
        mount -n --bind -o ro /usr/local/share /usr/local/share
        refuses {new} 'will reuse /opt/food/bundle-2'
        umount -n /usr/local/share
        [ "$(state | grep -v ^/opt/food/bundle-2/)" = "$before" ]
        works 98.0

        changes true {new}
        works 99.0
        environments bundle-1 bundle-2
        """,
    )


@only_long
@as_root
def test_environment_is_deleted_only_when_unused(tmp_path: Path, old: Path, new: Path) -> None:
    run_on_node(
        tmp_path,
        f"""
        changes true {old}
        /opt/food/bundle-1/bin/python3 -c 'import signal; signal.pause()' &
        changes true {new}
        rm /opt/food/bundle-2/pyvenv.cfg
        changes true {new}
        environments bundle-1 bundle-2 bundle-3
        changes true {old}
        works 98.0
        environments bundle-1 bundle-3
        kill $!
        wait
        changes true {new}
        rm /opt/food/bundle-3/pyvenv.cfg
        changes true {new}
        environments bundle-3 bundle-4
        """,
    )


@only_long
@as_root
def test_switch_from_a_checkout_to_a_bundle_to_the_package_and_back(tmp_path: Path, old: Path) -> None:
    deb = built_package.build(tmp_path / "deb")
    run_on_node(
        tmp_path,
        f"""
        {ROOT}/deploy/install
        install -D -o food /dev/null /var/lib/food/food/food.db
        changes true {old}
        works 98.0
        dpkg --install {deb}
        refuses {old} "food's package is installed here"
        rm -r /opt/food
        refuses {old} "food's package is installed here"
        [ ! -e /opt/food ]
        dpkg --verify food
        dpkg --remove food
        changes true {old}
        works 98.0
        [ "$(stat -c %U /var/lib/food/food/food.db)" = food ]
        """,
    )
