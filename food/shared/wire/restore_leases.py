"""The IDs of the leases with which food 0.3.0 to 0.10.0 mark an unfinished restore. A store may still have them."""

RESTORE_LEASE = int.from_bytes(b"restore")
RESTORE_GRANT_LEASE = int.from_bytes(b"restore+")  # the restore has given the shared key the role root
RESTORE_LEASES = RESTORE_LEASE, RESTORE_GRANT_LEASE
