"""Lets the handbook's commands for the witness's host run on the lab's client host."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from cluster.operations import Cluster
from cluster.outside import HOME, Units
from lab import layout

DIRECTORIES = {"XDG_CONFIG_HOME": "/var/lib", "XDG_STATE_HOME": "/var/lib"}  # where StateDirectory leads


def run(cluster: Cluster, host: str, code: str, **options: Any) -> str:
    """Run a shell script in which `systemctl` addresses the manager of `with_systemd`, and return its output."""
    script = f'systemctl() {{ command systemctl --user "$@"; }}; {code}'
    return cluster.sh(host, script, env=HOME | DIRECTORIES, **options)


@contextmanager
def with_systemd(cluster: Cluster) -> Iterator[None]:
    """Name the client host witness.example, and give it an empty /var/lib and a real systemd.

    That is a user's manager, whose directories are redirected.
    """
    cluster.sh(layout.CLIENT, "mount -t tmpfs -o mode=0755 tmpfs /var/lib")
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
