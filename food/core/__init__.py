"""The replication protocol: pure and deterministic.

Messages and time in, effects out. Nothing in this package reads a clock, opens a socket or a file, starts a thread or
draws a random number; tests/unit/test_layers.py checks that. Begin with replica.py; protocol.md has the rules.

state/ is the data model: what a committed command does. raft_node.py replicates those commands, with raft/ and roles/.
failover/ decides which node leads, and integrity/ finds damaged data.
"""
