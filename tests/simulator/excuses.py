"""The only reasons for which the search and the simulator may accept an outage or a lost write.

Each is one case of a class that the manual states. A class by itself excuses nothing. test_excuses.py checks that an
oracle cites each case.
"""

from __future__ import annotations

from support.limit_classes import Case, LimitClass


class Excuse(Case):
    """A case, with the class that covers it."""

    SHORT_PAUSE = LimitClass.TAKEOVER, "A takeover or a handover takes a few times `takeover_ms`"
    NO_TAKEOVER = LimitClass.WAIT_FOR_PACEMAKER, "Without a takeover, writes wait for Pacemaker"
    # food cannot notice such a loss. So if there is no primary, writes wait for the fencing.
    UNNOTICED_LOSS = (
        LimitClass.WAIT_FOR_PACEMAKER,
        "A node is lost while food is stopped on it, or before food starts on the others",
    )
    NOT_SILENT = LimitClass.WAIT_FOR_PACEMAKER, "A node fails without falling silent"
    NO_SUCCESSOR = (
        LimitClass.STOPPED_BY_PACEMAKER,
        "Pacemaker stops or demotes the primary, and has no other node to promote",
    )
    # One cause is a colocated resource that returns to its preferred node. Writes wait until the peer has rejoined.
    READMISSION = LimitClass.STOPPED_BY_PACEMAKER, "Pacemaker demotes a node that is alone, or does not promote it"
    FLAPPING = LimitClass.STOPPED_BY_PACEMAKER, "A node loses its promotion score again and again"
    # A pair keeps a slow node as a member if its syncs end within half of takeover_ms.
    SLOW_DISK = LimitClass.SLOW_MACHINE, "A disk is slow, or all nodes stall"
    SECOND_FAULT = LimitClass.SEVERAL_FAULTS, "A second fault comes before the cluster has recovered from the first"

    # Pacemaker sees no fault. Even with the takeover, a daemon that starts meanwhile cannot lead.
    CUT_PAIR = (
        LimitClass.UNWATCHED_NETWORK,
        "food's link between two nodes fails while Corosync's works, and no takeover is possible",
    )
    LOST_STORE = LimitClass.LOST_STORES, "So many stores are lost, or have lost saves, that the others are no majority"
    # If a constraint rules it out, writes resume once the two nodes reach each other.
    SOLE_MEMBER_GONE = (
        LimitClass.SOLE_MEMBER_GONE,
        "The node that continues alone is lost, stopped or ruled out before its peer has reached it",
    )
    # The pair does that after a change of its witness, and when a node returns. Neither node may continue alone until
    # both have saved the list, so writes wait even after the fencing.
    PENDING_MEMBERSHIP = (
        LimitClass.UNSURE_SURVIVOR,
        "One of two nodes dies while the pair saves a new version of its member list",
    )
    # The lost node may have continued alone.
    LOST_WHILE_STOPPED = (
        LimitClass.UNSURE_SURVIVOR,
        "One of two nodes is lost while food is stopped or hangs on the other",
    )
    # The nodes need about a second before one may continue alone.
    UNPAIRED = (
        LimitClass.UNSURE_SURVIVOR,
        "Without a witness, one of two nodes is lost or stopped just after food has started on either",
    )
    # Writes resume when the witness is back, unless the lost node has continued alone.
    LOST_WITHOUT_WITNESS = (
        LimitClass.UNSURE_SURVIVOR,
        "One of two nodes is lost while the other cannot reach the witness",
    )

    # It fences its peer after five minutes. It also does so if the witness returns only in the last seconds of that
    # wait.
    BLIND_GATE = (
        LimitClass.WRONG_FENCING,
        "A node that has lost its peer and the witness can still reach its fence device",
    )
    # Its peer then sees no sign of life at the witness, and fences it after 15 to 30 s. The same can happen to a node
    # that regains the witness, and continues alone, just as that wait ends.
    SILENT_RECORD = LimitClass.WRONG_FENCING, "A node that serves alone loses the witness, too"
    # The peer then fences it after a little over five minutes.
    FAILED_DEVICE = LimitClass.WRONG_FENCING, "A node that serves alone fails to fence its peer"
    # The fencing delays separate only the first attempts. Later ones can coincide, and turn both nodes off.
    REPEATED_RACE = LimitClass.WRONG_FENCING, "Both nodes repeat failed fencings until their fence devices return"

    PROBATION = LimitClass.ONE_DISK_ONLY, "A node continues alone while its peer is on probation"
    LOST_SOLE_DISK = LimitClass.ONE_DISK_ONLY, "The disk of a node that continues alone fails"
    LOST_MAJORITY = LimitClass.LOST_MAJORITY, "The disks of a majority are lost"
    REVERTED_DISK = LimitClass.REVERTED_DISK, "A data directory is copied to another node, or put back from a copy"
    FALSE_PROOF = LimitClass.FALSE_PROOF, "A running node is reported as fenced while it is cut off"
    FROZEN_NODE = LimitClass.FROZEN_NODE, "A node is frozen together with its clocks"
    OLD_CIB = LimitClass.OLD_CIB, "An old CIB is pushed"
