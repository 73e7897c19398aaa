"""`food witness`: the host that stores one small record for each two-node cluster, and the commands that manage it.

The witness is a single daemon. Each cluster is one of its users, whose role covers only the cluster's record. All
decisions are the clusters' own (food/core/two_nodes/witness.py).
"""
