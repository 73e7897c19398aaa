"""The Debian package on a real cluster, installed as the pages say and in place of a checkout's installation; and pip.

Every node of the lab has its own list of packages, so installing one there does not change this machine.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cluster.operations import Cluster, assert_clean
from cluster.page_reader import Reader
from cluster.upgrading import install, restart, restart_all, upgrade_command, versions
from lab import Lab
from support.built_package import build
from support.marks import only_long
from support.paths import ROOT
from support.wheel import copy_source

pytestmark = pytest.mark.cluster


@only_long
def test_a_running_cluster_changes_to_the_package_to_a_newer_one_and_back(tmp_path: Path) -> None:
    older, newer = build(tmp_path), build(tmp_path)  # the version contains the build time in seconds
    old, new = (package.name.split("_")[1] for package in (older, newer))
    with Lab("package-tests", 3, install=True) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path
        cluster.create()
        with cluster.load() as load:
            for node in lab.nodes:
                install(cluster, node, "apt", "install", str(older))
            cluster.settle()
            restart_all(cluster)
            for node in lab.nodes:
                assert lab.pids_of(node, "/usr/bin/food --id") and not lab.pids_of(node, "/usr/local/bin/food")
            assert set(versions(cluster).values()) == {old}
            upgraded = cluster.backups()[0]
            install(cluster, upgraded, "apt", "install", str(newer))
            restart(cluster, upgraded)
            assert versions(cluster) == dict.fromkeys(lab.nodes, old) | {upgraded: new}
            assert not cluster.failures()
            install(cluster, upgraded, *upgrade_command("apt install --allow-downgrades", "./food_OLD.deb", older))
            cluster.operator(*upgrade_command("pcs resource cleanup"))
            restart(cluster, upgraded)
            assert set(versions(cluster).values()) == {old}
            killed = cluster.primary()
            lab.run(killed, ["kill", "-KILL", str(cluster.daemon(killed))])
            cluster.wait_primary_not(killed)
            cluster.settle()
        assert_clean(load)


# --- The pages ---


@only_long
def test_the_pages_lead_from_no_food_to_the_first_write(tmp_path: Path) -> None:
    checkout = tmp_path / "food"
    shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "__pycache__"))
    with Lab("pages-tests", 3) as lab:
        reader = Reader(Cluster(lab), checkout)
        reader.follow("deploy/handbook/guides/install.md", "Install the Debian package")
        for heading in ("Create the resource", "Check the cluster", "Write the first key"):
            reader.follow("deploy/handbook/guides/create-clone.md", heading)


@only_long
def test_after_pip_install_any_user_runs_food_dev(readable_path: Path) -> None:
    """Install with pip and run `food dev`, as the README does. This needs no cluster, but network access."""
    source, venv, home = (readable_path / part for part in ("source", "venv", "home"))
    copy_source(source)
    subprocess.run(["/usr/bin/python3", "-m", "venv", venv], check=True)
    subprocess.run([venv / "bin/pip", "install", "--quiet", f"{source}[etcd]"], check=True)
    home.mkdir()
    shutil.chown(home, "nobody")
    user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    place: dict[str, Any] = {
        "cwd": home,
        "env": {"PATH": f"{venv}/bin:/usr/bin", "HOME": str(home), "XDG_RUNTIME_DIR": str(home)},
        "stdout": subprocess.PIPE,
        "text": True,
    }
    with subprocess.Popen([*user, "food", "dev"], **place) as process:
        try:
            assert process.stdout and "food dev: one node" in process.stdout.readline()
            subprocess.run([*user, "foodctl", "put", "lamp", "on"], check=True, **place)
            assert subprocess.run([*user, "foodctl", "get", "lamp"], check=True, **place).stdout == "on"
        finally:
            process.terminate()
