"""IP addresses and TCP settings."""
