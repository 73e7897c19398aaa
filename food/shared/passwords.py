"""Salts and hashes passwords. Only such a hash leaves the program that was given the password.

Each call takes about 50 ms and up to 16 MiB on purpose, and lets other threads run meanwhile.
"""

from __future__ import annotations

import hashlib
import hmac
import os

PASSWORD_BYTES_MAX = 1024
SALT_BYTES, HASH_BYTES = 16, 32
# The name in front of a hash stands for its cost, too. So a table from outside cannot make a login expensive.
SCRYPT, PBKDF2 = b"$scrypt-14-8-1", b"$pbkdf2-sha256-600000"


def _derived(method: bytes, password: bytes, salt: bytes) -> bytes:
    """Raises ValueError if this Python refuses the method."""
    if method == PBKDF2:
        return hashlib.pbkdf2_hmac("sha256", password, salt, 600_000, HASH_BYTES)
    if method != SCRYPT or not hasattr(hashlib, "scrypt"):
        raise ValueError("an unknown method")
    return hashlib.scrypt(password, salt=salt, n=2**14, r=8, p=1, dklen=HASH_BYTES)


def hashed(password: bytes) -> bytes:
    salt = os.urandom(SALT_BYTES).hex().encode()
    try:
        method, digest = SCRYPT, _derived(SCRYPT, password, salt)
    except ValueError:  # FIPS mode has no scrypt
        method, digest = PBKDF2, _derived(PBKDF2, password, salt)
    return b"$".join((method, salt, digest.hex().encode()))


def matches(password: bytes, stored: bytes) -> bool:
    """Takes its time even without a hash, so that nobody can tell which users exist."""
    try:
        method, salt, digest = stored.rsplit(b"$", 2)
        return hmac.compare_digest(_derived(method, password, salt).hex().encode(), digest)
    except ValueError:
        hashed(password)
        return False
