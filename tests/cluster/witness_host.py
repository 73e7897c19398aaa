"""Lets the handbook's commands for the witness's host run on the lab's client host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from cluster.operations import Cluster
from cluster.outside import HOME, Units
from lab import layout

DIRECTORIES = {"XDG_CONFIG_HOME": "/var/lib", "XDG_STATE_HOME": "/var/lib"}  # where StateDirectory leads
# Lets a package's scripts address the manager of `with_systemd`, as on a host that systemd has booted.
SYSTEMCTL = """#!/bin/sh
for word; do shift; [ "$word" = --system ] || set -- "$@" "$word"; done
[ "$1" != is-enabled ] || exec /usr/bin/systemctl.real --root=/ "$@"
exec env {environment} /usr/bin/systemctl.real --user "$@"
"""


def run(cluster: Cluster, host: str, code: str, **options: Any) -> str:
    """Run a shell script in which `systemctl` addresses the manager of `with_systemd`, and return its output."""
    script = f'systemctl() {{ command systemctl --user "$@"; }}; {code}'
    return cluster.sh(host, script, env=HOME | DIRECTORIES, **options)


def let_packages_start_units(cluster: Cluster) -> None:
    """Let the package food-witness start its service in `with_systemd`, on the client host's own /usr."""
    environment = " ".join(f"{name}={value}" for name, value in (HOME | DIRECTORIES).items())
    script = f"""mkdir -p /run/systemd/system
        ln -s /usr/lib/systemd/system/food-witness.service {HOME["XDG_RUNTIME_DIR"]}
        rm -f /usr/sbin/policy-rc.d  # with which a container's image forbids all starts
        mv /usr/bin/systemctl /usr/bin/systemctl.real
        install /dev/stdin /usr/bin/systemctl"""
    cluster.sh(layout.CLIENT, script, input=SYSTEMCTL.format(environment=environment))


@contextmanager
def with_systemd(cluster: Cluster) -> Iterator[None]:
    """Name the client host witness.example, and give it a real systemd, and a /var/lib with only apt's data.

    That is a user's manager, whose directories are redirected.
    """
    cluster.sh(layout.CLIENT, "mkdir -p /run/lib; mount --rbind /var/lib /run/lib; mount --make-rprivate /run/lib")
    cluster.sh(layout.CLIENT, "mount -t tmpfs -o mode=0755 tmpfs /var/lib; ln -s /run/lib/dpkg /run/lib/apt /var/lib")
    for host in (layout.CLIENT, *cluster.hosts):
        cluster.sh(host, f"echo '{layout.CLIENT_ADDRESS} witness.example' >>/etc/hosts")
    with closing(Units(cluster.lab, "basic.target", **DIRECTORIES)) as units:
        units.start(layout.CLIENT)
        # The system's socket is open to the unit's user, too.
        run(cluster, layout.CLIENT, "chmod 0777 $XDG_RUNTIME_DIR/systemd/notify")
        try:
            yield
        finally:
            run(cluster, layout.CLIENT, "systemctl disable --now food-witness || true")
    cluster.sh(layout.CLIENT, "umount /var/lib")
