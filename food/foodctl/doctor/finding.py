"""The result type of the doctor's checks, and its severity levels."""

from __future__ import annotations

from typing import NamedTuple

DANGER = "danger"  # endangers data or failover
WARNING = "warning"  # should be fixed, but endangers neither
NOTE = "note"  # nothing to fix, but the operator must know it
LEVELS = (DANGER, WARNING, NOTE)
LOSS = "so acknowledged writes can be lost"  # ends the text of a finding


class Finding(NamedTuple):
    """One problem that the doctor found, with its remedy.

    No field may quote a fence device's parameters: they can contain passwords, and findings go into bug reports.
    """

    level: str
    name: str  # identifies the kind of problem; scripts rely on it
    text: str
    remedy: str
    command: str = ""  # for a shell. Words in capitals stand for what only the operator knows

    def line(self) -> str:
        """Format the finding as one line. The command comes last, so that it is easy to copy."""
        end = f": {self.command}" if self.command else "."
        return f"{self.level.upper()} {self.name}: {self.text}. {self.remedy}{end}"


# What each name means, for the handbook. A test checks that these are exactly the names that the checks use.
MEANINGS = {
    "ban": "A location constraint keeps food, or its promoted role, off a member.",
    "certificate": "A certificate of the etcd port expires within 30 days, or cannot be read.",
    "colocation": "A colocation constraint makes food follow another resource.",
    "competing-delays": "The fence devices' own delays can make the primary lose a fence race.",
    "consensus-differs": "Corosync runs with another `consensus` timeout than corosync.conf has.",
    "device-in-no-level": "Beside the fence gate, a fence device is in no fencing level, so Pacemaker never uses it.",
    "disabled": "`target-role` keeps food stopped or unpromoted.",
    "drill-failed": "A node's fence device did not cut the power in its last drill.",
    "drill-outdated": "The fence devices or Corosync's timeouts have changed since a drill.",
    "drill-unread": "A drill has begun, and its result is not stored yet.",
    "etcd-open": "Every local user can read and write all keys through `etcd_port`.",
    "external": "food has two members, and is started outside Pacemaker.",
    "failed": "A failure keeps food off a node until a cleanup.",
    "fapolicyd": "fapolicyd denies the daemon access to its code.",
    "fence-device-failed": "A fence device has failed on the nodes that need it.",
    "fence-device-lied": "A node was reported as fenced while its drill was still running.",
    "fence-gate-broken": "The fence gate is disabled, misconfigured, or not alone on fencing level 1.",
    "fence-gate-leftover": "The cluster has a fence gate that no takeover needs.",
    "fenced-leases": "`fenced_leases` is set although fencing may leave the node running, or it has no effect.",
    "fencing-off": "Fencing is disabled.",
    "fencing-timeout": "A fencing would time out before it ends.",
    "fips-mode": "Python has no working BLAKE2b hash, as in FIPS mode.",
    "firewall": "firewalld blocks one of food's three ports for another member.",
    "firewall-clients": "firewalld blocks `metrics_port`, or an `etcd_port` that uses TLS.",
    "hidden-failure": "Pacemaker has a fail count for food that crm_mon does not show.",
    "keys-differ": "The nodes have different encryption keys.",
    "left-by-move": "A move or ban command has left a constraint behind.",
    "long-fencing-delay": "Needless fencing delays exceed 20 s. crmsh sets such delays at every `crm cluster join`.",
    "maintenance": "The cluster, a node or food is in maintenance mode, or food is unmanaged.",
    "method-cycle": "A fence device does not check that the node has gone off.",
    "migration-threshold": "`migration-threshold` is below 5.",
    "missing-as-off": "A fence device reports success for a machine that it cannot find.",
    "no-answer": "No daemon replies, so versions and members were not checked.",
    "no-failover": "food would not recover from a failure, by its daemons' word or in a simulation of Pacemaker.",
    "no-failover-s": "`failover_s` is not set, or has no effect yet.",
    "no-fence-device": "No other node can power off the named node.",
    "no-fence-gate": "A pair has a witness, but that does not decide which node is fenced.",
    "no-fence-panic": "Two nodes fence with only their watchdogs, and `fence-reaction` is not `panic`.",
    "no-fencing-delay": "Two nodes can fence each other at the same moment.",
    "no-forecast": "One of Pacemaker's tools failed, so a check was skipped.",
    "no-monitor": "The promoted or the unpromoted role has no enabled monitor.",
    "no-quorum": "This node is in a Corosync partition without quorum.",
    "no-resource": "The cluster has no resource of the type `ocf:food:food`.",
    "no-takeover": "A suggestion: three or more members could have `takeover_ms`.",
    "no-two-node": "The loss of one of two nodes can cost the other its quorum.",
    "no-wait-for-all": "A node that boots without seeing its peer has quorum, and fences the peer.",
    "no-witness": "A suggestion: two members could have a witness.",
    "node-left-running": "Fencing can report success while the node keeps running, as with fence_scsi alone.",
    "not-promotable": "The resource is not in a promotable clone.",
    "old-fence-gate": "The fence gate has no long wait for a node that serves alone.",
    "one-member": "food runs on several nodes, but only one is a voting member.",
    "one-processor": "Corosync can starve food and the quorum device's heuristic.",
    "option-by-rule": "A rule changes a cluster property that failovers depend on.",
    "outage": "No primary replies, or it acknowledges no writes.",
    "pause-unnoticed": "One of two members can be fenced during a pause that is too short for food to notice.",
    "plaintext": "food runs without encryption.",
    "preference": "A location constraint prefers a node for food.",
    "quorum-device-silent": "The quorum device gives a node no vote.",
    "quorum-ignored": "The cluster has `no-quorum-policy=ignore`.",
    "remote-nodes": "Nothing keeps food off Pacemaker Remote or guest nodes.",
    "sbd-ignored-file": "A setting is in a file that sbd does not read on this system.",
    "sbd-no-start-delay": "sbd fences food's two members, and `SBD_DELAY_START` is off or too short.",
    "sbd-sync-timeout": "The watchdog timeouts are too short for the quorum device's `sync_timeout`.",
    "selinux-denial": "SELinux has denied a program access to the client socket within the last hour.",
    "shared-is-root": "Authentication is enabled, but the user `shared` still has the role `root`.",
    "short-consensus": "Corosync's `consensus` timeout is so short that a brief outage can get a node fenced.",
    "short-failover-s": "The loss of a node can stop writes for longer than `failover_s`.",
    "short-fence-gate": "The fence gate's bound, window or timeout is too short.",
    "short-fencing-delay": "A drill or `--fence-s` shows that a fence race can turn both nodes off.",
    "short-sync-timeout": "Corosync stops waiting for the quorum device before that can have voted.",
    "slow-failover": "The last loss of a node stopped writes for longer than `failover_s`.",
    "standby": "One of food's nodes is in standby.",
    "takeover-no-effect": "`takeover_ms` is set, but has no effect.",
    "trouble": "A node reports a problem in its `food-state`.",
    "two-node-and-device": "Corosync or sbd uses `two_node` beside a quorum device.",
    "unsafe-takeover": "Two members have `takeover_ms`, but the witness cannot decide which node is fenced.",
    "versions-differ": "The nodes run different versions of food.",
    "virtual-machines": "The nodes are virtual machines. Never revert one to a snapshot, nor suspend one of two.",
    "watchdog-only": "Two nodes use sbd with neither a shared disk nor a quorum device.",
    "watchdog-trusted": "Two members use sbd with a disk, but `stonith-watchdog-timeout` is set.",
    "wrong-fence-target": "A fence device would turn off another node than its target.",
}
