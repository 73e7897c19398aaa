"""Runs the steps of the handbook's page on upgrades, exactly as it shows them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from cluster.operations import Cluster
from lab import Lab, layout
from support import built_package
from support.paths import ROOT

INSTALL_S = 300.0
# Lists the installed files without bytecode, which dpkg compiles again when it aborts an upgrade.
LIST_FILES = """find /opt /usr/local /usr/bin/food* /usr/lib/ocf/resource.d/food /usr/lib/python3/dist-packages/food \\
    -name __pycache__ -prune -o -type f -printf '%p %i %T@\\n' 2>/dev/null | sort"""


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
    """Keep apt on the hosts from indexing all manual pages and the archive's packages at every installation."""
    for node in (*lab.nodes, layout.CLIENT):
        lab.run(node, ["sh", "-ec", "ln -sf /bin/true /usr/bin/mandb; mount -n -t tmpfs lists /var/lib/apt/lists"])


def install(cluster: Cluster, node: str, *argv: str) -> None:
    cluster.lab.run(node, argv, input="y\n", timeout_s=INSTALL_S)


def refusal(cluster: Cluster, node: str, *argv: str) -> str:
    """Run an installer that must refuse, and return its output."""
    done = cluster.lab.run(node, argv, input="y\n", timeout_s=INSTALL_S, check=False)
    print(done.stdout + done.stderr)
    assert done.returncode and "Traceback" not in done.stdout + done.stderr
    return done.stdout + done.stderr


@contextmanager
def changing_nothing(cluster: Cluster) -> Iterator[None]:
    """Assert that the body leaves the installed files, the daemons and the cluster's configuration as they are."""

    def state() -> tuple[object, ...]:
        files = {node: cluster.sh(node, LIST_FILES) for node in cluster.hosts}
        assert all(files.values())
        return files, daemons(cluster), cluster.operator("cibadmin", "--query", "--scope", "configuration")

    before = state()
    yield
    assert state() == before


def restart(cluster: Cluster, *nodes: str) -> None:
    """Restart food on these nodes, or on all."""
    cluster.operator(*upgrade_command("foodctl restart"), "--yes", *nodes, node=nodes[0] if nodes else None)


def daemons(cluster: Cluster) -> dict[str, int]:
    return {node: cluster.daemon(node) for node in cluster.hosts}


def versions(cluster: Cluster) -> dict[str, str]:
    return {node: cluster.wait_status(node)["self"]["version"] for node in cluster.lab.nodes}
