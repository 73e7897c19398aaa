"""Runs the steps of the handbook's page on upgrades, exactly as it shows them."""

from __future__ import annotations

import os
import re
from pathlib import Path
from unittest.mock import patch

from cluster.operations import Cluster
from lab import Lab
from support import built_package
from support.paths import ROOT

INSTALL_S = 300.0


def upgrade_command(beginning: str, name: str = "", to: object = "") -> list[str]:
    """Return the first command in the page's code blocks that starts with `beginning`.

    `name` is replaced by `to` in it.
    """
    page = (ROOT / "deploy/handbook/guides/upgrade.md").read_text()
    found = re.search(f"^ *(?:n1# )?({re.escape(beginning)}.*)$", page, re.M)
    assert found, f"the handbook has no {beginning}"
    return found[1].replace(name, str(to)).split()


def build_package(folder: Path, tree: Path = ROOT) -> Path:
    """Build a Debian package without compression, which would take a quarter of the time."""
    with patch.dict(os.environ, DPKG_DEB_COMPRESSOR_TYPE="none"):
        return built_package.build(folder, tree=tree)


def speed_up_apt(lab: Lab) -> None:
    """Keep apt on the nodes from indexing all manual pages and the archive's packages at every installation."""
    for node in lab.nodes:
        lab.run(node, ["sh", "-ec", "ln -sf /bin/true /usr/bin/mandb; mount -n -t tmpfs lists /var/lib/apt/lists"])


def install(cluster: Cluster, node: str, *argv: str) -> None:
    cluster.lab.run(node, argv, input="y\n", timeout_s=INSTALL_S)


def restart(cluster: Cluster, *nodes: str) -> None:
    """Restart food on these nodes, or on all."""
    cluster.operator(*upgrade_command("foodctl restart"), "--yes", *nodes, node=nodes[0] if nodes else None)


def restart_by_standby(cluster: Cluster, node: str) -> None:
    """Restart food on a node with the steps of a downgrade."""
    before = cluster.daemon(node)
    cluster.operator(*upgrade_command("pcs node standby", "n1", node))
    cluster.operator(*upgrade_command("pcs node unstandby", "n1", node))
    cluster.wait_restarted(node, before)
    cluster.settle()


def daemons(cluster: Cluster) -> dict[str, int]:
    return {node: cluster.daemon(node) for node in cluster.hosts}


def versions(cluster: Cluster) -> dict[str, str]:
    return {node: cluster.wait_status(node)["self"]["version"] for node in cluster.lab.nodes}
