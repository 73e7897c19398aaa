"""Salts and hashes passwords. Only such a hash leaves the program that was given the password.

Each call takes about 50 ms and up to 16 MiB on purpose, and lets other threads run meanwhile.

Users that were imported from etcd have a hash of bcrypt until they get a new password. The system's libcrypt checks it.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
from functools import cache
from typing import Any

PASSWORD_BYTES_MAX = 1024
SALT_BYTES, HASH_BYTES = 16, 32
# The name in front of a hash stands for its cost, too. So a table from outside cannot make a login expensive.
SCRYPT, PBKDF2 = b"$scrypt-14-8-1", b"$pbkdf2-sha256-600000"
BCRYPT = re.compile(rb"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{53}")
BCRYPT_COST_MIN, BCRYPT_COST_MAX = 4, 14  # etcd's usual one is 10. Each step doubles the time: 14 takes a second
BCRYPT_PASSWORD_BYTES = 72  # it looks at no more
LIBCRYPT = "libcrypt.so.1", "libcrypt.so.2"  # Debian's name, and RHEL's
CRYPT_DATA_BYTES = 256 * 1024  # more than any library's struct crypt_data


def _derived(method: bytes, password: bytes, salt: bytes) -> bytes:
    """Raises ValueError if this Python refuses the method."""
    if method == PBKDF2:
        return hashlib.pbkdf2_hmac("sha256", password, salt, 600_000, HASH_BYTES)
    if method != SCRYPT or not hasattr(hashlib, "scrypt"):
        raise ValueError("an unknown method")
    return hashlib.scrypt(password, salt=salt, n=2**14, r=8, p=1, dklen=HASH_BYTES)


def hash_password(password: bytes) -> bytes:
    salt = os.urandom(SALT_BYTES).hex().encode()
    try:
        method, digest = SCRYPT, _derived(SCRYPT, password, salt)
    except ValueError:  # FIPS mode has no scrypt
        method, digest = PBKDF2, _derived(PBKDF2, password, salt)
    return b"$".join((method, salt, digest.hex().encode()))


def is_bcrypt(stored: bytes) -> bool:
    """Whether it is a hash of bcrypt that `verify_password` can check in good time."""
    found = BCRYPT.fullmatch(stored)
    return found is not None and BCRYPT_COST_MIN <= int(found[1]) <= BCRYPT_COST_MAX


@cache  # each CDLL object is a reference cycle
def _library(name: str) -> Any:
    import ctypes

    return ctypes.CDLL(name)


def _matches_bcrypt(password: bytes, stored: bytes) -> bool:
    """Raises OSError if this machine cannot tell."""
    import ctypes  # few clusters need it

    for name in LIBCRYPT:
        try:
            crypt = _library(name).crypt_r
        except OSError:
            continue
        crypt.restype = ctypes.c_char_p
        setting = b"$2b" + stored[3:]  # what Go calls 2a. libcrypt's own 2a differs for some bytes above 127
        password, data = password[:BCRYPT_PASSWORD_BYTES], ctypes.create_string_buffer(CRYPT_DATA_BYTES)
        if (found := crypt(password, setting, data) or b"").startswith(b"$2b"):
            return hmac.compare_digest(found, setting) and b"\0" not in password  # C ends the password there
    raise OSError("a password from etcd needs a libcrypt with bcrypt: install libxcrypt, or set the password again")


def verify_password(password: bytes, stored: bytes) -> bool:
    """Takes its time even without a hash, so that nobody can tell which users exist. Raises OSError."""
    if is_bcrypt(stored):
        return _matches_bcrypt(password, stored)
    try:
        method, salt, digest = stored.rsplit(b"$", 2)
        return hmac.compare_digest(_derived(method, password, salt).hex().encode(), digest)
    except ValueError:
        hash_password(password)
        return False
