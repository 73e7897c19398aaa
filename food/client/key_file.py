"""The key file for clients on other machines: `foodctl client-key` writes it, and every client reads it.

Each line is a name and a value. food's own clients need `server-public` and `client-secret`. The other lines are for
clients in other languages: their ZeroMQ libraries also want the client's public key, and many want keys as Z85 text.

Stored format: the client key file.
"""

from __future__ import annotations

from zmq.utils import z85

from food.shared.files.text_file import UnreadableFile, decode_text, read_bytes
from food.shared.security.curve import public_key_of
from food.shared.security.encryption_keys import KEY_BYTES, ClientKeys, KeyUnusable

FILE_BYTES_MAX = 64 * 1024
KEY_FILE_HINT = "create one with `foodctl client-key` on a node"
ONLY_ON_NODES = f"{KEY_FILE_HINT} (do not copy the cluster's secret to clients)"


def format_key_file(keys: ClientKeys, comment: str, user: str = "") -> str:
    """Return the text of a client key file. `comment` describes the keys' origin in the first line."""
    values = {"server-public": keys.server, "client-public": public_key_of(keys.secret), "client-secret": keys.secret}
    right = f"is the user {user!a}" if user else "can read and write everything"
    return "\n".join(
        [
            f"# food, a client's key ({comment}). Whoever holds it {right}.",
            *(f"{name} {value.hex()}" for name, value in values.items()),
            "# The same keys as Z85 text, for ZeroMQ libraries that want it:",
            *(f"{name}-z85 {z85.encode(value).decode()}" for name, value in values.items()),
            "",
        ]
    )


def read_key_file(path: str) -> ClientKeys:
    """Read a client key file. Raise KeyUnusable if it is unreadable, malformed or accessible to all users."""
    try:
        data, status = read_bytes(path, FILE_BYTES_MAX, pipe=True)
    except UnreadableFile as error:
        raise KeyUnusable(f"key file {path} cannot be read: {error}; {KEY_FILE_HINT}") from None
    if status.st_mode & 0o007:
        raise KeyUnusable(f"key file {path} is accessible to all users: run chmod 0600 {path}")
    try:
        lines = decode_text(data, strict=False).splitlines()
    except UnreadableFile as error:
        raise KeyUnusable(f"key file {path} is not a client's key file: {error}; {ONLY_ON_NODES}") from None
    if lines and lines[0].startswith('{"key_file":'):
        raise KeyUnusable(
            f"key file {path} is JSON, which clients cannot read: create it again with foodctl client-key,"
            " without --output json"
        )
    found = dict(line.split(None, 1) for line in lines if len(line.split()) == 2 and not line.startswith("#"))
    try:
        server, secret = (bytes.fromhex(found[name]) for name in ("server-public", "client-secret"))
    except (KeyError, ValueError):
        server = secret = b""
    if len(server) != KEY_BYTES or len(secret) != KEY_BYTES:
        raise KeyUnusable(
            f"key file {path} is not a client's key file: it needs the lines server-public and client-secret, each with"
            f" {2 * KEY_BYTES} hexadecimal digits; {ONLY_ON_NODES}"
        )
    return ClientKeys(server, secret)
