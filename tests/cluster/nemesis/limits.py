"""The only reasons for which the soak test accepts a long pause, helps the cluster, or avoids a fault.

Each is one case of a class that deploy/handbook/concepts/guarantees.md states. A class by itself excuses nothing.
"""

from __future__ import annotations

from support.limit_classes import Case, LimitClass


class Limit(Case):
    """A case, with the class that covers it."""

    BRIEF_PAUSE = LimitClass.TAKEOVER, "A takeover or a handover takes a few times `takeover_ms`"
    NO_TAKEOVER = LimitClass.WAIT_FOR_PACEMAKER, "Without a takeover, writes wait for Pacemaker"
    # An example is a full disk. Writes can then fail until the role has moved.
    UNRELIABLE_NODE = LimitClass.WAIT_FOR_PACEMAKER, "A node fails without falling silent"
    # Examples are a disabled clone, a failed action, and a false promotion score. If the Promoted role is colocated
    # with another resource, it cannot leave that resource's node, so writes wait while food restarts there.
    PACEMAKER_DECIDES = (
        LimitClass.STOPPED_BY_PACEMAKER,
        "Pacemaker stops or demotes the primary, and has no other node to promote",
    )
    # Or Corosync's link does. Pacemaker may then stop food or fence a node on which food is healthy.
    PACEMAKER_FAILS = LimitClass.STOPPED_BY_PACEMAKER, "Pacemaker or Corosync itself fails"
    # After a demote, Pacemaker 2.1.5 can take it for a new one, and restart food on that node, which breaks its
    # clients' connections. Writes can wait for that restart, for example if a link returns just as the role moves.
    OLD_FAILURE = LimitClass.STOPPED_BY_PACEMAKER, "crm_mon still lists an old failure of food"
    REFUSAL = LimitClass.REFUSAL, "The store is at its quota, or a restore is unfinished"
    SEVERAL_FAULTS = LimitClass.SEVERAL_FAULTS, "A second fault comes before the cluster has recovered from the first"
    # Pacemaker also runs fewer actions at once on a node whose load is high. If the successor needs more than 3 s to
    # ask Pacemaker's scheduler, a handover can fail. Writes then wait for the promote.
    BUSY_MACHINE = LimitClass.SLOW_MACHINE, "A node is short of processor time"
    FAILED_START = LimitClass.NODE_LEFT_OUT, "food has failed to start on a node"
    STUCK_NODE = LimitClass.NODE_LEFT_OUT, "Pacemaker does not take a running node back in"
    # That includes maintenance mode that begins while the nodes are cut off from each other.
    PEER_NOT_FENCED = LimitClass.WRONG_FENCING, "A node that serves alone fails to fence its peer"

    # The soak test avoids the remaining cases.
    # A disk is lost only while all other nodes are healthy.
    LOST_DISKS = LimitClass.LOST_MAJORITY, "The disks of a majority are lost"
    LOST_SOLE_DISK = LimitClass.ONE_DISK_ONLY, "The disk of a node that continues alone fails"
    # A fence device fails only once, and only on one node of a pair.
    REPEATED_FENCINGS = LimitClass.WRONG_FENCING, "Both nodes repeat failed fencings until their fence devices return"
    # No cut separates a node from the clients.
    LOST_CLIENTS = (
        LimitClass.UNWATCHED_NETWORK,
        "A node loses the clients' network, but reaches the witness through another one",
    )
