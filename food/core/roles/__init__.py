"""A member's three roles: backup (Raft's follower), candidate, and primary (Raft's leader)."""
