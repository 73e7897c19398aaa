"""Read the cluster's secret and derive all encryption keys from it, using only the standard library.

The secret is the content of one file, the same on every node. The guardian reads it as root and passes on only what it
derives by HKDF-SHA256 (RFC 5869): two CURVE secret keys, and a name that reveals nothing about them.

    node     with this key the daemon listens on its three TCP ports, and connects to other nodes
    client   with this key clients connect to the clients' port
    name     eight hexadecimal digits, by which people see whether two nodes have the same secret

The resource's name is part of each derivation, so the clients of one clone cannot connect to another clone.
"""

import os
import stat

INSECURE = "insecure-no-keys"  # the value of the `plaintext` parameter that disables encryption
SECRET_BYTES_MIN = 32
SECRET_BYTES_MAX = 64 * 1024
KEY_BYTES = 32  # of Curve25519
# Corosync already needs the same file on every node. Pacemaker's own authkey (for remote nodes) would not do: Debian's
# package creates a different one on every machine.
CLUSTER_SECRET = "/etc/corosync/authkey"
# These may read the secret: they can make Pacemaker run anything as root anyway.
TRUSTED_USER, TRUSTED_GROUP = "hacluster", "haclient"
SALT = b"food"
SHA256_BYTES = 32
AUTHORITY_SEED_BYTES = 48  # 16 more than a P-256 key has, which makes the bias of the modulo negligible


class KeyMissing(ValueError):
    """The cluster has no secret: Corosync's key file does not exist, and the parameter `key_file` is not set."""


class KeyUnusable(ValueError):
    """A key file cannot be used. The message says why, and in most cases what to do."""


class DaemonKeys:
    """The daemon's CURVE keys. Deliberately neither a tuple nor a dataclass: printing those shows their content."""

    __slots__ = ("client", "name", "node", "source")

    def __init__(self, node: bytes, client: bytes, name: str, source: str) -> None:
        self.node = node
        self.client = client
        self.name = name
        self.source = source

    def packet(self) -> dict[str, str]:
        """Return the keys as a JSON-compatible dict, for the guardian (the supervisor) to send to its daemon.

        The result contains the secret keys: use it for nothing else.
        """
        return {"node": self.node.hex(), "client": self.client.hex(), "name": self.name, "source": self.source}

    @staticmethod
    def of_packet(packet: dict[str, str]) -> "DaemonKeys":
        return DaemonKeys(
            bytes.fromhex(packet["node"]), bytes.fromhex(packet["client"]), packet["name"], packet["source"]
        )


class ClientKeys:
    """A client's CURVE keys: the servers' public key and its own secret key.

    `proof` is an optional secret that a daemon gives to trusted local clients. It lets them act for other users
    (credentials.py).
    """

    __slots__ = ("proof", "secret", "server")

    def __init__(self, server: bytes, secret: bytes, proof: bytes = b"") -> None:
        self.proof = proof
        self.server = server
        self.secret = secret

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ClientKeys) and (self.server, self.secret) == (other.server, other.secret)

    def __hash__(self) -> int:
        return hash((self.server, self.secret))


# --- Derivation ---


def hkdf(secret: bytes, salt: bytes, info: bytes, size: int) -> bytes:
    """Derive `size` bytes from a secret with HKDF-SHA256 (RFC 5869)."""
    from hmac import digest  # takes 2 ms, so the guardian imports it only when its daemon is already starting

    extracted = digest(salt or bytes(SHA256_BYTES), secret, "sha256")
    block, found = b"", b""
    for number in range(1, (size + SHA256_BYTES - 1) // SHA256_BYTES + 1):
        block = digest(extracted, block + info + bytes([number]), "sha256")
        found += block
    return found[:size]


def derive(secret: bytes, resource: str, source: str) -> DaemonKeys:
    """Derive the daemon's CURVE keys for a Pacemaker resource from the cluster's secret.

    `source` is the path of the secret's file, for display. The "1" in the HKDF info string is the derivation's version.
    Changing it changes every key, so old and new nodes could not connect.
    """
    node, client, name = (
        hkdf(secret, SALT, f"food 1 {purpose} {resource}".encode(), size)
        for purpose, size in (("CURVE node", KEY_BYTES), ("CURVE client", KEY_BYTES), ("name", 4))
    )
    return DaemonKeys(node, client, name.hex(), source)


def derive_authority_seed(secret: bytes, resource: str) -> bytes:
    """Derive the seed of the key of a resource's certificate authority (authority.py). Only root may hold it."""
    return hkdf(secret, SALT, f"food 1 TLS CA {resource}".encode(), AUTHORITY_SEED_BYTES)


# --- The secret's file ---


def read_secret(path: str | None) -> tuple[bytes, str]:
    """Return the cluster's secret and its file's path, which defaults to Corosync's authkey.

    Raise KeyMissing if the default file does not exist, and KeyUnusable for any other problem.
    """
    try:
        return _read(path or CLUSTER_SECRET), path or CLUSTER_SECRET
    except FileNotFoundError:
        pass
    if path:
        raise KeyUnusable(f"key_file {path} does not exist: put the same file on every node, or unset key_file")
    raise KeyMissing(
        f"no encryption key: {CLUSTER_SECRET} does not exist: run corosync-keygen and copy it to every node,"
        " or set key_file"
    )


def _read(path: str) -> bytes:
    """Return a key file's content. Raise KeyUnusable if its type, permissions or size are unacceptable."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError as error:
        raise KeyUnusable(f"key file {path} cannot be read: {error.strerror}") from None
    try:
        state = os.fstat(descriptor)
        if not stat.S_ISREG(state.st_mode):
            raise KeyUnusable(f"key file {path} is not a regular file")
        check_access(path, state)
        secret = os.read(descriptor, SECRET_BYTES_MAX + 1)
    except OSError as error:
        raise KeyUnusable(f"key file {path} cannot be read: {error.strerror}") from None
    finally:
        os.close(descriptor)
    if not SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise KeyUnusable(
            f"key file {path} has {len(secret) if len(secret) <= SECRET_BYTES_MAX else 'more'} bytes: must have"
            f" {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} random bytes (head -c 64 /dev/urandom)"
        )
    return secret


def check_access(path: str, state: os.stat_result, what: str = "key file") -> None:
    """Raise KeyUnusable if an untrusted user owns this file with a secret, or may use it."""
    if state.st_uid not in (0, os.geteuid(), _id_of("passwd", TRUSTED_USER)):
        raise KeyUnusable(f"{what} {path} belongs to another user: run chown root {path}")
    if state.st_mode & 0o027 or (state.st_mode & 0o040 and state.st_gid not in (0, _id_of("group", TRUSTED_GROUP))):
        mode = stat.S_IMODE(state.st_mode)
        raise KeyUnusable(f"{what} {path} has mode {mode:04o}, open to others: run chmod 0400 {path}")


def _id_of(kind: str, name: str) -> int | None:
    import grp  # imported late, because the client uses this module and Windows has neither
    import pwd

    try:
        return pwd.getpwnam(name).pw_uid if kind == "passwd" else grp.getgrnam(name).gr_gid
    except KeyError:
        return None
