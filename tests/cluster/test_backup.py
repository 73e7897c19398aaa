"""Tests backups and restores on three nodes: the loss of all disks, the backup timer, and interrupted restores."""

from __future__ import annotations

import errno
import functools
import json
import os
import re
import shutil
import subprocess
import textwrap
from contextlib import ExitStack, closing

import pytest
from cluster.monitoring import conditions, wait_check, wait_condition
from cluster.operations import RESOURCE, Cluster
from cluster.outside import HOME, Units
from lab import packages
from support import handbook, replace_clients
from support.marks import only_long
from support.paths import ROOT, SUPPORT

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import CRITICAL, OK, WARNING

pytestmark = [pytest.mark.cluster, only_long]

FILE = "/var/lib/food/backup"  # beside the stores: it is on the node's own disk in the lab, too
SOON = "[Timer]\nOnCalendar=\nOnActiveSec=1\nAccuracySec=0.1\nRandomizedDelaySec=0\n"  # once after each start
KILLED_AFTER_KEYS = """
import os, sys
from food.foodctl.backups import import_steps
from food.foodctl.command_line import main
send = import_steps._send
import_steps._send = lambda *args: (send(*args), os._exit(137))
sys.exit(main(sys.argv[1:]))
"""
KILLED_BEFORE_STEP = """
import os, sys
from food.foodctl.backups import replace
from food.foodctl.command_line import main
os.chdir("/var/lib/food")
send = replace._step
replace._step = lambda client, step, *args: os._exit(137) if step == sys.argv[1] else send(client, step, *args)
sys.exit(main(sys.argv[2:]))
"""


def lose_all_stores_and_bootstrap(cluster: Cluster, node: str) -> None:
    lab = cluster.lab
    cluster.operator("pcs", "resource", "disable", f"{RESOURCE}-clone", "--wait=60")
    for name in lab.nodes:
        shutil.rmtree(lab.path(name, f"/var/lib/food/{RESOURCE}"))
    cluster.operator("pcs", "resource", "enable", f"{RESOURCE}-clone")
    for name in lab.nodes:
        cluster.wait_state(name, Code.ALL_STORES_LOST)
    cluster.operator("foodctl", "member", "bootstrap", *lab.nodes, "--yes", node=node)
    cluster.settle()
    assert cluster.operator("foodctl", "list", "--count", node=node) == "0\n"


def shell_blocks(guide: str, heading: str) -> list[str]:
    """Return the shell code blocks of a section of a guide."""
    section = handbook.section(f"guides/{guide}", heading)
    return [*map(textwrap.dedent, re.findall(r"```sh\n(.*?) *```", section, re.S))]


def test_all_disks_are_lost_and_a_backup_is_restored(settled: Cluster) -> None:
    lab, node = settled.lab, settled.lab.nodes[0]
    lab.path(node, FILE).unlink(missing_ok=True)
    settled.empty_store()
    settled.operator("foodctl", "put", "lamp", "on", node=node)
    lease = settled.operator("foodctl", "lease", "grant", str(30 * 86_400), node=node).strip()
    settled.operator("foodctl", "put", "licence", "valid", "--lease", lease, node=node)
    with settled.load():
        settled.log(settled.operator("foodctl", "backup", FILE, node=node).strip())
    revision = settled.wait_status(node)["revision"]
    keys = settled.foodctl("--output=json", "check-backup", FILE, node=node, code=0).json()["keys"]
    lose_all_stores_and_bootstrap(settled, node)
    assert settled.foodctl("--output=json", "restore", FILE, node=node, code=0).json()["written"] == keys
    assert settled.operator("foodctl", "get", "lamp", node=node) == "on"
    assert settled.operator("foodctl", "get", "licence", node=node) == "valid"
    shown = settled.foodctl("--output=json", "lease", "show", lease, node=node, code=0).json()
    assert (shown["ttl_s"], shown["keys"]) == (30 * 86_400, [{"key": "licence"}])
    settled.operator("foodctl", "lease", "revoke", lease, node=node)
    settled.foodctl("get", "licence", node=node, code=1)
    assert settled.wait_status(node)["revision"] > revision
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
        stack.callback(shell, f"crm_attribute --name food-backup-food-{node} --delete")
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


def test_the_timer_uploads_with_rclone_and_another_node_restores_from_there(settled: Cluster) -> None:
    """The guides' commands run as they are, with a directory outside the nodes as the remote storage."""
    lab, (node, other) = settled.lab, settled.backups()
    add_encryption, install_and_try = shell_blocks("backup.md", "Copy backups off the machine")
    (download,) = shell_blocks("backup.md", "Download a backup")
    timer, directory, home = "food-backup@food.timer", "/var/backups/food", HOME["XDG_RUNTIME_DIR"]
    configuration, downloaded = "/etc/food/rclone.conf", settled.directory / "downloaded"
    storage = settled.directory / "storage"
    shell = functools.partial(settled.sh, node)

    def uploaded() -> list[str]:
        return shell(f"rclone --config {configuration} lsf food-backups:").split()

    def run_by_timer() -> None:
        units.systemctl(node, "restart", timer)

    settled.empty_store()
    settled.operator("foodctl", "put", "lamp", "off")
    shell(f"mkdir -p {directory} {home}/{timer}.d")
    shell(f"cat >{home}/{timer}.d/soon.conf", input=SOON)
    with ExitStack() as stack:
        stack.callback(shell, f"crm_attribute --name food-backup-food-{node} --delete")
        stack.callback(shell, f"rm -r {home}/{timer}.d")
        shell(f"mount -t tmpfs tmpfs {directory}")  # the lab's nodes share that directory with the machine
        stack.callback(shell, f"umount {directory}")
        for name in (node, other):
            stack.callback(settled.sh, name, f"rm -f /etc/food/food.backup-* {configuration}")
        units = stack.enter_context(closing(Units(lab, "basic.target")))
        units.start(node)
        stack.callback(units.systemctl, node, "stop", timer)
        shell(f"rclone --config {configuration} config create storage alias remote={storage}")
        shell(add_encryption)
        assert shell(f"stat --format=%a {configuration}") == "600\n"
        script = install_and_try.replace("systemctl start food-backup", "systemctl --user start food-backup@food")
        assert ".backup" in shell(f"set -e; cd {ROOT}/deploy/recipes; {script}", env=HOME)
        (first,) = uploaded()

        settled.operator("foodctl", "put", "lamp", "on")
        away = storage.rename(settled.directory / "away")
        storage.touch()  # so rclone cannot create its directory
        run_by_timer()
        wait_condition(settled, other, Code.BACKUP_FAILED, "status 1")
        assert len(shell(f"ls {directory}").split()) == 2
        storage.unlink()
        away.rename(storage)
        settled.operator("foodctl", "put", "door", "shut")
        run_by_timer()
        wait_check(settled, other, OK)
        (newest,) = {*uploaded()} - {first}
        files = [path for path in storage.rglob("*") if path.is_file()]
        assert len(files) == 2 and not any(b"lamp" in path.read_bytes() or "backup" in path.name for path in files)

        settled.sh(other, f"umask 077; cat >{configuration}", input=shell(f"cat {configuration}"))
        shell(f"rm {directory}/* /etc/food/food.backup-* {configuration}")
        lose_all_stores_and_bootstrap(settled, other)
        # /root is the machine's own, so the download goes elsewhere.
        settled.sh(other, download.replace("NAME", newest).replace("/root/food.backup", str(downloaded)))
        assert settled.foodctl("--output=json", "restore", downloaded, node=other, code=0).json()["written"] == 2
        assert settled.operator("foodctl", "get", "lamp", node=other) == "on"
        settled.assert_converged()


def test_a_restore_with_the_shared_key_outlasts_a_switchover_and_ends_with_its_users(settled: Cluster) -> None:
    lab, node = settled.lab, settled.primary()
    endpoints = ",".join(f"{lab.address(name)}:{settled.client_port}" for name in settled.hosts)
    env = {**settled.client_env(settled.directory), "FOOD_ENDPOINTS": endpoints, "PYTHONPATH": str(ROOT)}

    def with_shared_key(*words: str, backup: str | None = None, is_killed: bool = True) -> int:
        argv = [packages.PYTHON, *(("-c", KILLED_AFTER_KEYS) if is_killed else ("-m", "food.foodctl")), *words]
        return lab.run_client(argv, env=env, input=backup, check=False).returncode

    def remove_users_and_keys() -> None:
        for line in ("restore --give-up", "auth disable", "user delete root"):
            lab.run(node, ["foodctl", *line.split()], check=False)
        settled.empty_store()

    try:
        for line in ("put secret 1", "auth enable"):
            settled.operator("foodctl", *line.split(), node=node)
        backup = settled.operator("foodctl", "backup", "-", node=node)
        remove_users_and_keys()

        assert with_shared_key("restore", "-", backup=backup) == 137
        settled.operator("foodctl", "switchover", node=node)
        wait_condition(settled, settled.wait_primary_not(node), Code.IMPORT_UNFINISHED)
        settled.foodctl("backup", "-", node=node, code=6)
        assert with_shared_key("restore", "-", backup=backup, is_killed=False) == 0
        assert with_shared_key("get", "secret") == 6 and settled.operator("foodctl", "get", "secret", node=node) == "1"
    finally:
        remove_users_and_keys()


def test_keys_are_replaced_under_load_through_kills_and_failovers(settled: Cluster) -> None:
    lab, (node, other) = settled.lab, settled.backups()
    endpoints = ",".join(f"{lab.address(name)}:{settled.client_port}" for name in settled.hosts)
    env = {**settled.client_env(settled.directory), "PYTHONPATH": str(ROOT)}
    saved_files, replace = "/var/lib/food/before-restore-*", ("restore", "--replace", "--yes", FILE)

    def set_keys(value: str) -> None:
        settled.foodctl("txn", *(word for n in range(50) for word in ("--then", f"put data/{n} {value}")), code=0)

    def killed_before(step: str, *words: str) -> None:
        argv = ["env", f"PYTHONPATH={ROOT}", packages.PYTHON, "-c", KILLED_BEFORE_STEP, step, "--timeout=60", *words]
        done = lab.run(node, argv, check=False)
        assert done.returncode == 137, done.stderr

    def foodctl_on(name: str, *words: str) -> str:
        printed = settled.sh(name, f"cd /var/lib/food; foodctl --timeout=60 {' '.join(words)} 2>&1")
        settled.log(printed)
        return printed

    settled.empty_store()
    set_keys("backup")
    backup = settled.operator("foodctl", "backup", "-", node=node)
    for name in (node, other):
        lab.path(name, FILE).write_text(backup)
    set_keys("live")
    argv = [packages.PYTHON, str(SUPPORT / "replace_clients.py"), endpoints]
    clients = lab.popen_client(argv, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert clients.stdout.readline() == "ready\n"
        killed_before("saved", *replace)
        wait_check(settled, other, CRITICAL, "--give-up")
        foodctl_on(other, "restore", "--give-up")

        killed_before("end", *replace)
        old = settled.primary()
        settled.kill(old)
        wait_condition(settled, settled.wait_primary_not(old), Code.IMPORT_UNFINISHED)
        settled.log(settled.foodctl("restore", "--give-up", node=other, code=6).err)  # it lacks the saved file
        killed_before("rows", "restore", "--give-up")
        foodctl_on(node, "restore", "--give-up")
        assert settled.operator("foodctl", "get", "data/1") == "live"
        settled.repair()

        killed_before("clear", *replace)
        settled.log(settled.foodctl("status", code=0).out)
        settled.operator("foodctl", "switchover", node=node)
        killed_before("reported", *replace)
        settled.foodctl("put", "later", "write", code=0)
        settled.log(settled.foodctl(*replace, node=other, code=6).err)
        report = json.loads(clients.communicate("")[0])
        saved = [settled.sh(node, f"cat {saved_files}")]
        replace_clients.check(report, [["live", 50], ["backup", 50]], saved)
        settled.log(f"{len(report['acknowledged'])} acknowledged writes, of which {len(report['present'])} remain")
        foodctl_on(other, *replace)  # on purpose
        assert settled.operator("foodctl", "list", "--count") == "50\n" and not settled.operator(
            "foodctl", "lease", "list"
        )
        wait_check(settled, node, OK)
        settled.assert_converged()
    finally:
        clients.kill()
        clients.communicate()
        lab.run(node, ["foodctl", "restore", "--give-up"], check=False)
        for name in (node, other):
            settled.sh(name, f"rm -f {FILE} {saved_files}")
