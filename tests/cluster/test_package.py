"""The Debian package on a real cluster, installed as the pages say and in place of a checkout's installation; and pip.

Every node of the lab has its own list of packages, so installing one there does not change this machine.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cluster.operations import Cluster, assert_clean
from cluster.upgrading import install, restart, restart_all, upgrade_command, versions
from lab import Lab, layout
from lab.clone import COMMAND_S
from support.built_package import build
from support.marks import only_long
from support.paths import ROOT
from support.wheel import copy_source

pytestmark = pytest.mark.cluster

PROMPT = "n1# "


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


class Reader:
    """Types the commands of a page's section, word for word, and compares what they print with what the page shows.

    The programs in Python are for test_examples.py.
    """

    def __init__(self, cluster: Cluster, checkout: Path):
        self.cluster, self.checkout = cluster, checkout

    def follow(self, page: str, heading: str) -> None:
        section = (self.checkout / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
        blocks = re.findall(r"([^\n]*)\n```(\w*)\n(.*?)\n```", section, re.S)
        assert blocks, f"{page} has no commands below {heading}"
        for before, code in ((before, code) for before, language, code in blocks if language != "python"):
            if "every node" in before:
                hosts = self.cluster.lab.nodes
            else:
                hosts = [layout.CLIENT if "checkout" in before else "n1"]
            for host in hosts:
                if PROMPT in code:
                    self.compare(host, code)
                else:
                    self.run(host, code)

    def compare(self, host: str, code: str) -> None:
        for step in code.removeprefix(PROMPT).split(f"\n{PROMPT}"):
            self.cluster.settle()
            command, *printed = self.here(step).splitlines()
            shown = self.run(host, command)
            missing = {*map(general, printed)} - {*map(general, shown.splitlines()), "  …"}
            assert not missing, shown

    def run(self, host: str, code: str) -> str:
        print(f"{host}# {code}")
        argv = ["env", "--chdir", str(self.checkout), "bash", "-ec", code]
        return self.cluster.lab.run(host, argv, timeout_s=COMMAND_S).stdout

    def here(self, text: str) -> str:
        """Swap this cluster's primary with n2, which is the primary on the pages."""
        primary = self.cluster.primary()
        names = {"n2": primary, primary: "n2"}
        return re.sub(r"\bn\d\b", lambda found: names.get(found[0], found[0]), text)


def general(line: str) -> str:
    """Normalize a line: replace IDs and numbers with 0, and strip trailing spaces."""
    return re.sub(r"\b([0-9a-f]{8,}|\d+)\b", "0", line).rstrip()


@only_long
def test_the_pages_lead_from_no_food_to_the_first_write(tmp_path: Path) -> None:
    checkout = tmp_path / "food"
    shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "__pycache__"))
    with Lab("pages-tests", 3) as lab:
        reader = Reader(Cluster(lab), checkout)
        reader.follow("README.md", "Install")
        reader.follow("deploy/README.md", "Check")
        reader.follow("deploy/README.md", "Use it")


@only_long
def test_after_pip_install_any_user_runs_food_dev(readable_path: Path) -> None:
    """Follow food/client/README.md. This needs no cluster, but network access."""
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
