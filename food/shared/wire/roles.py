"""The roles of a daemon."""

from enum import StrEnum


class Role(StrEnum):
    """A daemon's role in replication. The values appear on the wire and in JSON, and must not change."""

    PRIMARY = "primary"
    CANDIDATE = "candidate"  # Pacemaker has requested a promotion, which is not finished yet
    BACKUP = "backup"
