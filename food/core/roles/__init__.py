"""A member's three roles: backup (Raft's follower), candidate, and primary (Raft's leader).

lost_saves.py and lost_revisions.py have the rules for a voter or a new primary whose store lacks data.
"""
