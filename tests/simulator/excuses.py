"""The only reasons for which the search and the simulator may accept an outage or a lost write.

Each is an entry of the manual. test_excuses.py checks that the entry exists, and that an oracle cites it.
"""

from __future__ import annotations

from enum import Enum

GUARANTEES = "concepts/guarantees.md"


class Excuse(Enum):
    """The text with which an entry begins, and its page."""

    SHORT_PAUSE = "**A takeover or a handover takes a few times `takeover_ms`**"
    NO_TAKEOVER = "**Without a takeover, writes wait for Pacemaker.**"
    UNNOTICED_LOSS = "**A node is lost while food is stopped on it, or before food starts on the others.**"
    NO_SUCCESSOR = "**Pacemaker stops or demotes the primary, and has no other node to promote.**"
    READMISSION = "**Pacemaker demotes a node that is alone, or does not promote it.**"
    NOT_SILENT = "**A node fails without falling silent**"
    SLOW_DISK = "**A disk is slow, or all nodes stall.**"
    PROBATION = "and while its peer is [on probation](../guides/monitoring.md#a-node-on-probation)."
    SECOND_FAULT = "**A second fault comes before the cluster has recovered from the first**"
    FLAPPING = "**A node loses its promotion score again and again.**"
    PENDING_MEMBERSHIP = "**One of two nodes dies while the pair saves a new version of its member list.**"
    CUT_PAIR = "**food's link between two nodes fails while Corosync's works, and no takeover is possible.**"
    LOST_STORE = "**So many stores are lost, or have lost saves, that the others are no majority.**"
    SOLE_MEMBER_GONE = "**The node that continues alone is lost, stopped or ruled out before its peer has reached it.**"
    LOST_WHILE_STOPPED = "**One of two nodes is lost while food is stopped or hangs on the other.**"
    UNPAIRED = "**Without a witness, one of two nodes is lost or stopped just after food has started on either.**"
    LOST_WITHOUT_WITNESS = "**One of two nodes is lost while the other cannot reach the witness.**"
    LOST_SOLE_DISK = (
        "**The disk of a node that [continues alone](how-it-works.md#how-one-node-continues-alone) fails.**"
    )
    LOST_MAJORITY = "**The disks of a majority are lost**"
    REVERTED_DISK = "**A data directory is copied to another node, or put back from a file backup"
    FALSE_PROOF = "#### A running node is reported as fenced while it is cut off", "guides/layouts.md"
    FROZEN_NODE = "#### A node is frozen together with its clocks", "guides/layouts.md"
    OLD_CIB = "#### An old CIB is pushed", "guides/layouts.md"

    def __init__(self, text: str, page: str = GUARANTEES) -> None:
        self.text = text
        self.page = page
