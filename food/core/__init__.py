"""The replication protocol: pure and deterministic.

Messages and time in, effects out. Nothing in this package reads a clock, opens a socket or a file, starts a thread or
draws a random number; tests/unit/test_layers.py checks that. Begin with replica.py; PROTOCOL.md has the rules.

It has two halves. The data model is what a committed command does: commands, rows, recent_changes, leases, transaction,
state_machine and exports. It knows nothing of nodes, logs or epochs. The other modules replicate those commands.
"""
