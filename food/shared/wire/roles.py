"""The roles of a daemon."""

from enum import StrEnum


class Role(StrEnum):
    """A daemon's role in replication. The values appear on the wire and in JSON, and must not change."""

    PRIMARY = "primary"
    CANDIDATE = "candidate"  # Pacemaker has requested a promotion, which is not finished yet
    BACKUP = "backup"


# How a former primary lost its role, in the promotion history. These values are stored, and must not change.
DEMOTED = "demoted"  # its process still answered when Pacemaker promoted another node
TAKEN_OVER = "taken over"  # an interim primary replaced it, without waiting for Pacemaker
