"""Find damaged data in memory, and decide which copy replaces a damaged one (protocol.md, "Damaged data")."""
