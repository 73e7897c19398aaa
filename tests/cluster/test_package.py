"""The Debian package on a real cluster: installed, upgraded and downgraded as the pages say.

Every node of the lab has its own list of packages, so installing one there does not change this machine.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster.operations import Cluster, assert_clean
from cluster.page_reader import Reader
from cluster.pairs import wait_served
from cluster.upgrading import build_package, install, restart, speed_up_apt, upgrade_command, versions
from lab import Lab
from support.marks import only_long
from support.wheel import copy_source

pytestmark = [pytest.mark.cluster, only_long]


def version_of(package: Path) -> str:
    """Return the version that food reports. A package has a tilde before `dev`, so that it sorts before the release."""
    return package.name.split("_")[1].replace("~", ".")


def test_the_pages_lead_from_no_food_to_the_first_write_to_a_newer_package_and_back(tmp_path: Path) -> None:
    checkout = copy_source(tmp_path / "food")
    with Lab("package-tests", 3) as lab:
        speed_up_apt(lab)
        cluster = Cluster(lab)
        cluster.directory, reader = tmp_path, Reader(cluster, checkout)
        reader.follow("deploy/handbook/guides/setup.md", "Install the Debian package")
        cluster.operator("foodctl", "setup", "--yes")  # test_setup_guide.py compares its output with the page
        cluster.foodctl("put", "lamp", "on", code=0)
        cluster.foodctl("check", code=0)

        (older,) = checkout.glob("food_*.deb")
        newer = build_package(tmp_path)  # the version contains the build time in seconds
        node = cluster.backups()[0]
        with cluster.load(writers=2, readers=1) as load:
            install(cluster, node, "apt", "install", str(newer))
            restart(cluster, node)
            assert versions(cluster) == dict.fromkeys(lab.nodes, version_of(older)) | {node: version_of(newer)}
            assert not cluster.failures()
            install(cluster, node, *upgrade_command("apt install --allow-downgrades", "./food_OLD.deb", older))
            cluster.operator("sh", "-c", " ".join(upgrade_command("crm_resource --wait")))
            restart(cluster, node)
            assert set(versions(cluster).values()) == {version_of(older)}
            killed = cluster.primary()
            cluster.kill(killed)
            cluster.wait_primary_not(killed)
            wait_served(cluster, load)
        assert_clean(load)
