"""The only reasons for which the soak test accepts a long pause, helps the cluster, or avoids a fault.

Each is a limit that deploy/handbook/concepts/guarantees.md states. A test checks that the page has these words.
"""

from __future__ import annotations

from enum import Enum


class Limit(Enum):
    """A stated limit. Its value is the beginning of its entry."""

    BRIEF_PAUSE = "A takeover or a handover takes a few times `takeover_ms`"
    NO_TAKEOVER = "Without a takeover, writes wait for Pacemaker"
    PACEMAKER_DECIDES = "Pacemaker stops or demotes the primary, and has no other node to promote"
    PACEMAKER_FAILS = "Pacemaker or Corosync itself fails"
    UNRELIABLE_NODE = "A node fails without falling silent"
    REFUSAL = "The store is at its quota, or a restore is unfinished"
    SEVERAL_FAULTS = "A second fault comes before the cluster has recovered from the first"
    BUSY_MACHINE = "A node is short of processor time"
    FAILED_START = "food has failed to start on a node"
    STUCK_NODE = "Pacemaker does not take a running node back in"
    OLD_FAILURE = "crm_mon still lists an old failure of food"
    PEER_NOT_FENCED = "A node that serves alone fails to fence its peer"
    # A disk is lost only while all other nodes are healthy.
    LOST_DISKS = "The disks of a majority are lost"
    LOST_SOLE_DISK = "The disk of a node that [continues alone]"
    # A fence device fails only once, and only on one node of a pair.
    REPEATED_FENCINGS = "Both nodes repeat failed fencings until their fence devices return"
    # No cut separates a node from the clients.
    LOST_CLIENTS = "A node loses the clients' network, but reaches the witness through another one"
