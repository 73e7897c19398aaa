"""Hash and verify passwords. Only a salted hash leaves the program that received the password.

Each call takes about 50 ms and up to 16 MiB on purpose, and lets other threads run meanwhile.

Users imported from etcd keep a bcrypt hash until they get a new password. The system's libcrypt verifies it.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
from collections.abc import Set
from contextlib import suppress
from functools import cache
from typing import Any

PASSWORD_BYTES_MAX = 1024
SALT_BYTES, HASH_BYTES = 16, 32
# A hash's prefix also fixes its cost, so an imported table cannot make logins expensive.
SCRYPT, PBKDF2 = b"$scrypt-14-8-1", b"$pbkdf2-sha256-600000"
BCRYPT = re.compile(rb"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{53}")
BCRYPT_COST_MIN, BCRYPT_COST_MAX = 4, 14  # etcd's default is 10. Each step doubles the time: 14 takes a second
BCRYPT_PASSWORD_BYTES = 72  # bcrypt ignores the rest
LIBCRYPT = "libcrypt.so.1", "libcrypt.so.2"  # Debian's name, and RHEL's
CRYPT_DATA_BYTES = 256 * 1024  # more than any library's struct crypt_data


def _derive_hash(method: bytes, password: bytes, salt: bytes) -> bytes:
    """Hash a password with scrypt or PBKDF2. Raise ValueError if the method is unknown or unavailable."""
    if method == PBKDF2:
        return hashlib.pbkdf2_hmac("sha256", password, salt, 600_000, HASH_BYTES)
    if method != SCRYPT or not hasattr(hashlib, "scrypt"):
        raise ValueError("the password hash method is unknown or unavailable")
    return hashlib.scrypt(password, salt=salt, n=2**14, r=8, p=1, dklen=HASH_BYTES)


def hash_password(password: bytes) -> bytes:
    salt = os.urandom(SALT_BYTES).hex().encode()
    try:
        method, digest = SCRYPT, _derive_hash(SCRYPT, password, salt)
    except ValueError:  # FIPS mode has no scrypt
        method, digest = PBKDF2, _derive_hash(PBKDF2, password, salt)
    return b"$".join((method, salt, digest.hex().encode()))


def is_bcrypt(stored: bytes) -> bool:
    """Return whether `stored` is a bcrypt hash with a cost that food accepts; higher costs take too long to verify."""
    found = BCRYPT.fullmatch(stored)
    return found is not None and BCRYPT_COST_MIN <= int(found[1]) <= BCRYPT_COST_MAX


@cache  # each CDLL object is a reference cycle
def _library(name: str) -> Any:
    import ctypes

    return ctypes.CDLL(name)


def _matches_bcrypt(password: bytes, stored: bytes) -> bool:
    """Return whether a password matches a bcrypt hash. Raise OSError if no libcrypt supports bcrypt."""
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
            return hmac.compare_digest(found, setting) and b"\0" not in password  # C would truncate at a NUL
    raise OSError(
        "cannot check a password imported from etcd, as libcrypt lacks bcrypt: install libxcrypt,"
        " or set the password again"
    )


def verify_password(password: bytes, stored: bytes) -> bool:
    """Return whether a password matches a stored hash. Raise OSError if bcrypt is needed but unavailable.

    For a missing or invalid hash, the password is hashed anyway, so that an unknown user takes as long as one whose
    hash food created.
    """
    if is_bcrypt(stored):
        return _matches_bcrypt(password, stored)
    try:
        method, salt, digest = stored.rsplit(b"$", 2)
        return hmac.compare_digest(_derive_hash(method, password, salt).hex().encode(), digest)
    except ValueError:
        hash_password(password)
        return False


def decoy_for(stored: bytes) -> bytes:
    """Return a hash that takes as long to verify as `stored`. All hashes of one method and cost have the same decoy."""
    if is_bcrypt(stored):
        return b"$2b" + stored[3:7] + b"." * 53
    return PBKDF2 + b"$0$0" if stored.startswith(PBKDF2 + b"$") else b""


def verify_login(password: bytes, stored: bytes, decoys: Set[bytes]) -> bool:
    """Return whether a password matches a stored hash, and do the same work for every user if it does not.

    `decoys` has the `decoy_for` of every user's hash. A failure computes one hash of each kind, so its duration does
    not reveal whether the user exists. A fixed delay would not do: concurrent logins would show the difference in work.
    Raises OSError like `verify_password`, after the same work.
    """
    matches = False
    try:
        matches = verify_password(password, stored)
    finally:
        if not matches:
            for decoy in {b"", *decoys} - {decoy_for(stored)}:
                with suppress(OSError):
                    verify_password(password, decoy)
    return matches
