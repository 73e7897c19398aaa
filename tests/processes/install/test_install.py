"""deploy/install in a mount namespace with overlays over /usr and /etc, so that it changes nothing on this machine."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from support.marks import only_long
from support.paths import ROOT
from support.scratch import run_to_end

INSTALL = ROOT / "deploy" / "install"

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a mount namespace")


def test_install_works_and_is_removed_only_once_no_guardian_runs(tmp_path: Path) -> None:
    said = run_to_end(
        tmp_path,
        f"""
        umask 077
        {INSTALL}
        setpriv --reuid=food --regid=food --clear-groups ls /usr/local/lib/food/food/daemon >/dev/null
        getent passwd food | grep -q ':/var/lib/food:/usr/sbin/nologin$'
        [ "$(stat -c '%a %U' /var/lib/food)" = '755 root' ]
        grep -qx 'python=/usr/bin/python3' /usr/lib/ocf/resource.d/food/food
        [ "$(head -1 /usr/local/bin/food)" = '#!/usr/bin/python3 -Es' ]
        /usr/local/bin/food --version
        /usr/local/bin/food --id a --plaintext insecure-no-keys --check
        OCF_RESOURCE_INSTANCE=a OCF_RESKEY_plaintext=insecure-no-keys /usr/lib/ocf/resource.d/food/food validate-all
        OCF_RESOURCE_INSTANCE=a /usr/lib/ocf/resource.d/food/food meta-data | grep -q '<version>1.1'
        ls /usr/local/lib/food/food/guardian/__pycache__ | grep -q guardian
        systemd-analyze verify /usr/local/lib/systemd/system/food@a.service
        [ -e /usr/local/lib/systemd/system/food@.service ]
        systemd-analyze verify /usr/local/lib/systemd/system/food-backup.timer
        [ "$(systemctl is-enabled food-backup.timer)" = enabled ]
        [ -e /etc/needrestart/conf.d/food-local.conf ]
        runuser -u nobody -- test -x /usr/lib/food/alert-agent
        ls /usr/lib/firewalld/services/food.xml /usr/lib/firewalld/services/food-client.xml
        ls /usr/local/share/man/man1/foodctl.1 /usr/local/share/man/man8/food.8
        grep -q _foodctl /usr/local/share/bash-completion/completions/foodctl
        mkdir -p /run/food/a
        flock /run/food/a/guardian.lock sh -c '! {INSTALL} --remove'
        [ -e /usr/local/bin/food ]
        {INSTALL} --remove
        {INSTALL} --remove
        [ ! -e /usr/local/lib/food ]
        [ ! -e /usr/local/bin/food ]
        [ ! -e /usr/lib/ocf/resource.d/food ]
        [ ! -e /usr/local/lib/systemd/system/food@.service ]
        [ ! -e /etc/needrestart/conf.d/food-local.conf ]
        [ ! -e /usr/lib/firewalld/services/food.xml ]
        [ ! -e /usr/lib/food ]
        [ -z "$(find /etc/systemd -name 'food*')" ]
        [ -z "$(find /usr/local/share -name '*food*')" ]
        [ ! -e /var/lib/food ]
        (! getent passwd food)
        (! getent group food)
        """,
    )
    assert "a still runs" in said


@only_long
def test_install_over_an_image_and_remove_keeps_data_and_its_user(tmp_path: Path) -> None:
    run_to_end(
        tmp_path,
        f"""
        {INSTALL}
        umask 077
        mkdir -m 755 /run/upper /run/work  # as in a container, whose image has the first installation
        mount -n -t overlay -o lowerdir=/usr/local/lib,upperdir=/run/upper,workdir=/run/work overlay /usr/local/lib
        {INSTALL}
        setpriv --reuid=food --regid=food --clear-groups /usr/local/bin/food --version
        install -d -o food -m 700 /var/lib/food/a
        {INSTALL} --remove | grep -q /var/lib/food
        getent passwd food
        [ -d /var/lib/food/a ]
        """,
    )


@only_long
def test_missing_prerequisites_are_named(tmp_path: Path) -> None:
    said = run_to_end(
        tmp_path,
        f"""
        rm -rf /usr/lib/python3/dist-packages/sortedcontainers /usr/lib/python3/dist-packages/zmq
        (! {INSTALL})
        [ ! -e /usr/local/bin/food ]
        """,
    )
    assert "apt-get install python3-zmq python3-sortedcontainers" in said


def test_an_old_python_is_refused_before_it_runs_the_installer(tmp_path: Path) -> None:
    python = tmp_path / "python3"
    python.write_text("#!/bin/sh\nexit 1\n")  # fails the script's version check
    python.chmod(0o755)
    done = subprocess.run([INSTALL, "--python", python], capture_output=True, text=True, check=False)
    assert done.returncode == 1 and str(python) in done.stderr and "3.11" in done.stderr


@only_long
def test_install_with_another_python(tmp_path: Path) -> None:
    run_to_end(
        tmp_path,
        f"""
        printf '#!/bin/sh\\nexec /usr/bin/python3 "$@"\\n' >/usr/local/bin/mypython
        chmod 755 /usr/local/bin/mypython
        {INSTALL} --python /usr/local/bin/mypython
        grep -q '^#!/usr/local/bin/mypython' /usr/local/bin/food
        grep -qx python=/usr/local/bin/mypython /usr/lib/ocf/resource.d/food/food
        (! {INSTALL} --python /nowhere/python)
        (! {INSTALL} --pyton x)
        """,
    )


@only_long
def test_remove_keeps_the_record_of_a_store_that_may_still_exist(tmp_path: Path) -> None:
    """Removal also keeps the user who owns that store, and leaves no enabled unit."""
    said = run_to_end(
        tmp_path,
        f"""
        {INSTALL}
        mkdir -p /etc/food /var/lib/elsewhere /etc/systemd/system/multi-user.target.wants
        ln -s /usr/local/lib/systemd/system/food@.service /etc/systemd/system/multi-user.target.wants/food@a.service
        touch /var/lib/elsewhere/food.db /etc/food/there.founded /etc/food/gone.founded /etc/food/alone.founded
        PYTHONPATH={ROOT} python3 -Bc 'from food.guardian.startup.last_good import write_json
write_json("/etc/food/there.place", dict(data_dir="/var/lib/elsewhere", mount="/var/lib"))
write_json("/etc/food/unmounted.place", dict(data_dir="/var/lib/disk/a", mount="/var/lib/disk"))
write_json("/etc/food/gone.place", dict(data_dir="/var/lib/food/gone", mount="/var/lib"))'
        {INSTALL} --remove
        [ -z "$(find /etc/systemd /usr/local/lib/systemd -name 'food*' -o -name pacemaker.service.d)" ]
        getent passwd food >/dev/null
        echo /etc/food/*
        """,
    )
    kept = "/etc/food/there.founded /etc/food/there.place /etc/food/unmounted.place"
    assert f"\n{kept}\n" in said
    assert "/var/lib/elsewhere" in said and "rm -f /etc/food/there.place" in said


def virtual_environment(place: str) -> str:
    """Return the shell command that creates a virtual environment with Debian's libraries."""
    return f"/usr/bin/python3 -m venv --without-pip --system-site-packages {place}"


@only_long
def test_fips_mode_is_refused_before_anything_changes(tmp_path: Path) -> None:
    """The fake of RHEL's BLAKE2b is only in the Python that would run food, not in the installer's."""
    said = run_to_end(
        tmp_path,
        f"""
        {virtual_environment("/run/venv")}
        echo 'import hashlib; hashlib.blake2b = lambda data: None' >$(echo /run/venv/lib/*/site-packages)/fips.pth
        (! env -C {ROOT} /usr/bin/python3 -B -m food install --python /run/venv/bin/python)
        [ ! -e /usr/local/lib/food ]
        [ ! -e /var/lib/food ]
        (! getent passwd food)
        """,
    )
    assert "/run/venv/bin/python" in said and "BLAKE2b" in said


@only_long
def test_a_virtual_environment_that_the_daemons_user_cannot_read_is_refused_before_anything_changes(
    tmp_path: Path,
) -> None:
    said = run_to_end(
        tmp_path,
        f"""
        install -d -m 700 /run/root
        {virtual_environment("/run/root/venv")}
        (umask 077; {virtual_environment("/usr/local/venv")})
        (! {INSTALL} --python /run/root/venv/bin/python)
        (! {INSTALL} --python /usr/local/venv/bin/python)
        [ ! -e /usr/local/bin/food ]
        (! getent passwd food)
        """,
    )
    assert "/run/root " in said and "/opt/food" in said and "chmod -R a+rX /usr/local/venv" in said


@only_long
def test_a_running_food_is_upgraded_and_the_installed_copy_removes_itself(tmp_path: Path) -> None:
    """The virtual environment is next to that copy, and is kept."""
    said = run_to_end(
        tmp_path,
        f"""
        {virtual_environment("/usr/local/lib/food")}
        mkdir -p /run/food/a
        flock /run/food/a/daemon.lock {INSTALL} --python /usr/local/lib/food/bin/python
        flock /run/food/a/daemon.lock sh -c '! /usr/local/bin/food install --remove'
        /usr/local/bin/food install --remove
        [ ! -e /usr/local/lib/food/food ]
        [ -x /usr/local/lib/food/bin/python ]
        """,
    )
    assert "a runs here" in said and "a still runs" in said
