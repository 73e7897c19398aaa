"""The classes of outages and of lost writes that the manual states.

An oracle may excuse only a case that one of them covers. The cases are in cluster/nemesis/limits.py and
simulator/excuses.py. manual/test_limit_classes.py checks that the manual states each class.
"""

from __future__ import annotations

from enum import Enum

GUARANTEES = "concepts/guarantees.md"
LAYOUTS = "guides/layouts.md"


class LimitClass(Enum):
    """The text with which a class's entry begins, and its page."""

    # Pauses
    TAKEOVER = "- **A takeover or a handover takes a few times `takeover_ms`**"
    WAIT_FOR_PACEMAKER = "- **Without a takeover, writes wait for Pacemaker.**"
    STOPPED_BY_PACEMAKER = "- **Pacemaker stops or demotes food, and cannot promote another node at once.**"
    REFUSAL = "- **The store is at its quota, or a restore is unfinished.**"
    SLOW_MACHINE = "- **A disk is slow, a node is short of processor time, or all nodes stall.**"
    SEVERAL_FAULTS = "- **A second fault comes before the cluster has recovered from the first**"

    # Outages that need an operator
    UNWATCHED_NETWORK = "- **A network fails that Corosync does not use.**"
    LOST_STORES = "- **So many stores are lost, or have lost saves, that the others are no majority.**"
    NODE_LEFT_OUT = "- **Pacemaker does not run food on a node that writes need.**"
    UNSURE_SURVIVOR = "- **The remaining node cannot be sure that it has all writes.**"
    SOLE_MEMBER_GONE = (
        "- **The node that continues alone is lost, stopped or ruled out before its peer has reached it.**"
    )
    WRONG_FENCING = "- **A fencing turns off the node that serves alone, or both nodes.**"

    # Lost writes
    LOST_MAJORITY = "- **The disks of a majority are lost**"
    ONE_DISK_ONLY = (
        "- **The disk of a node that [continues alone](how-it-works.md#how-one-node-continues-alone) fails.**"
        " A node is also alone while its peer is in standby or restarts,"
        " after a [takeover](how-it-works.md#the-takeover),"
        " and while its peer is [on probation](../guides/monitoring.md#a-node-on-probation)."
    )
    REVERTED_DISK = "- **A data directory is copied to another node, or put back from a file backup"
    FALSE_PROOF = "#### A running node is reported as fenced while it is cut off", LAYOUTS
    FROZEN_NODE = "#### A node is frozen together with its clocks", LAYOUTS
    OLD_CIB = "#### An old CIB is pushed", LAYOUTS

    def __init__(self, text: str, page: str = GUARANTEES) -> None:
        self.text = text
        self.page = page


class Case(Enum):
    """The base of an oracle's list of cases. Each has the class that covers it, and says exactly when it applies."""

    def __init__(self, covered_by: LimitClass, text: str) -> None:
        assert isinstance(covered_by, LimitClass), f"no class of the manual covers: {text}"
        self.covered_by = covered_by
        self.text = text
