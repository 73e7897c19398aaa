"""The shape of a catalog entry: kind, severity, message and remedy."""

from __future__ import annotations

from enum import IntEnum, StrEnum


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
    IMPORT = "import"
    RESTORE = "restore"
    BACKUP = "backup"
    MEMORY = "memory"
    SPACE = "space"
    INODES = "inodes"
    LINKS = "links"
    FENCING = "fencing"
    WITNESS = "witness"
    RESOURCE = "resource"
    PACEMAKER = "pacemaker"
    GUARDIAN = "guardian"  # parameters, files and the gateway
    # These never appear in the food-state node attribute or in the label `kind`:
    PEER = "peer"  # the state of another node, in a status
    FAILOVER = "failover"  # a reason why the loss of a node would stop writes
    CLUSTER = "cluster"  # why Pacemaker does not run or promote food; foodctl reads it from the CIB


class Entry:
    """The definition of one condition.

    `message` and `remedy` are `str.format` templates. `doc` is Markdown for the manual, with links relative to
    deploy/handbook. `witnessed` replaces a remedy that warns of lost writes, if a witness prevents that loss.
    """

    __slots__ = ("doc", "kind", "message", "remedy", "severity", "witnessed")

    def __init__(
        self, kind: Kind, severity: Severity, message: str, remedy: str = "", *, witnessed: str = "", doc: str
    ) -> None:
        self.kind = kind
        self.severity = severity
        self.message = message
        self.remedy = remedy
        self.witnessed = witnessed
        self.doc = doc

    @property
    def template(self) -> str:
        return self.joined_with(self.remedy)

    def joined_with(self, remedy: str) -> str:
        """Return the message followed by `remedy`, joined so that no clause has two colons."""
        if not remedy:
            return self.message
        has_colon = ": " in self.message.rpartition("; ")[2] or self.message.endswith("{detail}")
        return f"{self.message}{'; ' if has_colon else ': '}{remedy}"
