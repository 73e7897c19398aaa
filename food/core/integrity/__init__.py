"""Find damaged data in memory, and decide which copy replaces a damaged one (protocol.md, D2 to D4)."""
