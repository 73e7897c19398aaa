"""Ten seeded faults in the guardian, the gateway and foodctl. The plain test run must detect each of them.

Each is a small mistake that breaks one documented guarantee and nothing else. They were chosen from the code and the
manual, without reading the tests. `right` occurs exactly once in the file `path`, and `wrong` replaces it.
"""

from typing import NamedTuple


class Fault(NamedTuple):
    name: str
    promise: str
    path: str
    right: str
    wrong: str


FAULTS = (
    Fault(
        name="score_outlives_daemon",
        promise="When a daemon dies, its guardian deletes the node's promotion score at once (architecture.md).",
        path="food/guardian/reconciler.py",
        right="self.score.daemon_died(keep_until=now + ROLE_MOVE_LIMIT_S if self.must_restart_first else 0.0)",
        wrong="pass",
    ),
    Fault(
        name="failed_fencing_is_proof",
        promise="One of two nodes continues alone only with proof that food has exited on the peer (how-it-works.md).",
        path="food/pacemaker/fencing_history.py",
        right='event.get("status") == "success"',
        wrong='event.get("status") != "pending"',
    ),
    Fault(
        name="pause_goes_unnoticed",
        promise="After a pause that could get it fenced, writes wait until the other node answers (how-it-works.md).",
        path="food/pacemaker/node_state.py",
        right="else threshold_ms / 1000",
        wrong="else threshold_ms",
    ),
    Fault(
        name="vanished_store_is_forgotten",
        promise="If all stores vanish, food waits instead of serving an empty cluster (guarantees.md).",
        path="food/guardian/startup/bootstrap_record.py",
        right="self.had_store = lost or any(founded.values())",
        wrong="self.had_store = lost and any(founded.values())",
    ),
    Fault(
        name="every_local_user_is_admitted",
        promise="With etcd_local=group, only root and the group food reach the etcd port (etcd-api.md).",
        path="food/gateway/listen/local_users.py",
        right="os.getgrouplist(name, user.pw_gid)",
        wrong="os.getgrouplist(name, gid)",
    ),
    Fault(
        name="watch_skips_compacted_change",
        promise="A watch gets every change once and in order, or is cancelled as compacted (etcd-api.md).",
        path="food/gateway/services/watch/history.py",
        right="if written <= after <= revision:",
        wrong="if created <= after <= revision:",
    ),
    Fault(
        name="joined_reads_are_stale",
        promise="A read returns the latest acknowledged write, or an error (guarantees.md).",
        path="food/gateway/backend/batched_gets.py",
        right='Request("s" if stale else "r", *queries.gets',
        wrong='Request("s", *queries.gets',
    ),
    Fault(
        name="check_passes_without_a_read",
        promise="`foodctl check` is CRITICAL while food does not serve (status.md).",
        path="food/foodctl/health/evaluation.py",
        right="level=CRITICAL, only_witness=False",
        wrong="only_witness=False",
    ),
    Fault(
        name="restore_overwrites_a_key",
        promise="`foodctl restore --missing` changes no existing key (backup.md).",
        path="food/foodctl/backups/restore.py",
        right='[["created", "=", 0, key]]',
        wrong="[]",
    ),
    Fault(
        name="command_outlives_its_lock",
        promise="`foodctl lock` and `elect` run their command only while they hold the lock (applications.md).",
        path="food/foodctl/lock/supervisor.py",
        right="send_signal(signal.SIGKILL, family)",
        wrong="send_signal(signal.SIGTERM, family)",
    ),
)
