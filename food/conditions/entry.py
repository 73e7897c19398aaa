"""The shape of a catalog entry: kind, severity, message, remedy and traits."""

from __future__ import annotations

from enum import Flag, IntEnum, StrEnum, auto


class Severity(IntEnum):
    """How serious a condition is. The values are the exit codes of a Nagios plugin."""

    OK = 0
    WARNING = 1
    CRITICAL = 2


class Kind(StrEnum):
    """The area that a condition belongs to. The values are those of the metric label `kind`, and must not change."""

    ROLE = "role"
    WRITES = "writes"  # the primary acknowledges no writes
    MEMBERS = "members"
    DIFFERS = "differs"
    DAMAGE = "damage"
    QUOTA = "quota"
    LIMITS = "limits"  # one that all clients share
    IMPORT = "import"
    RESTORE = "restore"
    BACKUP = "backup"
    MEMORY = "memory"
    SPACE = "space"
    INODES = "inodes"
    LINKS = "links"
    SLOW_DISK = "slow_disk"
    SLOW_LINK = "slow_link"
    FENCING = "fencing"
    WITNESS = "witness"
    RESOURCE = "resource"
    PACEMAKER = "pacemaker"
    GUARDIAN = "guardian"  # parameters, files and the gateway
    # These never appear in a node's own conditions or in the label `kind`:
    CONCLUSION = "conclusion"  # a problem that follows from a node's status; food-state shows it
    PEER = "peer"  # the state of another node, in a status
    FAILOVER = "failover"  # a reason why the loss of a node would stop writes
    CLUSTER = "cluster"  # why Pacemaker does not run or promote food; foodctl reads it from the CIB


class Trait(Flag):
    """What a condition means for foodctl's commands and the mails. They test a trait, and keep no lists of codes.

    Without a trait, a condition makes `check` and the doctor warn, and `setup` and `restart` fail if a node gains
    it. An upgrade needs no trait to excuse a new code (food/foodctl/cluster/baseline.py). A failover blocker also keeps
    `setup`, `restart` and `drill` from going on.
    """

    NONE = 0

    # Why a node is not the primary
    PROMOTABLE = auto()  # nothing in food prevents it, so `check` points to Pacemaker
    AWAITS_PEERS = auto()  # if they are all offline, `check` explains how to continue without them
    AWAITS_STORE = auto()  # a member's old data directory is missing, which the `member` commands point out
    AWAITS_OPERATOR = auto()  # only an operator can decide which data to serve, so `setup` stops waiting
    INCOMPARABLE_LOG = auto()  # the store is of another history, or suspect, so `status` names no best log

    # Faults of a node that runs
    FATAL_AT_START = auto()  # food would not start again, so `restart` and `drill` refuse
    GATEWAY_FAULT = auto()  # `restart` cannot count on this node to serve etcd's clients
    NOT_IN_EFFECT = auto()  # a parameter is not applied, so `setup` fails even if that is older than its change

    # Failover blockers
    BRIEF = auto()  # it is normal for a few seconds after a start or a change, so the doctor waits
    ALLOWS_TAKEOVER = auto()  # it blocks only Pacemaker's failover: a takeover needs no fence device that works
    ENDS_BY_DRILL = auto()  # `drill` goes on, and so does `restart`, which needs no fencing
    # `restart` goes on, because a member that stops cleanly lets its peer continue (protocol.md, T18). So does a
    # `setup` that leaves the witness alone.
    WITNESS_OUTAGE = auto()

    # It neither stops `restart`, which needs no fencing, nor counts as new after a change: it takes a while to show,
    # and may move with the primary role. As a blocker, it still stops `setup` and `drill`.
    FENCING_FAULT = auto()

    # food still works, though a disk or link is slow, a shared limit is near, or another resource could not follow the
    # primary. That stops no restart, upgrade or setup, and does not count as new after a change: it takes a while to
    # show.
    ADVISORY = auto()

    # The doctor finds the cause in the CIB. It ignores the nodes' report, which outlasts a remedy by some seconds.
    HAS_FINDING = auto()

    # Without one of these, a condition is a problem of its node, and is mailed once it has lasted for some seconds.
    ABSENCE = auto()  # it follows whenever a member stops, starts or is replaced as the primary, whatever the reason
    PLANNED = auto()  # one of the manual's procedures causes it, so it is mailed only if it lasts for minutes
    CLUSTER_WIDE = auto()  # it is one problem, whichever nodes report it
    RELAYED = auto()  # it only points to other nodes, whose own conditions say more
    STOPS_WRITES = auto()  # a node that reports it accepts no writes, even if Pacemaker has promoted it


# These failover blockers concern a node that is lost, and not one that stops cleanly.
HARMLESS_FOR_A_STOP = Trait.WITNESS_OUTAGE | Trait.ENDS_BY_DRILL | Trait.FENCING_FAULT | Trait.ADVISORY
# These conditions say no more than that a member is out of service.
SHOWS_ABSENCE = Trait.ABSENCE | Trait.BRIEF | Trait.AWAITS_PEERS
# The traits that all conditions of a kind have.
KIND_TRAITS = {
    Kind.WRITES: Trait.STOPS_WRITES,
    Kind.MEMBERS: Trait.CLUSTER_WIDE,
    Kind.DIFFERS: Trait.CLUSTER_WIDE,
    Kind.QUOTA: Trait.CLUSTER_WIDE,
    Kind.LIMITS: Trait.CLUSTER_WIDE,
    Kind.IMPORT: Trait.CLUSTER_WIDE,
    Kind.RESTORE: Trait.CLUSTER_WIDE,
    Kind.WITNESS: Trait.CLUSTER_WIDE,
    Kind.RESOURCE: Trait.CLUSTER_WIDE,
    Kind.FAILOVER: Trait.CLUSTER_WIDE,
}


class Entry:
    """The definition of one condition.

    `message` and `remedy` are `str.format` templates. `doc` is Markdown for the manual, with links relative to
    deploy/handbook. `witnessed` replaces a remedy that warns of lost writes, if a witness prevents that loss.

    The subject of a mail has the `headline`, if the code does not read well, and the `effect` on clients, in which
    {nodes} are the nodes that report it. `part_of` is the code of a worse condition that this one leads to or
    accompanies. On one node, the two are one problem.
    """

    __slots__ = ("doc", "effect", "headline", "kind", "message", "part_of", "remedy", "severity", "traits", "witnessed")

    def __init__(
        self,
        kind: Kind,
        severity: Severity,
        message: str,
        remedy: str = "",
        *,
        witnessed: str = "",
        doc: str,
        traits: Trait = Trait.NONE,
        headline: str = "",
        effect: str = "",
        part_of: str = "",
    ) -> None:
        self.kind = kind
        self.severity = severity
        self.message = message
        self.remedy = remedy
        self.witnessed = witnessed
        self.doc = doc
        self.traits = traits | KIND_TRAITS.get(kind, Trait.NONE)
        self.headline = headline
        self.effect = effect
        self.part_of = part_of

    @property
    def template(self) -> str:
        return self.joined_with(self.remedy)

    def joined_with(self, remedy: str) -> str:
        """Return the message followed by `remedy`, joined so that no clause has two colons."""
        if not remedy:
            return self.message
        has_colon = ": " in self.message.rpartition("; ")[2] or self.message.endswith("{detail}")
        return f"{self.message}{'; ' if has_colon else ': '}{remedy}"
