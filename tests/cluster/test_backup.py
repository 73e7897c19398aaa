"""Tests backups and restores on three nodes: the loss of all disks, the backup timer, and an interrupted restore."""

from __future__ import annotations

import errno
import functools
import json
import os
import shutil
from contextlib import ExitStack, closing

import pytest
from cluster.monitoring import conditions, wait_check, wait_condition
from cluster.operations import RESOURCE, Cluster
from cluster.outside import HOME, Units
from lab import packages
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code
from food.foodctl.health import OK, WARNING

pytestmark = [pytest.mark.cluster, only_long]

FILE = "/var/lib/food/backup"  # beside the stores: it is on the node's own disk in the lab, too
KILLED_AFTER_FIRST_KEYS = """
import os, sys
from food.foodctl.backups.restore import Restore
from food.foodctl.command_line import main
one_round = Restore._round
Restore._round = lambda *args: (one_round(*args), os._exit(137))
sys.exit(main(sys.argv[1:]))
"""


def test_all_disks_are_lost_and_a_backup_is_restored(settled: Cluster) -> None:
    lab, node = settled.lab, settled.lab.nodes[0]
    lab.path(node, FILE).unlink(missing_ok=True)
    settled.empty_store()
    settled.operator("foodctl", "put", "lamp", "on", node=node)
    with settled.load():
        settled.log(settled.operator("foodctl", "backup", FILE, node=node).strip())
    revision = settled.status(node)["revision"]
    keys = settled.foodctl("--output=json", "check-backup", FILE, node=node, code=0).json()["keys"]
    settled.operator("pcs", "resource", "disable", f"{RESOURCE}-clone", "--wait=60")
    for name in lab.nodes:
        shutil.rmtree(lab.path(name, f"/var/lib/food/{RESOURCE}"))
    settled.operator("pcs", "resource", "enable", f"{RESOURCE}-clone")
    for name in lab.nodes:
        settled.wait_state(name, Code.ALL_STORES_LOST)
    settled.operator("foodctl", "member", "found", *lab.nodes, "--yes", node=node)
    settled.settle()
    assert settled.operator("foodctl", "list", "--count", node=node) == "0\n"
    assert settled.foodctl("--output=json", "restore", FILE, node=node, code=0).json()["written"] == keys
    assert settled.operator("foodctl", "get", "lamp", node=node) == "on"
    assert settled.status(node)["revision"] > revision
    settled.assert_converged()


def test_backup_timer_survives_a_failover_and_reports_each_failure(settled: Cluster) -> None:
    """The installed units run under a real systemd, with a shorter schedule."""
    lab, node, old = settled.lab, settled.backups()[0], settled.primary()
    timer, directory, home = "food-backup@food.timer", "/var/backups/food", HOME["XDG_RUNTIME_DIR"]
    settings = "/etc/default/food-backup@food"
    often = "[Timer]\\nOnCalendar=\\nOnActiveSec=1\\nOnUnitInactiveSec=3\\nAccuracySec=0.1\\nRandomizedDelaySec=0"

    shell = functools.partial(settled.sh, node)

    def files():
        return {*shell(f"ls {directory}").split()} - {"filler"}

    settled.empty_store()
    settled.operator("foodctl", "put", "lamp", "on")
    shell(f"mkdir -p {directory} {home}/{timer}.d; printf '{often}' >{home}/{timer}.d/often.conf")
    shell(f"mount -t tmpfs -o size=1m tmpfs {directory}; echo KEEP=2 >{settings}")
    with ExitStack() as stack:
        stack.callback(shell, f"umount {directory}; rm -f /etc/food/food.backup-* {settings}")
        units = stack.enter_context(closing(Units(lab, timer)))
        stack.callback(units.systemctl, node, "stop", timer, "food-backup@food")
        units.start(node)
        settled.wait(lambda: len(files()) >= 2, "two backups")
        before = files()
        settled.kill(old)
        settled.wait_primary_not(old)
        settled.wait(lambda: len(files()) == 2 and not files() & before, "two newer ones in their place")
        settled.repair()

        def is_full_disk_reported():
            shell(f"cat /dev/zero >>{directory}/filler || true")  # each rotation frees some space again
            return any(os.strerror(errno.ENOSPC) in text for text in conditions(settled, node, Code.BACKUP_FAILED))

        settled.wait(is_full_disk_reported, "the warning")
        wait_check(settled, old, WARNING, os.strerror(errno.ENOSPC))
        good = files()
        assert len(good) == 2
        for name in good:
            assert json.loads(shell(f"foodctl --output=json check-backup {directory}/{name}"))["keys"] == 1
        settled.operator("foodctl", "del", "lamp")
        assert shell(f"foodctl restore {directory}/{max(good)} >&2; foodctl get lamp") == "on"
        shell(f"rm {directory}/filler")
        settled.wait(lambda: files() != good, "the next good backup")
        wait_check(settled, old, OK)

        shell(f"echo export KEEP=90 >{settings}")  # systemd ignores such a line
        wait_condition(settled, old, Code.BACKUP_FAILED, settings)
        shell(f"echo KEEP=2 >{settings}")
        wait_check(settled, old, OK)


def test_shared_key_loses_the_root_role_when_a_restore_is_aborted(settled: Cluster) -> None:
    lab, node = settled.lab, settled.primary()
    endpoints = ",".join(f"{lab.address(name)}:{settled.client_port}" for name in settled.hosts)
    env = {**settled.client_env(settled.directory), "FOOD_ENDPOINTS": endpoints, "PYTHONPATH": str(ROOT)}

    def with_shared_key(*words: str, backup: str | None = None) -> int:
        argv = [packages.PYTHON, "-c", KILLED_AFTER_FIRST_KEYS, *words]
        return lab.run_client(argv, env=env, input=backup, check=False).returncode

    def remove_users_and_keys() -> None:
        for line in ("restore --give-up", "auth disable", "user grant-role shared root", "user delete root"):
            lab.run(node, ["foodctl", *line.split()], check=False)
        settled.empty_store()

    try:
        for line in ("put secret 1", "auth enable", "user revoke-role shared root"):
            settled.operator("foodctl", *line.split(), node=node)
        backup = settled.operator("foodctl", "backup", "-", node=node)
        remove_users_and_keys()

        assert with_shared_key("restore", "-", backup=backup) == 137
        settled.operator("foodctl", "switchover", node=node)
        wait_condition(settled, settled.wait_primary_not(node), Code.RESTORE_UNFINISHED)
        assert with_shared_key("user", "list") == 0
        settled.operator("foodctl", "restore", "--give-up", node=node)
        assert with_shared_key("get", "secret") == 6 and not settled.operator("foodctl", "lease", "list")
    finally:
        remove_users_and_keys()
