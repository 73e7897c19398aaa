"""Alert rules with the names, series, thresholds and durations of etcd's usual 15 (contrib/mixin in its repository).

They run 60 times as fast: each of etcd's minutes is a second here.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import NamedTuple

FOR_S_MIN = 5  # on a busy machine, one or two scrapes in a row may fail
SERIES = re.compile(r"\b(?:up|etcd_\w+|grpc_server_\w+)\b")
FAILURES = "DataLoss|DeadlineExceeded|FailedPrecondition|Internal|ResourceExhausted|Unavailable|Unknown"


class Rule(NamedTuple):
    name: str
    condition: str
    for_s: int
    severity: str = "warning"


def failed_share() -> str:
    def per_method(selector: str) -> str:
        return f"sum by (instance, grpc_service, grpc_method) (rate(grpc_server_handled_total{selector}[5s]))"

    return per_method(f'{{grpc_code=~"{FAILURES}"}}') + " / " + per_method("")


def p99(histogram: str, selector: str = "") -> str:
    return f"histogram_quantile(0.99, rate({histogram}_seconds_bucket{selector}[5s]))"


SIZE, QUOTA = "etcd_mvcc_db_total_size_in_bytes", "etcd_server_quota_backend_bytes"
IN_USE, FSYNC_P99 = "etcd_mvcc_db_total_size_in_use_in_bytes", p99("etcd_disk_wal_fsync_duration")
CALL_P99 = p99("grpc_server_handling", '{grpc_type="unary", grpc_method!="Defragment"}')
UNREACHABLE_PEERS = "count by (job) (sum by (job, To) (rate(etcd_network_peer_sent_failures_total[2s])) > 0.6)"
ETCD_RULES = (
    Rule("etcdMembersDown", f"count by (job) (up == 0) or {UNREACHABLE_PEERS}", 20),
    Rule("etcdInsufficientMembers", "2 * sum by (job) (up) <= count by (job) (up)", 3, "critical"),
    Rule("etcdNoLeader", "etcd_server_has_leader < 1", 1, "critical"),
    Rule("etcdHighNumberOfLeaderChanges", "increase(max(etcd_server_leader_changes_seen_total)[15s:1s]) >= 4", 5),
    Rule("etcdHighNumberOfFailedGRPCRequests", f"{failed_share()} > 0.01", 10),
    Rule("etcdHighNumberOfFailedGRPCRequests", f"{failed_share()} > 0.05", 5, "critical"),
    Rule("etcdGRPCRequestsSlow", f"{CALL_P99} > 0.15", 10, "critical"),
    Rule("etcdMemberCommunicationSlow", f"{p99('etcd_network_peer_round_trip_time')} > 0.15", 10),
    Rule("etcdHighNumberOfFailedProposals", "rate(etcd_server_proposals_failed_total[15s]) > 5", 15),
    Rule("etcdHighFsyncDurations", f"{FSYNC_P99} > 0.5", 10),
    Rule("etcdHighFsyncDurations", f"{FSYNC_P99} > 1", 10, "critical"),
    Rule("etcdHighCommitDurations", f"{p99('etcd_disk_backend_commit_duration')} > 0.25", 10),
    Rule("etcdDatabaseQuotaLowSpace", f"{SIZE} > 0.95 * {QUOTA}", 10, "critical"),
    Rule("etcdExcessiveDatabaseGrowth", f"{QUOTA} < predict_linear({SIZE}[240s], 240)", 10),
    Rule("etcdDatabaseHighFragmentationRatio", f"{SIZE} > 2 * {IN_USE} and {IN_USE} > 100 * 2^20", 10),
)


def write_rules(path: Path) -> Path:
    """Write the rule file. Like etcd's rules, each one sees only the jobs with "etcd" in their name."""
    rules = [
        {
            "alert": rule.name,
            "expr": SERIES.sub(r'\g<0>{job=~".*etcd.*"}', rule.condition).replace("}{", ", "),
            "for": f"{max(rule.for_s, FOR_S_MIN)}s",
            "labels": {"severity": rule.severity},
        }
        for rule in ETCD_RULES
    ]
    path.write_text(json.dumps({"groups": [{"name": "etcd", "rules": rules}]}))  # JSON is YAML
    return path
