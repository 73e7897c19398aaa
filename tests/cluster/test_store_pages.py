"""Follows the handbook's procedures that move the data directory or restore a backup, as they are printed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster.operations import DATA, Cluster, assert_clean, new_cluster
from cluster.pairs import wait_served
from cluster.upgrading import install, versions
from lab import witness
from support import handbook
from support.marks import only_long
from support.older_versions import PREVIOUS, checkout

from food import PREVIOUS_RELEASE
from food.conditions.catalog import Code

pytestmark = [pytest.mark.cluster, only_long]

HOME = "/var/lib/food"  # stands for /root and /srv, which the nodes of a lab share
MOVED = f"{HOME}/moved"


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with new_cluster("store-pages", 2, tmp_path_factory.mktemp("store-pages")) as cluster:
        cluster.create()
        yield cluster


def steps(page: str, heading: str) -> list[str]:
    """Return a section's introduction, followed by its numbered steps."""
    text = handbook.section(f"guides/{page}", heading).partition("\n#")[0]
    return re.split(r"\n\d\. ", text.replace("/root", HOME).replace("/srv/food", MOVED))


def type_step(cluster: Cluster, step: str, answer: str = "") -> str:
    """Run a step's commands in one shell, on every node if it says so and otherwise on n1. Return their output."""
    commands = re.findall(r"(?:^ *(?:n1# )?|[Rr]un `)((?:pcs|foodctl|cd|mv) [^`\n]*)", step, re.M)
    assert commands, step
    script = " && ".join(commands)
    argv = ["script", "--quiet", "--return", "--command", script, "/dev/null"] if answer else ["sh", "-c", script]
    nodes = cluster.hosts if re.match(r"On \W*(each|every) node", step) else ["n1"]
    return "".join(cluster.lab.run(node, argv, input=answer, timeout_s=120).stdout for node in nodes)


def back_up_and_change(cluster: Cluster, options: str = "") -> None:
    cluster.settle()
    cluster.empty_store()
    cluster.sh("n1", f"rm -f {HOME}/food.backup; foodctl put lamp saved; foodctl put bell saved")
    cluster.sh("n1", f"foodctl backup {options} {HOME}/food.backup; foodctl put lamp later; foodctl put new later")


def values(cluster: Cluster) -> list[str]:
    return [cluster.foodctl("get", key).out for key in ("lamp", "bell", "new")]


def test_going_back_to_a_backup_can_be_undone(pair: Cluster) -> None:
    back_up_and_change(pair)
    restore = steps("backup.md", "Go back to a backup")[2]
    (saved,) = re.findall(r"former keys are saved in n1:(\S+)", type_step(pair, restore, "y\n"))
    assert values(pair) == ["saved", "saved", ""]
    pair.wait(lambda: "FOOD OK" in pair.foodctl("check").out, "a good check")
    type_step(pair, restore.replace("food.backup", saved), "y\n")
    assert values(pair) == ["later", "saved", "later"]


def test_mistake_is_undone_from_the_history_and_from_a_backup(pair: Cluster) -> None:
    def app_values() -> list[str]:
        return [pair.foodctl("get", key).out for key in ("app/lamp", "app/bell")]

    back_up_and_change(pair)
    first = int(pair.operator("foodctl", "put", "app/lamp", "on").split()[-1])
    pair.sh("n1", f"rm {HOME}/food.backup; foodctl backup {HOME}/food.backup")
    pair.sh("n1", "foodctl put app/bell off; foodctl del --prefix app/; foodctl del bell")
    *_, find, restore = steps("backup.md", "Undo a mistake")
    listed = type_step(pair, find.replace("--after 1", f"--after {first - 1} --count 4"))
    mistake = int(re.search(r"(\d+) +app/bell deleted", listed)[1])
    printed = type_step(pair, restore.replace("--rev 3", f"--rev {mistake - 1}"), "y\n")
    assert app_values() == ["on", "off"]
    type_step(pair, printed.splitlines()[-1].removeprefix("to undo this:"), "y\n")
    assert app_values() == ["", ""]
    type_step(pair, steps("backup.md", "Restore a prefix from a backup")[0], "y\n")
    assert app_values() == ["on", ""] and values(pair) == ["later", "", "later"]


def restore_into_new_stores(pair: Cluster, installer: Path | None = None) -> None:
    """Move the stores away, and restore the backup: into this version, or into the older one that `installer` has."""
    _, _, stop, move, start, bootstrap, restore, _ = steps("../reference/changelog.md", "Restore into an older version")
    type_step(pair, stop)
    type_step(pair, move)
    for node in pair.hosts if installer else ():
        install(pair, node, str(installer))
    type_step(pair, start)
    for node in pair.hosts:
        pair.wait_state(node, Code.ALL_STORES_LOST)
    if installer:
        type_step(pair, bootstrap)
        pair.wait_primary_not()
        type_step(pair, restore.replace("FILE", f"{HOME}/food.backup"))
    else:
        type_step(pair, steps("backup.md", "Restore after all disks are lost")[3], "y\n")
    assert values(pair) == ["saved", "saved", ""]


def test_backup_is_restored_into_new_stores_and_the_old_ones_are_kept(pair: Cluster) -> None:
    back_up_and_change(pair)
    restore_into_new_stores(pair)
    assert any("3 keys" in pair.sh(node, f"food salvage {DATA}.old {HOME}/old.backup") for node in pair.hosts)


def test_data_directory_is_moved_but_never_into_an_earlier_copy(pair: Cluster) -> None:
    pair.settle()
    _, stop, _, move, start, _ = steps("configure.md", "Move the data directory")
    (move_command,) = re.findall(r"mv .*", move)
    for node in pair.hosts:
        pair.sh(node, f"cp -a {DATA} {MOVED}")
    with pair.load() as load:
        type_step(pair, stop)
        for node in pair.hosts:
            assert pair.lab.run(node, move_command.split(), check=False).returncode
            pair.sh(node, f"rm -r {MOVED}")
        type_step(pair, move)
        type_step(pair, start)
        wait_served(pair, load)
    assert_clean(load)
    pair.settle()
    assert all(pair.runs_with(node, "data_dir") == MOVED for node in pair.hosts)


def test_a_pair_with_a_witness_is_restored_into_new_stores_and_then_into_the_release(
    readable_path: Path,
) -> None:
    with new_cluster("restored-witness", 2, readable_path) as pair:
        witness.start(pair.lab)
        witness.add_cluster(pair.lab, "lost")
        pair.foodctl("setup", "--yes", "witness=", code=0)
        pair.foodctl("setup", "--yes", f"witness={witness.FILE}", "fenced_leases=/service/", code=0)
        back_up_and_change(pair)
        restore_into_new_stores(pair)
        pair.wait(lambda: pair.foodctl("check").code == 0, "a good check")

        back_up_and_change(pair, "--format etcd")
        older = checkout(PREVIOUS, readable_path / "older")
        for node in pair.hosts:
            pair.sh(node, f"rm -r {DATA}.old")
        restore_into_new_stores(pair, installer=older / "deploy/install")
        witness.add_cluster(pair.lab, "older")
        pair.foodctl("setup", "--yes", f"witness={witness.FILE}", code=0)
        pair.wait(lambda: pair.foodctl("check").code == 0, "a good check")
        assert all(version.startswith(PREVIOUS_RELEASE) for version in versions(pair).values())
