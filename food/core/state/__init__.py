"""The replicated state machine. It is independent of nodes, logs and epochs.

machine.py applies the commands of commands.py to keys (rows.py), leases, users and sessions, and answers queries.
recent_changes.py is the history that watches and reads at older revisions use.
"""
