"""The tokens of clients that have logged in. Each names a user, its generation and an end, under a signature.

Every gateway has the key, so a token outlives a failover, and a login writes nothing. The daemons check the generation:
a new password or a deleted user ends all tokens at once. The end is a time of day, and is checked when a call begins.
Each call puts it off (shared/token_expiry.py). Only the renewal of a lease ignores it: see leases.py.
"""

from __future__ import annotations

import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b
from struct import Struct

from food.gateway.backend.caller import NOBODY, Caller
from food.shared import credentials
from food.shared.token_expiry import DIGEST_BYTES, TokenExpiries

TOKEN_S = 300  # without use, as in etcd
STEP_S = 10  # an end is put off by so much more, so a client that logs in for one call leaves no trace
KNOWN_MAX = 10_000
TOKEN_CHARS_MAX = 300
SIGNATURE_BYTES = 16
NUMBERS = Struct(">QQ")  # the generation and the end
# No user has generation 1. So the daemons call this an old login while users are on, and else ignore it, as etcd does.
INVALID = Caller(credentials.for_user("-", 1))


class Tokens:
    def __init__(self) -> None:
        self._key = b""
        self._known: dict[str, tuple[Caller, int, bytes]] = {}  # with the signed end, and the digest
        self.expiries = TokenExpiries()

    @property
    def has_key(self) -> bool:
        return bool(self._key)

    def use_secret(self, secret: bytes, cluster: str) -> None:
        key = hmac.digest(secret, b"food 1 tokens " + cluster.encode(), "sha256") if secret else b""
        if key != self._key:
            self._key, self._known = key, {}

    def issue(self, name: str, generation: int) -> str:
        assert self._key
        signed = NUMBERS.pack(generation, int(time.time()) + TOKEN_S + STEP_S) + name.encode()
        return urlsafe_b64encode(self._signature(signed) + signed).decode()

    def caller(self, token: str, common_name: str | None) -> Caller:
        """`common_name` is that of a verified certificate. It counts if there is no token."""
        if not token:
            return Caller(credentials.for_user(common_name), common_name) if common_name else NOBODY
        caller, signed_end, digest = self._known.get(token) or self._verified(token)
        if not digest:
            return INVALID
        now, end = time.time(), max(signed_end, self.expiries.get(digest, 0))
        if now >= end:
            return INVALID._replace(expired=caller.credential)
        if end < now + TOKEN_S:
            self.expiries[digest] = int(now) + TOKEN_S + STEP_S
        return caller

    def _verified(self, token: str) -> tuple[Caller, int, bytes]:
        try:
            data = urlsafe_b64decode(token.removeprefix("Bearer ")) if len(token) <= TOKEN_CHARS_MAX else b""
        except ValueError:
            return INVALID, 0, b""
        signature, signed = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        if not self._key or not hmac.compare_digest(signature, self._signature(signed)):
            return INVALID, 0, b""
        generation, ends = NUMBERS.unpack_from(signed)
        name = signed[NUMBERS.size :].decode()
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        digest = blake2b(signature, digest_size=DIGEST_BYTES).digest()
        found = self._known[token] = Caller(credentials.for_user(name, generation), name), ends, digest
        return found

    def _signature(self, signed: bytes) -> bytes:
        return hmac.digest(self._key, signed, "sha256")[:SIGNATURE_BYTES]
