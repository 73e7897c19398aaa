"""Real bundles and their installer, in a mount namespace. tests/cluster/test_bundle.py runs a cluster from one."""

from __future__ import annotations

import io
import os
import platform
import re
import zipfile
from pathlib import Path

import pytest
from support import bundle
from support.marks import only_long, only_release
from support.paths import ROOT
from support.scratch import run_to_end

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

pytestmark = [only_long, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return bundle.build(tmp_path_factory.mktemp("old"), bundle.SYSTEM_VERSION, ARCH, "98.0")


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return bundle.build(tmp_path_factory.mktemp("new"), bundle.SYSTEM_VERSION, ARCH, "99.0")


def run_on_node(directory: Path, script: str) -> None:
    run_to_end(directory, "\n".join([bundle.PRIVATE_OPT, "PATH=/usr/local/bin:$PATH", FUNCTIONS, "set -x", script]))


@pytest.mark.parametrize(
    ("arch", "version", "elf_machine"),
    [
        ("aarch64", "3.12", 183),
        pytest.param("aarch64", "3.11", 183, marks=only_release),
        pytest.param("x86_64", "3.12", 62, marks=only_release),
    ],
)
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
    assert compiled == {"pyzmq", "msgpack", "uvloop", "cryptography", "cffi"}
    assert projects >= {"food", "sortedcontainers", "hpack", "prometheus_client", "wsproto", "h11"}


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


def test_switch_from_a_checkout_to_a_bundle_to_the_package_and_back(tmp_path: Path, old: Path, deb: Path) -> None:
    run_on_node(
        tmp_path,
        f"""
        {ROOT}/deploy/install
        install -D -o food /dev/null /var/lib/food/food/food.db
        changes true {old}
        works 98.0
        dpkg --install {deb}
        refuses {old} 'package is installed'
        rm -r /opt/food
        refuses {old} 'package is installed'
        [ ! -e /opt/food ]
        dpkg --verify food
        dpkg --remove food
        changes true {old}
        works 98.0
        [ "$(stat -c %U /var/lib/food/food/food.db)" = food ]
        """,
    )
