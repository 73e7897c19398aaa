"""Encryption keys, passwords and certificates."""
