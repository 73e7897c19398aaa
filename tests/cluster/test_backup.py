"""Tests the handbook's recovery from the loss of all disks with a backup taken under load, and the backup timer."""

from __future__ import annotations

import shutil
from contextlib import ExitStack, closing

import pytest
from cluster.operations import RESOURCE, Cluster
from cluster.outside import HOME, Units
from support.marks import only_long

pytestmark = pytest.mark.cluster

FILE = "/var/lib/food/backup"  # beside the stores: it is on the node's own disk in the lab, too
SHARE = "/var/backups/share"


@only_long
def test_all_disks_are_lost_and_a_backup_is_restored(settled: Cluster) -> None:
    lab, node = settled.lab, settled.lab.nodes[0]
    lab.path(node, FILE).unlink(missing_ok=True)
    settled.operator("foodctl", "put", "lamp", "on", node=node)
    with settled.load():
        settled.log(settled.operator("foodctl", "backup", FILE, node=node).strip())
    revision = settled.status(node)["revision"]
    keys = settled.operator("foodctl", "check-backup", FILE, node=node).split()[0]
    settled.operator("pcs", "resource", "disable", f"{RESOURCE}-clone", "--wait=60")
    for name in lab.nodes:
        shutil.rmtree(lab.path(name, f"/var/lib/food/{RESOURCE}"))
    settled.operator("pcs", "resource", "enable", f"{RESOURCE}-clone")
    settled.wait_state(node, "foodctl restore FILE")
    settled.operator("foodctl", "member", "found", *lab.nodes, "--yes", node=node)
    settled.settle()
    assert settled.operator("foodctl", "list", "--count", node=node) == "0\n"
    assert settled.operator("foodctl", "restore", FILE, node=node) == f"{keys} keys written\n"
    assert settled.operator("foodctl", "get", "lamp", node=node) == "on"
    assert settled.status(node)["revision"] > revision
    settled.assert_converged()


@only_long
def test_backup_timer_survives_a_failover_and_reports_each_failure(settled: Cluster) -> None:
    """The installed units run under a real systemd, with a shorter schedule."""
    lab, node, old = settled.lab, settled.backups()[0], settled.primary()
    timer, directory, home = "food-backup@food.timer", "/var/backups/food", HOME["XDG_RUNTIME_DIR"]
    often = "[Timer]\\nOnCalendar=\\nOnActiveSec=1\\nOnUnitInactiveSec=2\\nAccuracySec=0.1\\nRandomizedDelaySec=0"

    def shell(line):
        return lab.run(node, ["sh", "-ec", line]).stdout

    def files():
        return {*shell(f"ls {directory}").split()} - {"filler"}

    def check():
        return lab.run(settled.primary(), ["foodctl", "check"], check=False)

    settled.empty_store()
    settled.operator("foodctl", "put", "lamp", "on")
    shell(f"mkdir -p {directory} {home}/{timer}.d; printf '{often}' >{home}/{timer}.d/often.conf")
    shell(f"mount -t tmpfs -o size=1m tmpfs {directory}; echo KEEP=2 >/etc/default/food-backup@food")
    with ExitStack() as stack:
        stack.callback(shell, f"umount {directory}; rm -f /etc/food/food.backup-* /etc/default/food-backup@food")
        units = stack.enter_context(closing(Units(lab, timer)))
        stack.callback(units.systemctl, node, "stop", timer, "food-backup@food")
        units.start(node)
        settled.wait(lambda: len(files()) >= 2, "two backups")
        before = files()
        settled.operator("kill", "-KILL", str(settled.daemon(old)), node=old)
        settled.wait_primary_not(old)
        settled.wait(lambda: len(files()) == 2 and not files() & before, "two newer ones in their place")
        settled.repair()

        settled.wait(
            lambda: shell(f"cat /dev/zero >>{directory}/filler || true") or "No space left" in check().stdout,
            "the warning",
        )
        good = files()
        assert check().returncode == 1 and len(good) == 2
        for name in good:
            assert "1 key" in shell(f"foodctl check-backup {directory}/{name}")
        settled.operator("foodctl", "del", "lamp")
        assert shell(f"foodctl restore {directory}/{max(good)}; foodctl get lamp") == "1 key written\non"
        shell(f"rm {directory}/filler")
        settled.wait(lambda: check().returncode == 0 and files() != good, "the next good backup")

        shell("echo export KEEP=90 >/etc/default/food-backup@food")
        settled.wait(lambda: "line 1 has no effect" in check().stdout, "the warning about the ignored setting")
        shell("echo KEEP=2 >/etc/default/food-backup@food")
        settled.wait(lambda: check().returncode == 0, "the end of that warning")

        units.systemctl(node, "stop", timer, "food-backup@food")
        shell(f"mkdir -p {SHARE}; mount -t tmpfs tmpfs {SHARE}")
        stack.callback(shell, f"! mountpoint -q {SHARE} || umount {SHARE}")
        shell(f"foodctl backup --keep 2 --overdue-h 26 {SHARE}; umount {SHARE}")
        assert lab.run(node, ["foodctl", "backup", "--keep=2", "--overdue-h=26", SHARE], check=False).returncode == 6
        settled.wait(lambda: f"{SHARE} is not mounted" in check().stdout, "the warning about the share")
        shell(f"foodctl backup --keep 2 --overdue-h 26 {directory}")
        settled.wait(lambda: check().returncode == 0, "the end of that warning")
