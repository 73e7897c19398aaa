"""The replicated state machine. It is independent of nodes, logs and epochs. Start with machine.py.

commands.py          the format and limits of commands
transaction.py       several operations under one revision, within limits (transaction_limits.py)
deletion.py          a large deletion, which is prepared in steps and applied in one
leases.py            keys that are deleted when their holder stops renewing
rows.py              a key's value and metadata, which readers get only with a valid hash (checked_rows.py)
sorted_keys.py       the keys in order, with a search that a damaged key cannot mislead
recent_changes.py    the history, for watches and for reads at an older revision (historical_reads.py)
users.py, access.py  users and roles; permission checks
imports.py           loading another store's keys, with their revisions
replacement.py       exchanging all keys for those of a file
"""
