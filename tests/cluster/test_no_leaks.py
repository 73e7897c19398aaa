"""Put marked keys and values through the faults of the default setup, and search all that operators pass around."""

import shlex

import pytest
from cluster import takeovers
from cluster.mailbox import Mailbox
from cluster.operations import DATA, FOOD_LOG, RESOURCE
from cluster.pairs import other, times_logged
from lab import packages
from support import bit_flips
from support.leaks import KEY_MARK, dumps_memory, files_below, leaks, marked_key, marked_value
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

ETCD_PORT, METRICS_PORT = 2379, 9379
KEY_FILE, BACKUPS = "/run/billing.key", "/var/lib/food/backups"
USERS = f"""
foodctl role add billing
foodctl role grant billing readwrite billing/ --prefix
foodctl user add billing --password-file - <<END
secret
END
foodctl user grant-role billing billing
foodctl client-key --user billing {KEY_FILE}
foodctl auth enable
"""
SCHEDULED_BACKUP = f"mkdir -p {BACKUPS}; foodctl --timeout 5 backup --keep 2 --overdue-h 26 {BACKUPS}"
FETCH = f"import sys, urllib.request as r; print(r.urlopen('http://127.0.0.1:{METRICS_PORT}/metrics').read().decode())"
REPORTS = {
    "CIB": "cibadmin --query",
    "crm_mon": "crm_mon -1 --include=all",
    "status": "foodctl --timeout 2 status; foodctl --timeout 2 --output json status",
    "check": "foodctl --timeout 2 check",
    "metrics": f"{packages.PYTHON} -c {shlex.quote(FETCH)}",
    "run directory": "find /run/food -type f -exec cat -v {} +",
}
# Prints the files outside the logs that hold the mark, and that a user other than their owner could read.
OPEN_FILES = f"find /var/lib/food /var/lib/pacemaker /run/food -type f -perm /077 -exec grep -l {KEY_MARK} {{}} +"


class Observer:
    """Gathers everything that must have no mark."""

    def __init__(self, pair):
        self.pair, self.outputs = pair, {}

    def run(self, title, node, script):
        done = self.pair.lab.run(node, ["sh", "-c", script], check=False)
        self.outputs[f"{title} on {node}"] = done.stdout + done.stderr
        return done

    def look(self, when):
        for node in self.pair.on():
            for name, script in REPORTS.items():
                self.run(f"{name} {when}", node, script)


def flip(pair, node, call):
    with open(bit_flips.__file__) as module:
        program = f"{module.read()}\nprint({call})"
    assert int(pair.lab.run(node, [packages.PYTHON, "-"], input=program).stdout)


def deny(pair, node):
    key = marked_key("denied")
    for words in (["get", key], ["put", key, marked_value()], ["list", key], ["del", key], ["watch", key]):
        pair.foodctl("--key-file", KEY_FILE, *words, node=node, code=6)
    for words in (f"get {key}", f"put {key} {marked_value()}", f"del --prefix {key}"):
        assert "permission denied" in pair.sh(node, f"! etcdctl --user billing:secret {words} 2>&1")
    pair.wait(lambda: times_logged(pair, node, "denied"), "a logged denial")


def damage_memory(pair, observer, node, value):
    pid = pair.daemon(node)
    flip(pair, node, f"flip_in_process({pid}, {value.encode()!r})")
    observer.run("backup of damaged memory", node, SCHEDULED_BACKUP)
    observer.look("with damaged memory")
    pair.wait_restarted(node, pid)
    pair.wait(lambda: "damaged" in pair.sh(node, "cibadmin --query"), "the exit reason in the CIB")
    observer.look("after damaged memory")


def damage_disk_and_crash(pair, observer, node, value):
    """Damage the database under a frozen daemon, and let that crash, so that its next start finds the damage."""
    key = marked_key("disk").encode()
    row = b"\x96\xc4%c%b\xc4%c%b" % (len(key), key, len(value), value.encode())  # as in a segment
    files = [pair.lab.path(node, f"{DATA}/{name}") for name in ("food.db", "food.db-wal")]
    pair.wait(lambda: any(row in path.read_bytes() for path in files), "the key in a segment")
    pid = pair.kill(node, signal="STOP")
    flip(pair, node, f"sum(flip_in_file(path, {value.encode()!r}) for path in Path('{DATA}').glob('food.db*'))")
    pair.sh(node, f"kill -ABRT {pid}; kill -CONT {pid}")
    pair.wait(lambda: times_logged(pair, node, "the store was moved"), "the quarantine")
    observer.look("after a damaged disk and a crash")


def dumping_processes(pair, node):
    pids = [pair.guardian(node), pair.daemon(node), pair.lab.pid_of(node, "food.gateway")]
    files = {pid: [pair.sh(node, f"cat /proc/{pid}/{name}") for name in ("limits", "coredump_filter")] for pid in pids}
    return [f"process {pid} on {node} would dump its memory" for pid in pids if dumps_memory(*files[pid])]


def test_no_mark_reaches_a_log_an_attribute_a_mail_a_metric_or_a_report(tmp_path):
    parameters = f"etcd_port={ETCD_PORT}", f"metrics_port={METRICS_PORT}", "log_level=debug"
    with takeovers.cluster_for("pair", tmp_path, *parameters) as pair:
        takeovers.wait_takeover_ready(pair)
        mailbox, observer = Mailbox(pair), Observer(pair)
        mailbox.register()
        first, values = pair.primary(), {place: marked_value() for place in ("memory", "disk")}
        for place, value in values.items():
            pair.foodctl("put", marked_key(place), value, code=0)
        dumping = dumping_processes(pair, first)

        pair.sh(first, USERS)
        deny(pair, first)
        assert observer.run("backup", first, SCHEDULED_BACKUP).returncode == 0
        damage_memory(pair, observer, first, values["memory"])
        pair.wait(lambda: any("damaged" in text for _, text in mailbox.new()), "a mail about the damage")
        takeovers.wait_takeover_ready(pair)
        second = other(pair, pair.primary())
        damage_disk_and_crash(pair, observer, second, values["disk"])
        pair.repair()
        takeovers.wait_takeover_ready(pair)

        for node in pair.hosts:
            assert observer.run("report", node, "foodctl collect").returncode == 0
            observer.run("doctor", node, "foodctl doctor")
        open_files = [line for node in pair.hosts for line in pair.sh(node, f"{OPEN_FILES} || true").splitlines()]
        lost = pair.primary()
        pair.lab.kill(lost)
        pair.wait_alone(other(pair, lost))
        mailbox.wait("is lost")
        observer.look("after a failover")

        outputs = observer.outputs
        for node in pair.hosts:  # with the mails, and the logs of food, Pacemaker and Corosync
            outputs |= files_below(pair.lab.path(node, "/var/log"))
        found = [*leaks(outputs), *open_files, *dumping]
        assert not found, "\n".join(found)

        # The search has covered what it is meant to, and the names are where the log says.
        assert "food_denied_total" in outputs[f"metrics after damaged memory on {other(pair, first)}"]
        assert "damage found" in outputs[f"report on {first}"] and RESOURCE in outputs[f"doctor on {first}"]
        for node, place in ((first, "memory"), (second, "disk")):
            assert f"{DATA}/damaged-keys" in outputs[str(pair.lab.path(node, FOOD_LOG))]
            assert marked_key(place) in pair.lab.path(node, f"{DATA}/damaged-keys").read_text()
