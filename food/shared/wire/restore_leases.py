"""The IDs of the leases that mark an unfinished restore (food/foodctl/backups/restore_steps.py)."""

RESTORE_LEASE = int.from_bytes(b"restore")
RESTORE_GRANT_LEASE = int.from_bytes(b"restore+")  # the restore has given the shared key the role root
RESTORE_LEASES = RESTORE_LEASE, RESTORE_GRANT_LEASE
