"""What setup.md promises of a new pair, whether an operator or Ansible has set it up."""

from lab import layout
from support import handbook

HOME = "/run/home"  # each host's own, unlike /tmp
BACKUPS = "/var/backups"
APPLICATION = layout.CLIENT


def assert_promises_hold(cluster, mailbox):
    """Check the witness, the mails, the backups and the application, whose credentials are in HOME, and fail over."""
    assert all(status["witness"] and status["takeover_ms"] == 1000 for status in cluster.statuses())
    assert sorted(mail.partition(";")[0] for mail in mailbox.take()) == ["test mail from n1", "test mail from n2"]
    put = handbook.steps(handbook.section("guides/setup.md", "Connect an application"))[-1].command

    def run(command, host=APPLICATION):
        return cluster.lab.run(host, ["sh", "-c", f"cd {HOME}; {command}"], check=False)

    cluster.wait(lambda: run(put).stdout == "OK\n", "the application's write")
    assert "permission denied" in run(put.replace("billing/lamp", "lamp")).stderr
    assert run(" ".join(word for word in put.split() if not word.startswith(("--cert", "--key")))).returncode
    assert "user name is empty" in cluster.lab.run("n1", ["etcdctl", "get", "billing/lamp"], check=False).stderr
    for node in cluster.hosts:
        _assert_backs_up(cluster, node)

    lost = cluster.primary()
    cluster.lab.kill(lost)
    survivor = cluster.wait_primary_not(lost)
    get = put.replace("put billing/lamp on", "get billing/lamp --print-value-only")
    cluster.wait(lambda: run(get).stdout == "on\n", "the application's read after the failover")
    cluster.wait(lambda: run(put).stdout == "OK\n", "the application's write after the failover")
    mailbox.wait(f"{survivor} is primary")
    cluster.lab.wait_fenced(lost)


def _assert_backs_up(cluster, node):
    """Run the command of the enabled timer's service. test_nightly_backups.py lets systemd do that."""
    assert cluster.sh(node, "systemctl is-enabled food-backup.timer") == "enabled\n"
    timer = cluster.sh(node, "realpath /etc/systemd/system/timers.target.wants/food-backup.timer").strip()
    command = cluster.sh(node, f"sed -n 's/^ExecStart=//p' {timer.replace('.timer', '.service')}")
    cluster.sh(node, f"mount -t tmpfs -o mode=755 tmpfs {BACKUPS}; {command}")  # the nodes share it with the machine
    (file,) = cluster.sh(node, f"find {BACKUPS} -name '*.backup'").split()
    assert cluster.foodctl("--output=json", "check-backup", file, node=node, code=0).json()["keys"] == 1
