"""The default pair makes backups that nobody has configured, with the installed units under a real systemd."""

from __future__ import annotations

import shlex
from contextlib import ExitStack, closing

import pytest
from cluster.monitoring import conditions, wait_check, wait_condition
from cluster.operations import Cluster
from cluster.outside import HOME, Units
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK, WARNING
from food.pacemaker.schedule_record import ScheduleRecord

pytestmark = [pytest.mark.cluster, only_long]

TIMER, DIRECTORY = "food-backup.timer", "/var/backups/food-nightly"
UNITS = HOME["XDG_RUNTIME_DIR"]
UPLOADER = "/etc/food/food.backup-upload"
# The timer has missed its nights, as on a machine that was off. So it runs without waiting for 04:00.
MISS_A_WEEK = f"""mkdir -p {UNITS}/{TIMER}.d {UNITS}/systemd/timers
printf '[Timer]\\nRandomizedDelaySec=0\\nAccuracySec=0.1\\n' >{UNITS}/{TIMER}.d/now.conf
touch --date='1 week ago' {UNITS}/systemd/timers/stamp-{TIMER}"""


def test_both_nodes_make_backups_and_the_cluster_misses_what_a_new_machine_lacks(ready_pair: Cluster) -> None:
    pair, primary = ready_pair, ready_pair.primary()
    (other,) = pair.backups()
    record = ScheduleRecord("food", other, 1_700_000_000, 26, is_uploaded=True)

    def files(node: str) -> list[str]:
        return pair.sh(node, f"ls {DIRECTORY}/*.backup || true").split()

    def run_timer(node: str) -> None:
        before = files(node)
        units.start(node)
        pair.sh(node, MISS_A_WEEK)
        units.systemctl(node, "start", TIMER)
        pair.wait(lambda: files(node) != before, f"a backup on {node}")
        pair.wait(lambda: not units.systemctl(node, "list-jobs", "--no-legend").strip(), "the end of that run")
        units.systemctl(node, "stop", TIMER)

    pair.operator("foodctl", "put", "lamp", "on")
    with ExitStack() as stack:
        stack.callback(pair.sh, primary, f"foodctl del lamp; {record.delete_command}")
        for node in pair.hosts:
            pair.sh(node, "mount -t tmpfs -o mode=755 tmpfs /var/backups")  # the nodes share it with the machine
            stack.callback(pair.sh, node, "umount /var/backups; rm -f /etc/food/food.backup-*")
        units = stack.enter_context(closing(Units(pair.lab, "basic.target", XDG_DATA_HOME=UNITS)))
        wait_check(pair, primary, OK)
        for node in pair.hosts:
            assert pair.sh(node, f"systemctl is-enabled {TIMER}").strip() == "enabled"
            run_timer(node)
            (file,) = files(node)
            assert pair.foodctl("--output=json", "check-backup", file, node=node, code=0).json()["keys"] >= 1
            assert pair.sh(node, f"stat --format='%U %a' {DIRECTORY} {file}").splitlines() == ["root 700", "root 600"]

        # A failure raises the alarm, and disabling the timer ends that.
        pair.sh(other, f"install /bin/false {UPLOADER}")
        run_timer(other)
        wait_check(pair, primary, WARNING, UPLOADER)
        pair.sh(other, f"systemctl disable {TIMER}")
        stack.callback(pair.sh, other, f"systemctl enable {TIMER}")
        wait_check(pair, primary, OK)

        # The node uploaded its backups long ago, and has been replaced by a machine without that program.
        pair.sh(other, f"rm -r /etc/food/food.backup-* {DIRECTORY}; systemctl enable {TIMER}")
        pair.sh(primary, shlex.join(["crm_attribute", "--name", record.property_name, "--update", record.format()]))
        run_timer(other)
        text = wait_condition(pair, primary, Code.BACKUP_OVERDUE, other)
        wait_check(pair, primary, WARNING, text)
        findings = pair.foodctl("--output=json", "doctor", node=primary).json()["findings"]
        assert [one["name"] for one in findings if "backup" in one["text"]] == ["backups-ended"]
        assert not conditions(pair, other, Code.BACKUP_FAILED)
        pair.sh(primary, text.rpartition(" run ")[2])
        wait_check(pair, primary, OK)
