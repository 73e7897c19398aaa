"""Authentication tokens. Each is a signed user name, user generation and expiry time.

Every gateway has the signing key, so a token survives a failover, and a login writes nothing. The daemons check the
generation, so changing the password or deleting the user invalidates all of that user's tokens at once. The expiry is a
wall-clock time, checked when a call starts, and each call extends it (token_expiry.py). Only lease renewals
ignore it: see leases.py.
"""

from __future__ import annotations

import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b
from struct import Struct

from food.gateway.backend.caller import NOBODY, Caller
from food.shared.wire import credentials
from food.shared.wire.token_expiry import DIGEST_BYTES, TokenExpiries

TOKEN_S = 300  # idle lifetime, as in etcd
STEP_S = 10  # added to each expiry, so a client that logs in for one call needs no entry in the expiry table
KNOWN_MAX = 10_000
TOKEN_CHARS_MAX = 300
SIGNATURE_BYTES = 16
NUMBERS = Struct(">QQ")  # the generation and the expiry
# No user has generation 1. So the daemons reject this as an outdated login if authentication is enabled, and otherwise
# ignore it, as etcd does.
INVALID = Caller(credentials.for_user("-", 1))


class Tokens:
    def __init__(self) -> None:
        self._key = b""
        self._known: dict[str, tuple[Caller, int, bytes]] = {}  # verified tokens: caller, signed expiry, digest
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
        # compat: 0.11 needs the padding. Without it, the token would be a valid WebSocket subprotocol as it is.
        return urlsafe_b64encode(self._signature(signed) + signed).decode()

    def caller(self, token: str, common_name: str | None) -> Caller:
        """Return the user that a login token identifies, and extend the token's expiry.

        An invalid or expired token gives a user that the daemons reject if authentication is enabled. Without a token,
        the user is `common_name`, which comes from a verified client certificate, or else anonymous.
        """
        if not token:
            return Caller(credentials.for_user(common_name), common_name) if common_name else NOBODY
        caller, signed_expiry, digest = self._known.get(token) or self._verify(token)
        if not digest:
            return INVALID
        now, expiry = time.time(), max(signed_expiry, self.expiries.get(digest, 0))
        if now >= expiry:
            return INVALID._replace(expired=caller.credential)
        if expiry < now + TOKEN_S:
            self.expiries[digest] = int(now) + TOKEN_S + STEP_S
        return caller

    def _verify(self, token: str) -> tuple[Caller, int, bytes]:
        """Verify a login token's signature, and return its user, its signed expiry time, and an identifying digest.

        The digest is b"" if the token is invalid. A valid token is cached; its expiry is not checked here.
        """
        encoded = token.removeprefix("Bearer ")
        encoded += "=" * (-len(encoded) % 4)  # a WebSocket subprotocol cannot contain the padding
        try:
            data = urlsafe_b64decode(encoded) if len(token) <= TOKEN_CHARS_MAX else b""
        except ValueError:
            return INVALID, 0, b""
        signature, signed = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        if not self._key or not hmac.compare_digest(signature, self._signature(signed)):
            return INVALID, 0, b""
        generation, signed_expiry = NUMBERS.unpack_from(signed)
        name = signed[NUMBERS.size :].decode()
        if len(self._known) >= KNOWN_MAX:
            self._known.clear()
        digest = blake2b(signature, digest_size=DIGEST_BYTES).digest()
        found = self._known[token] = Caller(credentials.for_user(name, generation), name), signed_expiry, digest
        return found

    def _signature(self, signed: bytes) -> bytes:
        return hmac.digest(self._key, signed, "sha256")[:SIGNATURE_BYTES]
